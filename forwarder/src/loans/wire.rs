//! The calls between forwarders about a loan. They may only gain fields.

use bytes::Bytes;
use pm::loans::ObjectId;
use prost::{Enumeration, Message};

/// Names one hold on a loan. It is random.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct HoldId(pub u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
pub enum CallKind {
    /// For a stream, returns the number 1 if it can take more output. For a tree, `number` may be the device number of
    /// the caller's mount, and the result is then 1 if a shared mapping in that has failed.
    Probe = 0,
    /// For a stream, `number` is the offset from which the holder will read.
    Attach = 1,
    Release = 2,
    /// From the host: repeat the call with this ticket.
    Wake = 3,
    /// This and the next two are as in [`pm::loans::Action`].
    InspectLocks = 4,
    LendOpenFile = 5,
    LendParent = 6,
    /// Returns the stream's bytes from the offset `number`; none at its end.
    Read = 7,
    /// `number` counts the holder's earlier bytes.
    Write = 8,
    Shutdown = 9,
    /// Returns a child's wait status once it differs from `number`.
    Wait = 10,
}

impl CallKind {
    pub fn may_wait(self) -> bool {
        matches!(self, CallKind::Read | CallKind::Write | CallKind::Wait)
    }
}

#[derive(Clone, PartialEq, Message)]
pub struct Call {
    #[prost(enumeration = "CallKind", tag = "1")]
    pub kind: i32,
    #[prost(fixed64, tag = "2")]
    pub loan: u64,
    #[prost(fixed64, tag = "3")]
    pub hold: u64,
    #[prost(uint64, tag = "4")]
    pub ticket: u64,
    #[prost(uint64, tag = "5")]
    pub number: u64,
    /// The loan from which `loan` is to be made.
    #[prost(fixed64, tag = "6")]
    pub origin: u64,
    /// Where in `data` each write ends.
    #[prost(uint32, repeated, tag = "7")]
    pub ends: Vec<u32>,
    /// Travels as the bulk part.
    #[prost(bytes = "bytes", tag = "8")]
    pub data: Bytes,
    /// The new loan has the shared offset of `origin`.
    #[prost(bool, tag = "9")]
    pub has_shared_offset: bool,
}

impl Call {
    pub fn of(kind: CallKind, number: u64) -> Call {
        Call { kind: kind.into(), number, ..Call::default() }
    }
}

#[derive(Clone, PartialEq, Message)]
pub struct CallResult {
    #[prost(uint64, tag = "1")]
    pub number: u64,
    #[prost(message, required, tag = "2")]
    pub object: ObjectId,
    /// Travels as the bulk part.
    #[prost(bytes = "bytes", tag = "3")]
    pub data: Bytes,
}
