//! System V calls in a form that x86-64 and aarch64 share.

use forwarder::extension::Credentials;
use prost::{Enumeration, Message};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Enumeration)]
pub enum Kind {
    Queue = 0,
    Semaphores = 1,
    Memory = 2,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
pub enum Function {
    Msgsnd = 0,
    Msgrcv = 1,
    Msgctl = 2,
    Semop = 3,
    Semctl = 4,
    Shmat = 5,
    Shmdt = 6,
    Shmctl = 7,
}

#[derive(Clone, PartialEq, Message)]
pub struct SystemCall {
    #[prost(enumeration = "Function", tag = "1")]
    pub function: i32,
    #[prost(int32, tag = "2")]
    pub id: i32,
    /// A message's bytes, or the number of semaphores or operations.
    #[prost(uint64, tag = "3")]
    pub count: u64,
    /// The message type, or the semaphore's index.
    #[prost(int64, tag = "4")]
    pub selector: i64,
    /// Or the flags.
    #[prost(int32, tag = "5")]
    pub command: i32,
    /// For SETVAL.
    #[prost(int32, tag = "6")]
    pub value: i32,
    /// What the pointer argument points to; none if that cannot be read.
    #[prost(bytes = "vec", optional, tag = "7")]
    pub input: Option<Vec<u8>>,
    /// A `timespec`, or empty.
    #[prost(bytes = "vec", tag = "8")]
    pub timeout: Vec<u8>,
    #[prost(message, required, tag = "9")]
    pub caller: Credentials,
    /// The caller's, in the cluster.
    #[prost(int32, tag = "10")]
    pub pid: i32,
}

/// From `ssid`. A restarted one repeats it with the same `trap`, and gets the same reply.
#[derive(Clone, PartialEq, Message)]
pub struct Forward {
    #[prost(fixed64, tag = "1")]
    pub trap: u64,
    #[prost(int32, tag = "2")]
    pub process: i32,
    #[prost(message, required, tag = "3")]
    pub call: SystemCall,
}

/// msgget(2), semget(2) or shmget(2).
#[derive(Clone, PartialEq, Message)]
pub struct Get {
    #[prost(enumeration = "Kind", tag = "1")]
    pub kind: i32,
    #[prost(int32, tag = "2")]
    pub key: i32,
    #[prost(int32, tag = "3")]
    pub count: i32,
    #[prost(int32, tag = "4")]
    pub flags: i32,
    #[prost(message, required, tag = "5")]
    pub caller: Credentials,
    /// Of a segment.
    #[prost(uint64, tag = "6")]
    pub bytes: u64,
    #[prost(int32, tag = "7")]
    pub pid: i32,
    /// ftok(3) may have made the key from a shared file.
    #[prost(bool, tag = "8")]
    pub is_file_key: bool,
}

/// Between daemons. It has one field.
#[derive(Clone, PartialEq, Message)]
pub struct Query {
    #[prost(message, optional, tag = "1")]
    pub find: Option<Get>,
    #[prost(enumeration = "Kind", optional, tag = "2")]
    pub list: Option<i32>,
    /// Reply when the latest setting is in effect.
    #[prost(bool, tag = "3")]
    pub reloads_setting: bool,
    /// A call on a segment of this host.
    #[prost(message, optional, tag = "4")]
    pub segment: Option<SystemCall>,
    /// This removed segment has no attachments.
    #[prost(int32, optional, tag = "5")]
    pub destroy: Option<i32>,
    /// Reply with a segment's id for each attachment.
    #[prost(bool, tag = "6")]
    pub lists_attachments: bool,
}

#[derive(Clone, PartialEq, Message)]
pub struct Found {
    #[prost(int32, tag = "1")]
    pub errno: i32,
    #[prost(int32, repeated, tag = "2")]
    pub ids: Vec<i32>,
    /// A segment's `shmid_ds`.
    #[prost(bytes = "bytes", tag = "3")]
    pub status: bytes::Bytes,
}

/// The pids and times of a segment that its anchor lacks. Its encoding never shrinks.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Usage {
    #[prost(sfixed32, required, tag = "1")]
    pub creator: i32,
    #[prost(sfixed32, required, tag = "2")]
    pub last_user: i32,
    #[prost(sfixed64, required, tag = "3")]
    pub attached: i64,
    #[prost(sfixed64, required, tag = "4")]
    pub detached: i64,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct Extent {
    #[prost(uint64, tag = "1")]
    pub address: u64,
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
}

/// For a thread that is trapped in `shmat`: the arguments of mmap(2).
#[derive(Clone, PartialEq, Message)]
pub struct Map {
    #[prost(uint32, tag = "1")]
    pub thread: u32,
    #[prost(message, required, tag = "2")]
    pub extent: Extent,
    #[prost(int32, tag = "3")]
    pub protection: i32,
    #[prost(int32, tag = "4")]
    pub flags: i32,
}

/// For a thread that is trapped in `shmdt`.
#[derive(Clone, PartialEq, Message)]
pub struct Unmap {
    #[prost(uint32, tag = "1")]
    pub thread: u32,
    #[prost(message, repeated, tag = "2")]
    pub extents: Vec<Extent>,
}
