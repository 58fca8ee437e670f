//! The messages between forwarders, and from a daemon to its forwarder. Forwarders outlive upgrades, so these may only gain fields.

use crate::system_v::wire::{Forward, Map, SystemCall, Unmap};
use bytes::Bytes;
use forwarder::extension::Credentials;
use prost::{Message, Oneof};
use rustix::io::{Errno, Result};

/// The forwarder's socket for [`Order`]s, in the state directory.
pub const SOCKET: &str = "ipc.sock";

/// Names what one forwarder holds for another. It is random, and both ends of a connection or terminal have the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct HandleId(pub u64);

/// Its data travels as the bulk part.
#[derive(Clone, PartialEq, Message)]
pub struct Request {
    #[prost(uint32, tag = "1")]
    pub slot: u32,
    #[prost(uint64, tag = "2")]
    pub number: u64,
    #[prost(fixed64, tag = "3")]
    pub handle: u64,
    #[prost(oneof = "Operation", tags = "4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20")]
    pub operation: Option<Operation>,
}

#[derive(Clone, PartialEq, Oneof)]
pub enum Operation {
    /// Ends the wait of the pending call with this slot and number. Its reply says whether it took effect.
    #[prost(message, tag = "4")]
    Cancel(()),
    /// The reply to the receiver's pending call with this number.
    #[prost(message, tag = "5")]
    Finished(Reply),
    #[prost(message, tag = "6")]
    Close(()),
    /// Creates a handle for the socket with this inode. Returns its type.
    #[prost(uint64, tag = "7")]
    OpenAddress(u64),
    /// Fails if the socket's server is gone.
    #[prost(message, tag = "8")]
    Probe(()),
    #[prost(message, tag = "9")]
    Connect(Connect),
    #[prost(message, tag = "10")]
    Send(Envelope),
    /// The sender's program will write no more.
    #[prost(message, tag = "11")]
    Shutdown(()),
    /// A terminal's input or output.
    #[prost(message, tag = "12")]
    Terminal(TerminalState),
    /// Returns the FIFO's host. The handle exists only if that is the receiver.
    #[prost(message, tag = "13")]
    OpenFifo(OpenFifo),
    #[prost(message, tag = "14")]
    Read(FifoIo),
    #[prost(message, tag = "15")]
    Write(FifoIo),
    #[prost(message, tag = "16")]
    Poll(FifoIo),
    /// The first creates the handle, for a proxy.
    #[prost(message, tag = "17")]
    SystemV(SystemCall),
    /// Waits until a datagram socket's server is gone.
    #[prost(message, tag = "18")]
    AwaitEnd(()),
    /// On a connection: creates this handle, for a pipe of the message that is being delivered.
    #[prost(fixed64, tag = "19")]
    TakePipe(u64),
    /// On a connection: waits until the receiver's program has read all that was sent. Release 0.3 fails with EPROTO.
    #[prost(message, tag = "20")]
    AwaitRead(()),
}

/// The data of a connection's [`Operation::Close`]. It is never empty; release 0.3 sends none, and ignores it.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Closing {
    /// The bytes that have reached the socket of the sender's program.
    #[prost(uint64, required, tag = "1")]
    pub delivered: u64,
    /// That program has closed its socket with some of them unread.
    #[prost(bool, tag = "2")]
    pub is_reset: bool,
}

#[derive(Clone, PartialEq, Message)]
pub struct Reply {
    #[prost(int32, tag = "1")]
    pub errno: i32,
    #[prost(uint64, tag = "2")]
    pub value: u64,
    /// Between forwarders, it travels as the bulk part.
    #[prost(bytes = "bytes", tag = "3")]
    pub data: Bytes,
    /// [`Operation::Finished`] will follow.
    #[prost(bool, tag = "4")]
    pub is_pending: bool,
}

impl Reply {
    pub fn value(value: u64) -> Reply {
        Reply { value, ..Reply::default() }
    }

    pub fn data(data: impl Into<Bytes>) -> Reply {
        Reply { data: data.into(), ..Reply::default() }
    }

    pub fn failed(errno: Errno) -> Reply {
        Reply { errno: errno.raw_os_error(), ..Reply::default() }
    }

    pub fn checked(self) -> Result<Reply> {
        match self.errno {
            0 => Ok(self),
            errno @ 1..512 => Err(Errno::from_raw_os_error(errno)),
            _ => Err(Errno::PROTO),
        }
    }
}

#[derive(Clone, PartialEq, Message)]
pub struct Connect {
    /// The new connection's [`HandleId`].
    #[prost(fixed64, tag = "1")]
    pub connection: u64,
    #[prost(message, required, tag = "2")]
    pub client: Credentials,
}

/// The ancillary data of a socket's message.
#[derive(Clone, PartialEq, Message)]
pub struct Envelope {
    #[prost(uint32, tag = "1")]
    pub uid: u32,
    #[prost(uint32, tag = "2")]
    pub gid: u32,
    #[prost(message, repeated, tag = "3")]
    pub descriptors: Vec<Descriptor>,
    /// On a connection: the stream offset of the message's first byte. Releases before 0.3 send none.
    #[prost(uint64, optional, tag = "4")]
    pub offset: Option<u64>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Descriptor {
    /// A terminal's [`HandleId`]. With neither it nor a pipe's, the descriptor cannot be passed.
    #[prost(fixed64, optional, tag = "1")]
    pub terminal: Option<u64>,
    #[prost(uint32, tag = "2")]
    pub flags: u32,
    #[prost(message, required, tag = "3")]
    pub state: TerminalState,
    #[prost(fixed64, optional, tag = "4")]
    pub pipe: Option<u64>,
}

#[derive(Clone, PartialEq, Message)]
pub struct TerminalState {
    /// The kernel's `termios`; empty if unchanged.
    #[prost(bytes = "vec", tag = "1")]
    pub modes: Vec<u8>,
    /// From the real terminal: its `winsize`.
    #[prost(bytes = "vec", tag = "2")]
    pub size: Vec<u8>,
    /// From the substitute.
    #[prost(bool, tag = "3")]
    pub wants_input: bool,
}

#[derive(Clone, PartialEq, Message)]
pub struct OpenFifo {
    #[prost(uint64, tag = "1")]
    pub ino: u64,
    #[prost(uint32, tag = "2")]
    pub flags: u32,
    #[prost(message, required, tag = "3")]
    pub caller: Credentials,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct FifoIo {
    #[prost(bool, tag = "1")]
    pub waits: bool,
    /// The bytes to read, or the events to poll.
    #[prost(uint32, tag = "2")]
    pub wanted: u32,
}

/// From a daemon to its forwarder, after a `ServiceHello`. The forwarder sends a [`Reply`].
#[derive(Clone, PartialEq, Message)]
pub struct Order {
    #[prost(oneof = "Task", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11")]
    pub task: Option<Task>,
}

#[derive(Clone, PartialEq, Oneof)]
pub enum Task {
    #[prost(message, tag = "1")]
    RelaySocket(Inode),
    #[prost(message, tag = "2")]
    FifoPath(Inode),
    #[prost(message, tag = "3")]
    Forward(Forward),
    /// This trap's caller has got a signal. It and the next two have no reply.
    #[prost(fixed64, tag = "4")]
    Interrupt(u64),
    /// The caller has its result.
    #[prost(fixed64, tag = "5")]
    Delivered(u64),
    /// The caller has died without it.
    #[prost(fixed64, tag = "6")]
    Abandoned(u64),
    #[prost(message, tag = "7")]
    Map(Map),
    #[prost(message, tag = "8")]
    Unmap(Unmap),
    /// Attaches the anchor of the segment with this id.
    #[prost(int32, tag = "9")]
    Hold(i32),
    #[prost(int32, tag = "10")]
    Release(i32),
    #[prost(message, tag = "11")]
    Redirect(Redirect),
}

/// A socket or FIFO of the shared filesystem.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Inode {
    #[prost(uint64, tag = "1")]
    pub ino: u64,
    #[prost(uint32, tag = "2")]
    pub host: u32,
    #[prost(uint32, tag = "3")]
    pub uid: u32,
    #[prost(uint32, tag = "4")]
    pub gid: u32,
    #[prost(uint32, tag = "5")]
    pub mode: u32,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct Redirect {
    #[prost(message, required, tag = "1")]
    pub fifo: Inode,
    /// The opener, as the node view numbers it.
    #[prost(uint32, tag = "2")]
    pub thread: u32,
}
