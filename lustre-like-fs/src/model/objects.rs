//! A file's objects: their names, and what its inode records of them.

use super::StoreNumber;
use super::layout::Layout;

/// The most bytes of file data that are stored with an inode.
pub const INLINE_BYTES_MAX: u64 = 32 << 10;

/// Identifies an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ObjectId {
    pub ino: u64,
    pub stripe: u32,
}

impl From<ObjectRef> for ObjectId {
    fn from(ObjectRef { ino, stripe, .. }: ObjectRef) -> ObjectId {
        ObjectId { ino, stripe }
    }
}

impl From<ObjectId> for ObjectRef {
    fn from(ObjectId { ino, stripe }: ObjectId) -> ObjectRef {
        ObjectRef { ino, stripe, ..ObjectRef::default() }
    }
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct ObjectRef {
    #[prost(uint64, tag = "1")]
    pub ino: u64,
    #[prost(uint32, tag = "2")]
    pub stripe: u32,
    /// If the object is absent, fail instead of creating it or reading a hole.
    #[prost(bool, tag = "3")]
    pub must_exist: bool,
    /// The version of the file's object map that added the object.
    #[prost(uint64, tag = "4")]
    pub assigned: u64,
    /// A copy with a smaller [`VersionStamp::version`] has been rolled back. Servers fill it in.
    #[prost(uint64, tag = "5")]
    pub version: u64,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Extent {
    #[prost(uint64, tag = "1")]
    pub offset: u64,
    #[prost(uint64, tag = "2")]
    pub length: u64,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct ObjectStat {
    #[prost(uint32, tag = "1")]
    pub stripe: u32,
    #[prost(enumeration = "ObjectState", tag = "2")]
    pub state: i32,
    #[prost(uint64, tag = "3")]
    pub length: u64,
    /// Allocated blocks of 512 bytes.
    #[prost(uint64, tag = "4")]
    pub blocks: u64,
    /// Nanoseconds since 1970.
    #[prost(sint64, tag = "5")]
    pub mtime: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum ObjectState {
    /// The object was never written.
    Absent = 0,
    Present = 1,
    /// The object should exist and cannot be opened, or has been rolled back.
    Lost = 2,
}

/// The objects of a file that may exist. All others are holes. Stored in the inode.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ObjectMap {
    /// The version of map and layout. Grows when an object is assigned, a writer comes or goes, or mtime is set.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    #[prost(message, repeated, tag = "2")]
    pub objects: Vec<ObjectRecord>,
    /// The recorded lengths and times may be out of date: the object servers know.
    #[prost(bool, tag = "3")]
    pub stale: bool,
    #[prost(message, required, tag = "4")]
    pub inline: InlineData,
    /// The user has chosen the node of the first stripe, so each further copy goes to the next node.
    #[prost(bool, tag = "5")]
    pub has_chosen_nodes: bool,
}

/// The bytes at the start of a file that are stored with its inode.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct InlineData {
    #[prost(uint64, tag = "1")]
    pub length: u64,
    /// The file has never had an object.
    #[prost(bool, tag = "2")]
    pub growable: bool,
    /// When the inline bytes were last written, unless mtime was set since.
    #[prost(sint64, tag = "3")]
    pub written: i64,
}

impl InlineData {
    /// Whether a file of this size needs no object.
    pub fn fits(&self, size: u64) -> bool {
        self.growable && size <= INLINE_BYTES_MAX
    }
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct ObjectRecord {
    /// The object's length, blocks and mtime, as last recorded.
    #[prost(message, required, tag = "1")]
    pub stat: ObjectStat,
    /// The object was seen on disk, so its absence is an error. Otherwise it may not have been written yet.
    #[prost(bool, tag = "2")]
    pub durable: bool,
    /// The stores with a copy, besides the one in the layout. The metadata server records separately which copies are
    /// stale.
    #[prost(uint32, repeated, tag = "3")]
    pub replicas: Vec<u32>,
    /// The version of the map that added it. An object that was never written is dropped, and may be assigned again.
    #[prost(uint64, tag = "4")]
    pub assigned: u64,
}

impl ObjectRecord {
    pub fn new(stripe: u32) -> ObjectRecord {
        ObjectRecord { stat: ObjectStat { stripe, ..ObjectStat::default() }, ..ObjectRecord::default() }
    }

    pub fn reference(&self, ino: u64) -> ObjectRef {
        ObjectRef {
            ino,
            stripe: self.stat.stripe,
            must_exist: self.durable,
            assigned: self.assigned,
            version: 0,
        }
    }

    /// The stores with a copy, in order.
    pub fn stores(&self, layout: &Layout) -> Vec<StoreNumber> {
        let replicas = self.replicas.iter().copied().map(StoreNumber);
        std::iter::once(layout.store(self.stat.stripe)).chain(replicas).collect()
    }
}

impl ObjectMap {
    pub fn get(&self, stripe: u32) -> Option<&ObjectRecord> {
        self.objects.iter().find(|object| object.stat.stripe == stripe)
    }

    pub fn get_mut(&mut self, stripe: u32) -> Option<&mut ObjectRecord> {
        self.objects.iter_mut().find(|object| object.stat.stripe == stripe)
    }

    /// Gives the map a new version. It includes the time, so a version that a power cut has lost is not used again.
    pub fn advance(&mut self, now: i64) {
        self.version = (self.version + 1).max(now.unsigned_abs());
    }

    /// The furthest end of the inline data or an object.
    pub fn size(&self, layout: &Layout) -> u64 {
        self.objects
            .iter()
            .map(|object| layout.file_end(object.stat.stripe, object.stat.length))
            .fold(self.inline.length, u64::max)
    }

    pub fn blocks(&self) -> u64 {
        self.objects.iter().map(|object| object.stat.blocks).sum::<u64>() + self.inline.length.div_ceil(512)
    }

    /// Records the objects' lengths, and returns the time of the latest write since they were last recorded. An
    /// object was written if its mtime *differs*, so a time that was set in the future does not hide a write.
    pub fn update(&mut self, stats: &[ObjectStat]) -> Option<i64> {
        let mut written = None;
        for stat in stats.iter().filter(|stat| stat.state() == ObjectState::Present) {
            if let Some(object) = self.get_mut(stat.stripe)
                && std::mem::replace(&mut object.stat, *stat).mtime != stat.mtime
            {
                written = written.max(Some(stat.mtime));
            }
        }
        // A power cut can take an object whole whose length was recorded before its sync.
        for stat in stats.iter().filter(|stat| stat.state() == ObjectState::Absent) {
            if let Some(object) = self.get_mut(stat.stripe).filter(|object| !object.durable) {
                (object.stat.length, object.stat.blocks) = (0, 0);
            }
        }
        // The length of a lost object may never have been recorded. One byte of it makes a reader meet the loss.
        for stat in stats.iter().filter(|stat| stat.state() == ObjectState::Lost) {
            let least = 1 + if stat.stripe == 0 { self.inline.length } else { 0 };
            if let Some(object) = self.get_mut(stat.stripe) {
                (object.stat.length, object.stat.state) = (object.stat.length.max(least), stat.state);
            }
        }
        written.map(|written| written.max(self.inline.written))
    }
}

/// A position in a survey.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct SurveyCursor {
    /// The file.
    #[prost(uint64, tag = "1")]
    pub ino: u64,
    /// The stripe index of the file's object.
    #[prost(uint32, tag = "2")]
    pub stripe: u32,
    /// The offset in the object.
    #[prost(uint64, tag = "3")]
    pub offset: u64,
}
