//! The two directions of a connection between nodes, on the stream core. Pure.
//!
//! The window is one message: the reply to a `Send` acknowledges it, and comes only when all of it is in the receiving
//! program's socket. So a packet keeps its bounds, and descriptors stay with their bytes. The forwarder is the only
//! reader of its end of the socket, which is the case in which the rule for input allows reading ahead.

use base::stream::Retained;
use bytes::Bytes;
use rustix::io::{Errno, Result};

pub const MESSAGE_BYTES_MAX: usize = 1 << 20;

/// What to do after the reply to a `Send`.
#[derive(Debug, PartialEq, Eq)]
pub enum AfterSend {
    ReadOn,
    /// The other program reads no more, so ours must get EPIPE. What the other has written must still arrive.
    RefuseWrites,
}

/// What our program has written, until the other node acknowledges it.
#[derive(Default)]
pub struct Outgoing(Retained);

impl Outgoing {
    /// Retains a message, and returns its offset. The previous one must have been acknowledged.
    pub fn push(&mut self, message: Bytes) -> u64 {
        debug_assert!(self.0.is_empty(), "one message is under way");
        self.0.push(message);
        self.0.start()
    }

    /// Takes the reply to the message that is under way. An error ends the connection.
    pub fn acknowledge(&mut self, reply: Result<()>) -> Result<AfterSend> {
        let next = match reply {
            Ok(()) => AfterSend::ReadOn,
            Err(Errno::PIPE | Errno::CONNRESET) => AfterSend::RefuseWrites,
            Err(errno) => return Err(errno),
        };
        self.0.release(self.0.end());
        Ok(next)
    }
}

/// What the other node has sent, until it is in our program's socket.
#[derive(Default)]
pub struct Incoming(Retained);

impl Incoming {
    /// Takes a message. False if it is a repeat. An older release sends no offset, and never repeats.
    ///
    /// # Errors
    /// EPROTO: bytes are missing before it, or it exceeds the window.
    pub fn receive(&mut self, offset: Option<u64>, message: &Bytes) -> Result<bool> {
        let offset = offset.unwrap_or(self.0.end());
        self.0.receive(offset, message, false, MESSAGE_BYTES_MAX).map_err(|_| Errno::PROTO)?;
        if self.0.end() - offset < message.len() as u64 {
            return Err(Errno::PROTO);
        }
        // An empty packet is a message too.
        Ok(message.is_empty() || !self.0.is_empty())
    }

    /// The rest of the message, in one piece.
    pub fn unwritten(&self) -> Bytes {
        self.0.piece(self.0.start(), MESSAGE_BYTES_MAX)
    }

    /// True if the whole message is written now.
    pub fn wrote(&mut self, length: usize) -> bool {
        self.0.release(self.0.start() + length as u64);
        self.0.is_empty()
    }

    /// Drops the rest of a message that cannot be delivered, so that the next one has the sender's offset.
    pub fn discard(&mut self) {
        self.0.release(self.0.end());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn messages_arrive_whole_and_once_however_little_the_socket_takes(
            lengths in prop::collection::vec(prop_oneof![0..40usize, 16_000..17_000usize], 0..20),
            most in 500..20_000usize,
            sends_offsets: bool,
        ) {
            let (mut outgoing, mut incoming) = (Outgoing::default(), Incoming::default());
            for (number, length) in (0..).zip(lengths) {
                let message = Bytes::from(vec![number; length]);
                let offset = outgoing.push(message.clone());
                let offset = sends_offsets.then_some(offset);
                prop_assert_eq!(incoming.receive(offset, &message), Ok(true));
                prop_assert_eq!(incoming.unwritten(), &message);
                let mut written = Vec::new();
                loop {
                    let rest = incoming.unwritten();
                    written.extend_from_slice(&rest[..rest.len().min(most)]);
                    if incoming.wrote(rest.len().min(most)) {
                        break;
                    }
                }
                prop_assert_eq!(&written[..], &message[..]);
                if sends_offsets && length > 0 {
                    prop_assert_eq!(incoming.receive(offset, &message), Ok(false));
                }
                prop_assert_eq!(outgoing.acknowledge(Ok(())), Ok(AfterSend::ReadOn));
            }
        }
    }

    #[test]
    fn a_refused_message_leaves_no_gap_and_a_lost_one_is_an_error() {
        let (mut outgoing, mut incoming) = (Outgoing::default(), Incoming::default());
        let message = Bytes::from("four");
        for _ in 0..2 {
            assert_eq!(incoming.receive(Some(outgoing.push(message.clone())), &message), Ok(true));
            incoming.discard();
            assert_eq!(outgoing.acknowledge(Err(Errno::PIPE)), Ok(AfterSend::RefuseWrites));
        }
        assert_eq!(incoming.receive(Some(9), &message), Err(Errno::PROTO));
        assert_eq!(incoming.receive(None, &vec![0; MESSAGE_BYTES_MAX + 1].into()), Err(Errno::PROTO));
        assert_eq!(outgoing.acknowledge(Err(Errno::HOSTDOWN)), Err(Errno::HOSTDOWN));
    }
}
