//! A connection between two queue pairs that is being set up.
//!
//! ```text
//!  dialling end                                              accepting end
//!  created; OpenRequest { queue pair }  -- sealed, TCP -->   created, connected
//!  connected                            <-- sealed, TCP --   OpenReply { queue pair }
//!  one packet of the full MTU           ------- RDMA ---->
//!  its acknowledgement: the path works, the link starts
//! ```
//!
//! The TCP connection of the handshake stays open: when either end closes it or dies, the link ends.
//!
//! Invariant: the peer's parameters are validated before they are passed to the device.

use super::adapter::Adapter;
use super::completion::{CompletionBuffer, CompletionQueue, WorkId};
use super::connection::QueuePairAddress;
use super::memory::{MemoryRegion, RemoteAccess};
use super::port::Mtu;
use super::queue_pair::{QueuePair, QueuePairConfig};
use super::receive_share::ReceivePoolShare;
use super::request::{DataSource, Operation, WorkRequest};
use super::send::OPERATIONS_MAX;
use super::tuning::{ServingThread, timeout_power};
use super::{Error, SLOT_BYTES};
use crate::session::Lane;
use crate::setup;
use crate::tcp::cipher::{Decryptor, Encryptor};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::Duration;

/// Messages that may be in flight beyond the window: the path test, and a credit update for each half of the window.
const CONTROL_MESSAGES_MAX: u32 = 4;
/// The depth of the send queue.
const DEPTH: u32 = 128;
/// Inline sizes to try; the first that the device accepts is used.
const INLINE_BYTES: [u32; 4] = [256, 128, 64, 0];
/// The largest window that a peer may advertise.
const WINDOW_MAX: u32 = 4096;
/// A flag above the 24 bits of `first_packet`: this end discards the payload of the packet that tests the RDMA path. A peer of release 0.1.0 does not
/// know the flag, and is sent an empty test packet.
const DISCARDS_PATH_TEST: u32 = 1 << 24;
/// Another such flag: this end encrypts the link if the `OpenReply` says so. Releases up to 0.2.0 would send plaintext.
const CAN_ENCRYPT: u32 = 1 << 25;

/// With more receive pools than this, new links get small windows. It suffices for 38 peers with four links each.
const GENEROUS_POOLS: usize = 16;
/// The same for routes. It suffices for the 160 that 32 threads share among their peers.
const GENEROUS_ROUTE_POOLS: usize = 23;

/// The buffer counts of a link.
struct BufferCounts {
    /// The receive window in messages.
    window: u32,
    /// Send slots, for messages that are not inline.
    slots: usize,
}

/// A link's buffer counts. Small windows cost little: one-sided operations need no buffers, and the bulk lane's 512 KiB
/// hold more than one core encrypts during a round trip.
fn sizes(lane: Lane, is_route: bool, pools: usize) -> BufferCounts {
    match lane {
        _ if is_route && pools > GENEROUS_ROUTE_POOLS => BufferCounts { window: 8, slots: 8 },
        _ if !is_route && pools > GENEROUS_POOLS => BufferCounts { window: 8, slots: 4 },
        Lane::Urgent => BufferCounts { window: 32, slots: 16 },
        Lane::Bulk => BufferCounts { window: 64, slots: 32 },
    }
}

/// A connection that is being set up.
pub struct PendingConnection {
    pub(crate) adapter: Arc<Adapter>,
    pub(super) pair: QueuePair,
    pub(super) slots: MemoryRegion,
    pub(super) completions: Arc<CompletionQueue>,
    pub(super) receive_share: ReceivePoolShare,
    pub(super) window: u32,
    /// The peer's receive window in messages.
    pub(super) allowed: u32,
    /// The other end's number for its rail.
    pub(super) their_rail: u8,
    /// The path test has succeeded.
    pub(super) path_tested: bool,
    /// `None` if the link is not encrypted.
    pub(super) ciphers: Option<(Encryptor, Decryptor)>,
    path_test_bytes: usize,
    rail: u8,
}

impl PendingConnection {
    /// Creates this end's queue pair and buffers, on the rail with this number.
    ///
    /// # Errors
    /// The port is down, or the device or the memory does not suffice.
    pub fn new(adapter: &Arc<Adapter>, rail: u8, lane: Lane) -> Result<PendingConnection, Error> {
        PendingConnection::create(
            adapter,
            rail,
            lane,
            ServingThread::default(),
            crate::Limits::default().silence,
        )
    }

    /// As [`PendingConnection::new`], for any thread, and with the time after which a silent bulk link fails.
    pub(crate) fn create(
        adapter: &Arc<Adapter>,
        rail: u8,
        lane: Lane,
        thread: ServingThread,
        silence: Duration,
    ) -> Result<PendingConnection, Error> {
        adapter.reap();
        let is_route = thread.number > 0;
        let pools = if is_route { &adapter.route_pools } else { &adapter.pools };
        let BufferCounts { window, slots } = sizes(lane, is_route, pools.count());
        let own = adapter.address()?;
        let path = adapter.queue_pair_defaults()?;
        // Only a signalled request frees send slots, so one half is refilled while the other travels.
        let signal_every = path.signal_every.min(slots as u32 / 2);
        let reservation = pools.reserve(adapter.domain(), window + CONTROL_MESSAGES_MAX)?;
        let vector = adapter.completion_vector(thread);
        let completions = CompletionQueue::create(adapter.device(), DEPTH + reservation.slots(), vector)?;
        let slots = MemoryRegion::allocate(adapter.domain(), slots * SLOT_BYTES, RemoteAccess::LOCAL)?;
        let mut number = [0; 4];
        getrandom::fill(&mut number).expect("the kernel has randomness once it has booted");
        let make = |inline: u32| {
            let config = QueuePairConfig {
                depth: DEPTH,
                segments: 2,
                inline,
                signal_every,
                timeout_power: timeout_power(lane, silence),
                first_packet: u32::from_le_bytes(number),
                ..path
            };
            QueuePair::create(adapter.domain(), &completions, reservation.queue(), own, config)
        };
        // A device refuses to create the queue pair if the inline size is too large.
        let [first, others @ ..] = INLINE_BYTES;
        let pair = others.into_iter().fold(make(first), |made, inline| made.or_else(|_| make(inline)))?;
        let receive_share = ReceivePoolShare::new(adapter, &pair, &completions, reservation);
        Ok(PendingConnection {
            adapter: adapter.clone(),
            pair,
            slots,
            completions,
            receive_share,
            window,
            allowed: 0,
            their_rail: 0,
            path_tested: false,
            ciphers: None,
            path_test_bytes: 0,
            rail,
        })
    }

    /// The parameters to send to the peer.
    pub fn terms(&self) -> setup::QueuePairParams {
        let own = self.pair.coordinates();
        let can_encrypt = if self.adapter.may_encrypt() { CAN_ENCRYPT } else { 0 };
        setup::QueuePairParams {
            number: own.number,
            first_packet: own.first_packet | DISCARDS_PATH_TEST | can_encrypt,
            gid: own.gid.to_vec(),
            lid: u32::from(own.lid),
            mtu: u32::from(own.mtu.code()),
            receives: self.window,
            rail: u32::from(self.rail),
            reads: u32::from(own.reads_served),
        }
    }

    /// Makes the link encrypt its messages. One-sided operations carry their bytes as they are.
    ///
    /// # Errors
    /// One of the ends does not allow encrypted RDMA.
    pub(crate) fn encrypt(
        &mut self,
        theirs: &setup::QueuePairParams,
        keys: &setup::RecordKeys,
    ) -> Result<(), Error> {
        if !self.adapter.may_encrypt() || theirs.first_packet & CAN_ENCRYPT == 0 {
            let why = "the link must be encrypted, which needs encrypted_rdma = true on both nodes";
            return Err(Error::Unavailable { why: why.into() });
        }
        self.ciphers = Some((Encryptor::new(&keys.send), Decryptor::new(&keys.receive)));
        Ok(())
    }

    /// Connects to the peer's queue pair.
    ///
    /// # Errors
    /// The peer's parameters are invalid, or its address cannot be reached.
    pub fn connect(&mut self, theirs: &setup::QueuePairParams) -> Result<(), Error> {
        let (coordinates, rail) = checked(theirs)
            .ok_or_else(|| Error::Unavailable { why: "the peer's queue pair is invalid".to_owned() })?;
        self.receive_share.connected = true;
        self.pair.connect(&coordinates)?;
        if theirs.first_packet & DISCARDS_PATH_TEST != 0 {
            self.path_test_bytes = coordinates.mtu.min(self.pair.coordinates().mtu).bytes();
        }
        (self.allowed, self.their_rail) = (theirs.receives, rail);
        Ok(())
    }

    /// Starts the path test: sends a packet of the path MTU, whose acknowledgement shows that every hop carries it.
    ///
    /// # Errors
    /// Posting failed.
    pub fn try_path(&mut self) -> Result<(), Error> {
        let packet = [self.slots.segment(0, self.path_test_bytes)?];
        let from = DataSource::Regions(if self.path_test_bytes == 0 { &[] } else { &packet });
        let send = Operation::Send { from, immediate: Some(0) };
        self.pair.post(&[WorkRequest::signalled(send)]).map(drop)
    }

    /// True once the path test has succeeded. Otherwise the descriptor becomes readable at the next completion.
    ///
    /// # Errors
    /// The path test failed.
    pub fn is_through(&mut self) -> Result<bool, Error> {
        let mut events = CompletionBuffer::new();
        self.completions.acknowledge()?;
        self.completions.arm()?;
        self.completions.poll(&mut events)?;
        let mut outcome = Ok(());
        for completion in events.drain() {
            outcome = outcome.and(completion.outcome());
            match completion.work() {
                WorkId::Send { sequence } => {
                    self.pair.completed(sequence);
                    self.path_tested = true;
                }
                // Keep early messages for the link: the other end may send as soon as it has received the test packet.
                WorkId::Receive { .. } => self.receive_share.backlog.push(completion),
            }
        }
        outcome.map(|()| self.path_tested).map_err(|failure| self.unreachable(failure))
    }

    /// The error of a failed path test.
    pub(crate) fn unreachable(&self, cause: impl std::fmt::Display) -> Error {
        let mtu = self.pair.coordinates().mtu.bytes();
        let why = format!(
            "the RDMA path is unreachable, or drops packets of the ports' MTU of {mtu} bytes: {cause}"
        );
        Error::Unavailable { why }
    }
}

impl AsFd for PendingConnection {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.completions.as_fd()
    }
}

/// Validates the peer's parameters, and returns them with its rail number.
fn checked(theirs: &setup::QueuePairParams) -> Option<(QueuePairAddress, u8)> {
    let coordinates = QueuePairAddress {
        number: Some(theirs.number).filter(|number| *number < 1 << 24)?,
        first_packet: theirs.first_packet,
        gid: theirs.gid.as_slice().try_into().ok()?,
        lid: u16::try_from(theirs.lid).ok()?,
        mtu: Mtu::from_code(u8::try_from(theirs.mtu).ok()?)?,
        reads_served: u8::try_from(theirs.reads).ok()?,
    };
    let rail = u8::try_from(theirs.rail).ok()?;
    (1..=WINDOW_MAX).contains(&theirs.receives).then_some((coordinates, rail))
}

// The send queue must have room for every kind of request.
const _: () = assert!(DEPTH as usize >= 64 + 16 + OPERATIONS_MAX + CONTROL_MESSAGES_MAX as usize);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RdmaSettings;
    use crate::verbs::receive_share::DRAIN_TIMEOUT;
    use crate::verbs::{Device, discover};
    use proptest::prelude::*;
    use std::time::Instant;

    /// An adapter on the first device of the test machine.
    fn adapter() -> Option<Arc<Adapter>> {
        if std::env::var_os("SSI_VERBS_VM").is_none() {
            println!("skipped: needs the Soft-RoCE virtual machine");
            return None;
        }
        let addresses = Device::open("rxe1a").unwrap().addresses().unwrap();
        let ip = addresses.iter().filter_map(|address| address.ip()).find(|ip| ip.is_ipv4()).unwrap();
        Some(
            discover(&[ip], &RdmaSettings { encrypted: true, ..RdmaSettings::default() })
                .unwrap()
                .remove(0)
                .unwrap(),
        )
    }

    #[test]
    #[ignore = "long"]
    fn one_device_serves_a_thousand_peers() {
        let Some(adapter) = adapter() else { return };
        let lanes = [Lane::Urgent, Lane::Bulk].into_iter().cycle().take(4 * 1_000);
        let links: Vec<PendingConnection> =
            lanes.map(|lane| PendingConnection::new(&adapter, 0, lane).unwrap()).collect();
        assert_eq!([1, 3_999].map(|at| links[at].terms().receives), [64, 8]);
        assert!((100..=115).contains(&adapter.pools.count()), "{} pools", adapter.pools.count());
        drop(links);
        assert_eq!(adapter.pools.count(), 0);
    }

    #[test]
    #[ignore = "long"]
    fn the_routes_of_32_threads_get_full_windows_and_further_ones_do_not_stop_and_wait() {
        let Some(adapter) = adapter() else { return };
        let thread = ServingThread { number: 1, cpus: None };
        let route = |_| PendingConnection::create(&adapter, 0, Lane::Bulk, thread, Duration::ZERO).unwrap();
        let routes = Vec::from_iter((0..170).map(route));
        let sizes = |link: &PendingConnection| {
            (link.window, link.slots.length() / SLOT_BYTES, link.pair.config.signal_every)
        };
        assert_eq!([&routes[159], &routes[169]].map(sizes), [(64, 32, 16), (8, 8, 4)]);
    }

    #[test]
    #[ignore = "long"]
    fn an_abandoned_connection_returns_its_device_buffers() {
        let Some(adapter) = adapter() else { return };
        let [mut near, mut far] =
            [(); 2].map(|()| PendingConnection::new(&adapter, 0, Lane::Urgent).unwrap());
        near.connect(&far.terms()).unwrap();
        far.connect(&near.terms()).unwrap();
        near.try_path().unwrap();
        let begin = Instant::now();
        let wait = || {
            assert!(begin.elapsed() < 30 * DRAIN_TIMEOUT);
            std::thread::yield_now();
        };
        while !near.is_through().unwrap() {
            wait();
        }
        drop(far);
        while near.receive_share.queue().idle_slots() != 1 {
            wait();
            adapter.news().unwrap();
        }
    }

    #[test]
    fn an_encrypted_verbs_connection_serves_reads_of_exposed_memory_only() {
        let Some(adapter) = adapter() else { return };
        let is_served = |access: RemoteAccess| {
            let exposed = MemoryRegion::allocate(adapter.domain(), 8, access).unwrap();
            let [mut near, mut far] =
                [(); 2].map(|()| PendingConnection::new(&adapter, 0, Lane::Urgent).unwrap());
            far.encrypt(&near.terms(), &setup::RecordKeys { send: [1; 32], receive: [2; 32] }).unwrap();
            near.connect(&far.terms()).unwrap();
            far.connect(&near.terms()).unwrap();
            let into = [near.slots.segment(0, 8).unwrap()];
            let read = Operation::Read { into: &into, from: exposed.place() };
            near.pair.post(&[WorkRequest::signalled(read)]).unwrap();
            loop {
                match near.is_through() {
                    Ok(false) => std::thread::yield_now(),
                    outcome => return outcome.is_ok(),
                }
            }
        };
        assert_eq!([RemoteAccess::READ_WRITE, RemoteAccess::LOCAL].map(is_served), [true, false]);
    }

    proptest! {
        #[test]
        fn what_another_end_says_is_taken_only_if_it_can_be_true(
            number: u32, mtu in 0u32..8, gid in 14usize..18, receives in 0u32..5000, rail in 0u32..300,
        ) {
            let theirs = setup::QueuePairParams {
                number, mtu, receives, rail, gid: vec![0; gid], first_packet: 0, lid: 0, reads: 16,
            };
            let possible = number < 1 << 24 && (1..=5).contains(&mtu) && gid == 16
                && (1..=WINDOW_MAX).contains(&receives) && rail < 256;
            prop_assert_eq!(checked(&theirs).is_some(), possible);
        }
    }
}
