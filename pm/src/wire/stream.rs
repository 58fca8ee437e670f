//! A task's stream numbers, and the chunks and acknowledgements that carry the streams.

use bytes::Bytes;

/// Stream 0: standard input (or what is typed into the pty).
pub const STDIN: u32 = 0;
/// Stream 1: standard output (or what the pty shows).
pub const STDOUT: u32 = 1;
/// Stream 2: standard error; absent with a pty or when merged into stdout.
pub const STDERR: u32 = 2;
/// An offset that acknowledges the whole stream, because its reader is gone.
pub const REFUSED: u64 = u64::MAX;
/// In `StatusChange::written`: all of the stream.
pub const TO_THE_END: u64 = u64::MAX;
/// Stream 3: a wire-up channel, both ways; see [`super::TaskSpec::channel_env`].
pub const CHANNEL: u32 = 3;
/// Stream 4: the signals that the task's shadow (home-node stand-in) receives, as `record`s. The home's `ssi-init`, not a client, writes
/// this input and retains it until the runner's has accepted it, so each signal arrives once even if daemons die.
pub const SIGNALS: u32 = 4;
/// Stream 5: the terminal of the task's session, both ways; see [`super::TaskSpec::on_terminal`].
pub const TERMINAL: u32 = 5;
/// All of a task's output streams.
pub const OUTPUTS: [u32; 4] = [STDOUT, STDERR, CHANNEL, TERMINAL];

/// True if a set of standard streams, bit n for stream n, has this one.
pub(crate) fn has(streams: u32, stream: u32) -> bool {
    stream <= STDERR && streams >> stream & 1 == 1
}

/// A chunk of a stream.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Chunk {
    /// The stream number, such as `STDIN`.
    #[prost(uint32, tag = "1")]
    pub stream: u32,
    /// The stream offset of the first byte of `data`.
    #[prost(uint64, tag = "2")]
    pub offset: u64,
    /// The bytes, at most `FlowWindow::piece`.
    #[prost(bytes = "bytes", tag = "3")]
    pub data: Bytes,
    /// The stream ends after `data`.
    #[prost(bool, tag = "4")]
    pub end: bool,
}

/// A position in a stream; acknowledges everything before it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StreamOffset {
    /// The stream number.
    #[prost(uint32, tag = "1")]
    pub stream: u32,
    /// Bytes since the start of the stream. The end counts as one more.
    #[prost(uint64, tag = "2")]
    pub offset: u64,
}
