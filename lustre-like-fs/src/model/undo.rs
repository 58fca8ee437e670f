//! The stored records by which a job's changes are undone. docs/design/undo.md has the design.

use super::EntryName;
use prost::{Enumeration, Message};

/// The prefix of each anchor's [`AnchorState`].
pub const ANCHORS: &[u8] = b"Z";
const ROWS: &[u8] = b"z";
/// One keeper has the old data of so many consecutive chunks of a file.
pub const CHUNKS_PER_REGION: u64 = u64::BITS as u64;

/// The job on whose behalf a request is made.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Actor {
    /// The inode of the empty file that stands for the job's latest save.
    #[prost(uint64, tag = "1")]
    pub anchor: u64,
    /// A random number that stays the same from a start or resume of the job until its processes end.
    #[prost(fixed64, tag = "2")]
    pub run: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
pub enum AnchorState {
    Open = 0,
    /// A recovery has begun, so the job may change nothing more.
    Sealed = 1,
    /// The file is gone, and the records are yet to be swept.
    Removed = 2,
    /// As `Sealed`, but the recovery was refused, so the old data may give way again.
    Refused = 3,
}

/// Why a change cannot be undone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Enumeration)]
pub enum Obstacle {
    OtherWriter = 0,
    OldDataLost = 1,
    TooManyNames = 2,
    LargeAttributes = 3,
    QuotaDirectory = 4,
    NameTaken = 5,
    ParentGone = 6,
    ForeignEntry = 7,
    PartlyKept = 8,
    Denied = 9,
    CarriesForeignEntry = 10,
    HalfRestored = 11,
}

impl Obstacle {
    pub fn text(self) -> &'static str {
        match self {
            Obstacle::OtherWriter => "another program has changed it too, or has had it open for writing",
            Obstacle::OldDataLost => "its old data could not be kept, because a store was full or damaged",
            Obstacle::TooManyNames => "the job has changed too many of its hard links",
            Obstacle::LargeAttributes => "its extended attributes were too large to be kept",
            Obstacle::QuotaDirectory => "the directory has or had a quota of its own",
            Obstacle::NameTaken => "another program has used this name since",
            Obstacle::ParentGone => "the directory for it is gone, or is one that the job has made",
            Obstacle::ForeignEntry => "the job has made this directory, and it has files that must stay",
            Obstacle::PartlyKept => "the job has moved or linked it into or out of a kept path",
            Obstacle::Denied => "you may no longer change this name in its directory",
            Obstacle::CarriesForeignEntry => {
                "the job has renamed this directory, and another program has put files into its tree since"
            }
            Obstacle::HalfRestored => {
                "only a part of its old data is back, so it cannot be kept unless you remove or replace it"
            }
        }
    }
}

/// What one job has done to an inode since its save. It is a part of the inode, so it changes in the same batch, and
/// every writer of the inode sees it.
#[derive(Clone, PartialEq, Message)]
pub struct UndoRecord {
    #[prost(message, required, tag = "1")]
    pub actor: Actor,
    /// The job has created the inode.
    #[prost(bool, tag = "2")]
    pub is_new: bool,
    /// The names that the job has given it, and that it still has.
    #[prost(message, repeated, tag = "3")]
    pub added: Vec<EntryName>,
    /// The earlier names that the job has taken from it. They keep it alive.
    #[prost(message, repeated, tag = "4")]
    pub removed: Vec<EntryName>,
    #[prost(message, optional, tag = "5")]
    pub contents: Option<OldContents>,
    #[prost(message, optional, tag = "6")]
    pub attributes: Option<OldAttributes>,
    #[prost(enumeration = "Obstacle", optional, tag = "7")]
    pub obstacle: Option<i32>,
    /// The file is only a standard stream of the launcher, so an obstacle leaves it as it is, and refuses nothing.
    #[prost(bool, tag = "8")]
    pub is_stream: bool,
    /// While this handle is open, a recovery writes the old data back, and nobody else may change the file. It stays
    /// here if that recovery is interrupted.
    #[prost(message, optional, tag = "9")]
    pub restorer: Option<super::Handle>,
    /// The names that others have put into a directory since the job has renamed it, or one above it.
    #[prost(bytes = "vec", repeated, tag = "10")]
    pub foreign_names: Vec<Vec<u8>>,
    /// The directory is in a tree that the job was about to rename.
    #[prost(bool, tag = "11")]
    pub is_carried: bool,
}

impl UndoRecord {
    pub fn is_renamed(&self) -> bool {
        !self.is_new && !self.added.is_empty()
    }

    /// Whether the job has not changed the directory itself, so that there is nothing to undo.
    pub fn is_only_carried(&self) -> bool {
        self.is_carried && self.added.is_empty() && self.removed.is_empty() && self.attributes.is_none()
    }
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct OldContents {
    #[prost(uint64, tag = "1")]
    pub size: u64,
    #[prost(sint64, tag = "2")]
    pub mtime: i64,
}

#[derive(Clone, PartialEq, Message)]
pub struct OldAttributes {
    #[prost(uint32, tag = "1")]
    pub mode: u32,
    #[prost(uint32, tag = "2")]
    pub uid: u32,
    #[prost(uint32, tag = "3")]
    pub gid: u32,
    #[prost(sint64, tag = "4")]
    pub atime: i64,
    /// A regular file's is that of its [`OldContents`].
    #[prost(sint64, tag = "5")]
    pub mtime: i64,
    /// The keys of the extended attributes. The next field has their values.
    #[prost(bytes = "vec", repeated, tag = "6")]
    pub xattr_keys: Vec<Vec<u8>>,
    #[prost(bytes = "vec", repeated, tag = "7")]
    pub xattr_values: Vec<Vec<u8>>,
    #[prost(uint64, tag = "8")]
    pub xattr_bytes: u64,
}

/// An inode and a job's record of it. It is stored for an inode that has lost the record to another writer.
#[derive(Clone, PartialEq, Message)]
pub struct ChangedFile {
    #[prost(uint64, tag = "1")]
    pub ino: u64,
    #[prost(message, required, tag = "2")]
    pub record: UndoRecord,
    #[prost(message, optional, tag = "3")]
    pub last_name: Option<EntryName>,
    /// The number of names in a directory.
    #[prost(uint64, tag = "4")]
    pub entries: u64,
    /// The number of names of any other file.
    #[prost(uint32, tag = "5")]
    pub links: u32,
}

/// The old data of a part of a file. The masks have one bit for each chunk.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Region {
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// The file without a name that has the `copied` chunks; 0: none yet.
    #[prost(uint64, tag = "2")]
    pub keeper: u64,
    #[prost(fixed64, tag = "3")]
    pub copied: u64,
    #[prost(fixed64, tag = "4")]
    pub zeros: u64,
}

impl Region {
    pub fn kept(&self) -> u64 {
        self.copied | self.zeros
    }

    pub fn key(anchor: u64, ino: u64, number: u64) -> Vec<u8> {
        [&RowKind::Region.key(anchor, ino)[..], &number.to_be_bytes()].concat()
    }
}

/// The rows of an anchor. No cache lock covers them, so clients write them without reading them.
#[derive(Clone, Copy, PartialEq)]
#[repr(u8)]
pub enum RowKind {
    /// Empty: the inode has or had an [`UndoRecord`].
    Changed = b'f',
    /// A [`ChangedFile`] that cannot be undone.
    Conflict = b'c',
    /// A [`Region`].
    Region = b'k',
}

impl RowKind {
    pub fn prefix(self, anchor: u64) -> Vec<u8> {
        [ROWS, &anchor.to_be_bytes(), &[self as u8]].concat()
    }

    pub fn key(self, anchor: u64, ino: u64) -> Vec<u8> {
        [&self.prefix(anchor)[..], &ino.to_be_bytes()].concat()
    }
}

/// The key of an empty row, which says that a recovery has begun to change files.
pub fn undoing_key(anchor: u64) -> Vec<u8> {
    [ROWS, &anchor.to_be_bytes(), b"u"].concat()
}

pub fn anchor_key(anchor: u64) -> Vec<u8> {
    [ANCHORS, &anchor.to_be_bytes()].concat()
}

impl AnchorState {
    pub fn value(self) -> Vec<u8> {
        i32::from(self).encode_to_vec()
    }
}
