//! Reads a datagram or packet socket as a stream. A plain read would drop whatever part of a packet does not fit.

use super::peek::InputError;
use rustix::net::sockopt::socket_type;
use rustix::net::{RecvFlags, SocketType, recv};
use std::os::fd::BorrowedFd;

/// Hands out a long packet in parts. The packet stays in the socket meanwhile, so that the socket stays readable.
#[derive(Debug)]
pub(crate) struct PacketReader {
    fd: BorrowedFd<'static>,
    packet: Vec<u8>,
    handed_out: usize,
}

impl PacketReader {
    /// `None` unless the descriptor is such a socket.
    pub fn of(fd: BorrowedFd<'static>) -> Option<PacketReader> {
        let has_packets = socket_type(fd).is_ok_and(|kind| kind != SocketType::STREAM);
        has_packets.then_some(PacketReader { fd, packet: Vec::new(), handed_out: 0 })
    }

    /// Up to `most` bytes; none at the end.
    pub fn read(&mut self, most: usize) -> Result<Vec<u8>, InputError> {
        if self.handed_out == 0 {
            let (_, length) =
                recv(self.fd, &mut [0; 0], RecvFlags::PEEK | RecvFlags::TRUNC | RecvFlags::DONTWAIT)?;
            self.packet = self.receive(length, RecvFlags::PEEK)?;
        }
        let part = self.handed_out..self.packet.len().min(self.handed_out + most);
        self.handed_out = if part.end == self.packet.len() { 0 } else { part.end };
        if part.end == self.packet.len()
            && self.receive(part.end, RecvFlags::empty()).as_ref() != Ok(&self.packet)
        {
            return Err(InputError::OtherReader);
        }
        Ok(self.packet[part].to_vec())
    }

    /// The next packet, which had this length a moment ago.
    fn receive(&self, length: usize, flags: RecvFlags) -> Result<Vec<u8>, InputError> {
        let mut packet = vec![0; length];
        let (_, found) = recv(self.fd, &mut packet[..], flags | RecvFlags::TRUNC | RecvFlags::DONTWAIT)?;
        if found == length { Ok(packet) } else { Err(InputError::OtherReader) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::net::{AddressFamily, SendFlags, SocketFlags, send, socketpair};
    use std::os::fd::{AsFd, OwnedFd};

    #[test]
    fn a_packet_that_does_not_fit_arrives_in_parts() {
        let (ours, theirs) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None).unwrap();
        let mut reader = PacketReader::of(OwnedFd::as_fd(Box::leak(Box::new(ours)))).unwrap();
        for packet in ["one two", "six"] {
            send(&theirs, packet.as_bytes(), SendFlags::empty()).unwrap();
        }
        let parts = [3, 2, 9, 3].map(|most| String::from_utf8(reader.read(most).unwrap()).unwrap());
        assert_eq!(parts, ["one", " t", "wo", "six"]);
        assert_eq!(reader.read(9), Err(rustix::io::Errno::AGAIN.into()));
    }
}
