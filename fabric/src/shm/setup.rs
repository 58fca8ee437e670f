//! Sets up the shared memory of a link over an authenticated Unix socket.
//!
//! ```text
//!  dialling end                                                          accepting end
//!  | "SSISHM\1\0" | bytes of a ring: u64 |  with memfd, two doorbells  --->  checks them, maps the memory
//!                                                                      <---  | "SSISHM\1\1" |
//! ```
//!
//! The first doorbell is the dialling end's. The memory holds the control lines and two rings (`ring_layout.rs`); the first ring
//! leads to the accepting end. Afterwards the socket carries only the files of lent memory, and closing it ends the link.
//!
//! Invariant: nothing from the other end is used before it is checked; any failure closes everything.

use super::doorbell::Doorbell;
use super::lending::check_sealed;
use super::link::ShmLink;
use super::messages;
use super::receiver::ShmReceiver;
use super::ring::{Consumer, Producer};
use super::ring_layout::RingLayout;
use super::sender::ShmSender;
use super::sys::SharedMapping;
use crate::reactor::{Reactor, Token};
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, ftruncate, memfd_create};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

const OFFER: [u8; 8] = *b"SSISHM\x01\x00";
const ACCEPTED: [u8; 8] = *b"SSISHM\x01\x01";

/// This end's role in the setup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetupRole {
    /// The dialling end, which creates the memory with two rings (each a power of two, 32 KiB to 16 MiB).
    Dialled {
        /// Bytes of each ring.
        ring_bytes: usize,
    },
    /// The accepting end, which maps the other end's memory.
    Accepted,
}

/// The ring size of an urgent link.
pub const URGENT_RING_BYTES: usize = 64 << 10;
/// The ring size of a bulk link. Larger rings do not fit into a core's cache together with the data they carry.
pub const BULK_RING_BYTES: usize = 256 << 10;

/// The result of advancing a setup.
pub enum SetupStep {
    /// The setup waits for the other end; the reactor will report the socket.
    Waiting(ShmSetup),
    /// The link is ready.
    Linked(Box<ShmLink>),
}

/// A link that is being set up.
pub struct ShmSetup {
    socket: OwnedFd,
    token: Token,
    /// At the dialling end: the rings and doorbells that it offered.
    offered: Option<Box<LinkResources>>,
}

type LinkHalves = (ShmSender, ShmReceiver);
type LinkResources = (LinkHalves, (Doorbell, Doorbell));

impl ShmSetup {
    /// Starts a setup on a connected Unix stream socket that is not registered with the reactor and has no unread input. The
    /// reactor reports the socket, and later the link, as `token`.
    ///
    /// # Errors
    /// Out of memory or descriptors, the other end is gone, or the ring size is invalid.
    pub fn start(
        socket: OwnedFd,
        end: SetupRole,
        token: Token,
        reactor: &mut Reactor,
    ) -> io::Result<ShmSetup> {
        let offered = match end {
            SetupRole::Accepted => None,
            SetupRole::Dialled { ring_bytes } => Some(Box::new(offer(&socket, ring_bytes)?)),
        };
        reactor.watch_level(&socket, token)?;
        Ok(ShmSetup { socket, token, offered })
    }

    /// Advances the setup without blocking. Call it once after `start`, and whenever the reactor reports the token.
    ///
    /// # Errors
    /// The other end is gone, or passed something unusable. Everything is closed.
    pub fn advance(mut self, reactor: &mut Reactor) -> io::Result<SetupStep> {
        let ready = match self.offered.take() {
            None => accept(&self.socket)?.map(Box::new),
            Some(offered) => match messages::receive::<8>(&self.socket)? {
                Some((ACCEPTED, _)) => Some(offered),
                Some(_) => return Err(bad("the peer's reply does not match the offer")),
                None => {
                    self.offered = Some(offered);
                    None
                }
            },
        };
        let Some(offered) = ready else { return Ok(SetupStep::Waiting(self)) };
        let (halves, bells) = *offered;
        reactor.forget(&self.socket)?;
        let link = ShmLink::start(halves, bells, self.socket, self.token, reactor)?;
        Ok(SetupStep::Linked(Box::new(link)))
    }

    /// Abandons the setup.
    pub fn close(self, reactor: &mut Reactor) {
        // As in a link's `close`: a process that was forked meanwhile may still have the socket.
        let _ = reactor.forget(&self.socket);
    }
}

fn bad(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

/// Creates the memory and the doorbells, and sends them.
fn offer(socket: &OwnedFd, ring_bytes: usize) -> io::Result<LinkResources> {
    let [to, from] = RingLayout::pair(ring_bytes)
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "invalid ring size"))?;
    let file = memfd_create("ssi-link", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
    ftruncate(&file, RingLayout::memory_bytes(ring_bytes) as u64)?;
    fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
    let (ours, theirs) = (Doorbell::new()?, Doorbell::new()?);
    let halves = halves(&file, ring_bytes, to, from)?;
    let mut message = [0; 16];
    message[..8].copy_from_slice(&OFFER);
    message[8..].copy_from_slice(&(ring_bytes as u64).to_le_bytes());
    messages::send(socket, &message, &[file.as_fd(), ours.as_fd(), theirs.as_fd()])?;
    Ok((halves, (ours, theirs)))
}

/// Checks and maps the dialling end's offer; `None` if it has not arrived.
fn accept(socket: &OwnedFd) -> io::Result<Option<LinkResources>> {
    let Some((message, descriptors)) = messages::receive::<16>(socket)? else { return Ok(None) };
    let (tag, length) = message.split_at(8);
    if tag != OFFER {
        return Err(bad("the peer did not offer shared memory"));
    }
    let length = length.iter().rev().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
    let ring_bytes = usize::try_from(length).unwrap_or(usize::MAX);
    let [from, to] = RingLayout::pair(ring_bytes).ok_or_else(|| bad("the peer offered invalid rings"))?;
    let [file, theirs, ours]: [OwnedFd; 3] =
        descriptors.try_into().map_err(|_| bad("the peer did not pass the shared memory descriptors"))?;
    check_sealed(&file, RingLayout::memory_bytes(ring_bytes))?;
    let (ours, theirs) = (Doorbell::from_peer(ours)?, Doorbell::from_peer(theirs)?);
    let halves = halves(&file, ring_bytes, to, from)?;
    messages::send(socket, &ACCEPTED, &[])?;
    Ok(Some((halves, (ours, theirs))))
}

fn halves(file: &OwnedFd, ring_bytes: usize, to: RingLayout, from: RingLayout) -> io::Result<LinkHalves> {
    let shared = Arc::new(SharedMapping::map(file, RingLayout::memory_bytes(ring_bytes))?);
    let outgoing = ShmSender::new(Producer::new(shared.clone(), to));
    Ok((outgoing, ShmReceiver::new(Consumer::new(shared, from))))
}
