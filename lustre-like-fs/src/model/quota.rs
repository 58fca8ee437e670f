//! Quotas: limits on the bytes and inodes of a user, a group or a directory tree. See [`crate::Client::quotas`].

use serde::Serialize;

/// The kind of a quota's [`Subject`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum SubjectKind {
    /// The files that a user owns.
    User = 0,
    /// The files of a group.
    Group = 1,
    /// A directory and all below it.
    Directory = 2,
}

/// The user, group or directory whose usage is counted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Message)]
pub struct Subject {
    /// Whether `id` is a user, a group or a directory.
    #[prost(enumeration = "SubjectKind", tag = "1")]
    pub kind: i32,
    /// A uid, a gid, or the directory's inode number.
    #[prost(uint64, tag = "2")]
    pub id: u64,
}

impl Subject {
    /// The subject of this kind and id.
    pub fn new(kind: SubjectKind, id: impl Into<u64>) -> Subject {
        Subject { kind: kind.into(), id: id.into() }
    }
}

/// An amount of space.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Usage {
    /// What one copy of the regular files takes, as `du` counts it.
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
    /// The number of files of all kinds.
    #[prost(uint64, tag = "2")]
    pub inodes: u64,
}

impl Usage {
    pub(crate) const UNLIMITED: Usage = Usage { bytes: u64::MAX, inodes: u64::MAX };

    /// Applies `operation` to both the bytes and the inodes.
    pub(crate) fn with(self, other: Usage, operation: impl Fn(u64, u64) -> u64) -> Usage {
        Usage { bytes: operation(self.bytes, other.bytes), inodes: operation(self.inodes, other.inodes) }
    }

    pub(crate) fn plus(self, other: Usage) -> Usage {
        self.with(other, u64::saturating_add)
    }

    pub(crate) fn minus(self, other: Usage) -> Usage {
        self.with(other, u64::saturating_sub)
    }

    pub(crate) fn covers(self, other: Usage) -> bool {
        self.bytes >= other.bytes && self.inodes >= other.inodes
    }
}

/// The limits of a quota; `None` is no limit. In a request to change them, `None` leaves a limit as it is, and 0 removes it.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Limits {
    /// The limit on [`Usage::bytes`].
    #[prost(uint64, optional, tag = "1")]
    pub bytes: Option<u64>,
    /// The limit on [`Usage::inodes`].
    #[prost(uint64, optional, tag = "2")]
    pub inodes: Option<u64>,
}

impl Limits {
    pub(crate) fn changed_by(self, change: Limits) -> Limits {
        let limit = |new: Option<u64>, old| new.or(old).filter(|limit| *limit > 0);
        Limits { bytes: limit(change.bytes, self.bytes), inodes: limit(change.inodes, self.inodes) }
    }

    /// What may be added to `used`.
    pub(crate) fn left(self, used: Usage) -> Usage {
        let left = |limit: Option<u64>, used| limit.map_or(u64::MAX, |limit| limit.saturating_sub(used));
        Usage { bytes: left(self.bytes, used.bytes), inodes: left(self.inodes, used.inodes) }
    }
}

/// The usage and the limits of one subject.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Quota {
    /// The user, group or directory.
    #[prost(message, required, tag = "1")]
    pub subject: Subject,
    /// The subject's usage. That of a directory includes its subdirectories that have quotas of their own.
    #[prost(message, required, tag = "2")]
    pub usage: Usage,
    /// The subject's limits.
    #[prost(message, required, tag = "3")]
    pub limits: Limits,
    /// For a directory: its path below the root of the filesystem.
    #[prost(bytes = "vec", tag = "4")]
    pub path: Vec<u8>,
}

impl Quota {
    pub(crate) fn left(&self) -> Usage {
        self.limits.left(self.usage)
    }
}
