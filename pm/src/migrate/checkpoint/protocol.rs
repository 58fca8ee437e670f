//! The messages between a supervisor and its helper, on the task's channel.

use super::manifest::Positions;

/// The supervisor's first message.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Setup {
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    #[prost(uint64, tag = "2")]
    pub interval_ms: u64,
    /// Where the relayed streams begin.
    #[prost(message, required, tag = "3")]
    pub positions: Positions,
    /// Standard error is standard output.
    #[prost(bool, tag = "4")]
    pub is_merged: bool,
    /// The streams that a new command opens for itself.
    #[prost(message, repeated, tag = "5")]
    pub files: Vec<StreamFile>,
    /// Other processes may read standard input too, so all that the process reads is to be reported.
    #[prost(bool, tag = "6")]
    pub shares_input: bool,
}

/// A standard stream that is a file on the cluster filesystem, and has no other writer.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StreamFile {
    #[prost(uint32, tag = "1")]
    pub stream: u32,
    #[prost(bytes = "vec", tag = "2")]
    pub path: Vec<u8>,
    #[prost(uint64, tag = "3")]
    pub inode: u64,
    #[prost(uint32, tag = "4")]
    pub flags: u32,
    #[prost(uint64, tag = "5")]
    pub offset: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Frame {
    #[prost(oneof = "Notice", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15")]
    pub notice: Option<Notice>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Notice {
    /// To the helper, as are the next three.
    #[prost(message, tag = "1")]
    Setup(Setup),
    #[prost(message, tag = "2")]
    SaveNow(()),
    /// Save the process and kill it; if that fails, send it SIGTERM.
    #[prost(message, tag = "3")]
    Suspend(()),
    /// The reply to `Frozen`: all that output has arrived.
    #[prost(message, tag = "4")]
    Received(()),
    #[prost(message, tag = "5")]
    Running(()),
    /// The process cannot run on this node.
    #[prost(string, tag = "6")]
    Refused(String),
    /// One of the process's thread ids is in use on this node.
    #[prost(string, tag = "7")]
    Busy(String),
    #[prost(string, tag = "8")]
    Warning(String),
    /// A checkpoint at these positions waits to be committed.
    #[prost(message, tag = "9")]
    Frozen(Positions),
    #[prost(message, tag = "10")]
    Saved(Positions),
    /// The process has ended, and its streams were relayed faithfully up to here.
    #[prost(message, tag = "11")]
    Ended(Positions),
    /// Follows `Ended`, once the process's children have closed its output too.
    #[prost(message, tag = "12")]
    Drained(Positions),
    /// The process has read its input up to here. Sent only for the part that may have been peeked at.
    #[prost(uint64, tag = "13")]
    Consumed(u64),
    /// Precedes `Running` if the helper honours `Setup::shares_input`, which one of an older release does not.
    #[prost(message, tag = "14")]
    ReportsInput(()),
    /// To such a helper: the input has no other reader any more, so the reports may end.
    #[prost(message, tag = "15")]
    ReadsAhead(()),
}

impl Notice {
    pub fn encoded(self) -> bytes::Bytes {
        base::encode_frame(&Frame { notice: Some(self) }).into()
    }
}
