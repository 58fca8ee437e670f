//! The streams of a task, and the pieces that they travel in.

use bytes::Bytes;

/// Stream 0: standard input (or what is typed into the pty).
pub const STDIN: u32 = 0;
/// Stream 1: standard output (or what the pty shows).
pub const STDOUT: u32 = 1;
/// Stream 2: standard error; absent with a pty or when merged into stdout.
pub const STDERR: u32 = 2;
/// An acknowledgement of all that there will ever be of a stream: nobody reads it any more.
pub const REFUSED: u64 = u64::MAX;
/// In [`super::Change::written`]: all of the stream.
pub const TO_THE_END: u64 = u64::MAX;
/// Stream 3: a wire-up channel, both ways; see [`super::TaskSpec::channel_env`].
pub const CHANNEL: u32 = 3;
/// Stream 4: the signals that the task's shadow is sent, as [`super::record`]s. It is input that no client writes: the `ssi-init` of
/// the home keeps it until that of the runner has accepted it, so each signal arrives once whatever daemon dies.
pub const SIGNALS: u32 = 4;
/// Stream 5: the terminal of the task's session, both ways; see [`super::TaskSpec::on_terminal`].
pub const TERMINAL: u32 = 5;
/// All that can come out of a task.
pub const OUTPUTS: [u32; 4] = [STDOUT, STDERR, CHANNEL, TERMINAL];

/// True if a set of standard streams, bit n for stream n, has this one.
pub(crate) fn has(streams: u32, stream: u32) -> bool {
    stream <= STDERR && streams >> stream & 1 == 1
}

/// A piece of a stream.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Piece {
    /// Which stream; see [`STDIN`] and its siblings.
    #[prost(uint32, tag = "1")]
    pub stream: u32,
    /// Where in the stream the first byte of `data` stands.
    #[prost(uint64, tag = "2")]
    pub offset: u64,
    /// The bytes, at most [`Window::piece`](super::Window::piece).
    #[prost(bytes = "bytes", tag = "3")]
    pub data: Bytes,
    /// The stream ends behind `data`.
    #[prost(bool, tag = "4")]
    pub end: bool,
}

/// "I have everything of this stream up to here."
#[derive(Clone, PartialEq, prost::Message)]
pub struct Mark {
    /// Which stream.
    #[prost(uint32, tag = "1")]
    pub stream: u32,
    /// Bytes since the start of the stream. The end counts as one more.
    #[prost(uint64, tag = "2")]
    pub offset: u64,
}
