//! Queue pairs: one reliable connection (RC) to one queue pair of a peer.
//!
//! Owns the queue pair and tracks its send queue. Invariant: requests are numbered in posting order, from 0; at most `depth` are
//! outstanding; a completion of number n, successful or not, completes all up to n. Receives come through a shared receive queue.
#![allow(unsafe_code)]

use super::completion::CompletionQueue;
use super::connection::QueuePairAddress;
use super::ffi::{self, Qp, QpCap, QpInitAttr, SendWr, Sge};
use super::memory::ProtectionDomain;
use super::port::PortAddress;
use super::request::WorkRequest;
use super::srq::SharedReceiveQueue;
use super::{Device, Error};
use std::io;
use std::mem::MaybeUninit;
use std::ptr::NonNull;
use std::sync::Arc;

/// The most work requests in one linked list (chain) passed to `ibv_post_send`.
const CHAIN_MAX: usize = 16;
/// The most scatter/gather entries in one `ibv_post_send` call, and so in any one work request.
const CHAIN_SEGMENTS_MAX: usize = 64;
/// Packet sequence numbers have 24 bits.
pub(super) const PACKET_MASK: u32 = 0x00ff_ffff;

/// The parameters of a queue pair.
#[derive(Clone, Copy, Debug)]
pub struct QueuePairConfig {
    /// The depth of the send queue.
    pub depth: u32,
    /// Segments of one request, at most 64.
    pub segments: u32,
    /// Bytes that a request can carry inline; the device may refuse more than it has (see `probe`).
    pub inline: u32,
    /// At least one of this many consecutive requests is signalled, so that the send queue drains. At most half of `depth`.
    pub signal_every: u32,
    /// Outstanding reads and atomics in each direction; reduced to what both devices support.
    pub reads: u8,
    /// The retransmission timeout is 4.096 µs times 2 to this power (at most 31).
    pub timeout_power: u8,
    /// Retransmissions before the connection fails, at most 7.
    pub retries: u8,
    /// Retries when the peer has no receive buffer (RNR); 7 is unlimited.
    pub not_ready_retries: u8,
    /// The initial packet sequence number (24 bits). A random one distinguishes this connection's packets from an older one's.
    pub first_packet: u32,
    /// Index of the queue pair's partition key in the port's pkey table.
    pub pkey_index: u16,
    /// The InfiniBand service level of outgoing packets.
    pub service_level: u8,
    /// The traffic class of outgoing packets.
    pub traffic_class: u8,
}

impl Default for QueuePairConfig {
    fn default() -> Self {
        Self {
            depth: 128,
            segments: 4,
            inline: 128,
            signal_every: 16,
            reads: 16,
            timeout_power: 14,
            retries: 7,
            not_ready_retries: 7,
            first_packet: 0,
            pkey_index: 0,
            service_level: 0,
            traffic_class: 0,
        }
    }
}

/// A queue pair.
pub struct QueuePair {
    pub(super) raw: Arc<RawQueuePair>,
    pub(super) config: QueuePairConfig,
    pub(super) own: PortAddress,
    pub(super) coordinates: QueuePairAddress,
    inline_max: usize,
    /// Requests ever posted.
    posted: u64,
    /// Requests known to be done.
    done: u64,
    /// Unsignalled requests since the last signalled one.
    unsignalled: u32,
}

/// The device's queue pair, which is destroyed with its last owner.
pub(super) struct RawQueuePair {
    pointer: NonNull<Qp>,
    domain: Arc<ProtectionDomain>,
    _completions: Arc<CompletionQueue>,
    _receives: Arc<SharedReceiveQueue>,
}

// SAFETY: see `Device`: libibverbs and a context's operations may be called from any thread.
unsafe impl Send for RawQueuePair {}
// SAFETY: as above; it has no state of its own that changes.
unsafe impl Sync for RawQueuePair {}

impl RawQueuePair {
    pub(super) fn as_ptr(&self) -> *mut Qp {
        self.pointer.as_ptr()
    }

    pub(super) fn device(&self) -> &Arc<Device> {
        self.domain.device()
    }
}

impl QueuePair {
    /// Creates a queue pair at one of the device's addresses. Its send and receive completions go to `completions`.
    ///
    /// # Errors
    /// `TooMuch` if a device limit is exceeded, `Device` if there are too many queue pairs or the port is down.
    pub fn create(
        domain: &Arc<ProtectionDomain>,
        completions: &Arc<CompletionQueue>,
        receives: &Arc<SharedReceiveQueue>,
        own: PortAddress,
        config: QueuePairConfig,
    ) -> Result<Self, Error> {
        let device = domain.device();
        let config = checked(config, device)?;
        let port = device.port(own.port)?;
        let mut attr = init_attr(completions, receives, &config);
        // SAFETY: the protection domain and the queues are live, and `attr` has the layout of verbs.h.
        let raw = NonNull::new(unsafe { (device.library().create_qp)(domain.raw(), &mut attr) })
            .ok_or_else(|| device.failed("make a queue pair"))?;
        // SAFETY: libibverbs initialised the `ibv_qp` and does not change its number.
        let number = unsafe { (*raw.as_ptr()).qp_num };
        let pair = Self {
            raw: Arc::new(RawQueuePair {
                pointer: raw,
                domain: Arc::clone(domain),
                _completions: Arc::clone(completions),
                _receives: Arc::clone(receives),
            }),
            config,
            own,
            coordinates: QueuePairAddress::of(number, &own, &port, &config, device),
            inline_max: attr.cap.max_inline_data.min(config.inline) as usize,
            posted: 0,
            done: 0,
            unsignalled: 0,
        };
        pair.initialise()?;
        Ok(pair)
    }

    /// The queue pair number, as in `Completion::queue_pair`.
    pub fn number(&self) -> u32 {
        self.coordinates.number
    }

    /// The parameters that the peer needs to connect to this queue pair.
    pub fn coordinates(&self) -> QueuePairAddress {
        self.coordinates
    }

    /// Bytes that a request can carry inline.
    pub fn inline_max(&self) -> usize {
        self.inline_max
    }

    /// Requests that can be posted now.
    pub fn room(&self) -> u32 {
        let under_way = u32::try_from(self.posted - self.done).unwrap_or(u32::MAX);
        self.config.depth.saturating_sub(under_way)
    }

    /// The next request's sequence number.
    pub fn next_sequence(&self) -> u64 {
        self.posted
    }

    /// Records a send completion, which also completes all earlier requests.
    pub fn completed(&mut self, sequence: u64) {
        if sequence < self.posted {
            self.done = self.done.max(sequence + 1);
        }
    }

    /// Posts requests, all or none, in chains of 16. Returns the first one's sequence number; the others follow consecutively.
    ///
    /// # Errors
    /// `Full` or `TooMuch`: none was posted. `Post`: the device took only some, and the queue pair is unusable.
    pub fn post(&mut self, requests: &[WorkRequest<'_>]) -> Result<u64, Error> {
        if requests.len() > self.room() as usize {
            return Err(Error::Full { capacity: self.config.depth });
        }
        for request in requests {
            request.check(self.config.segments as usize, self.inline_max)?;
        }
        let first = self.posted;
        let mut rest = requests;
        while !rest.is_empty() {
            let (chain, later) = rest.split_at(chain_length(rest));
            self.post_chain(chain).map_err(|source| Error::Post {
                device: self.device().name().to_owned(),
                taken: (self.posted - first) as usize,
                source,
            })?;
            rest = later;
        }
        Ok(first)
    }

    fn post_chain(&mut self, chain: &[WorkRequest<'_>]) -> io::Result<()> {
        let Some(post) = self.device().ops().post_send else { return Err(io::ErrorKind::Unsupported.into()) };
        let mut segments = [Sge { addr: 0, length: 0, lkey: 0 }; CHAIN_SEGMENTS_MAX];
        let mut requests = [const { MaybeUninit::<SendWr>::uninit() }; CHAIN_MAX];
        let (first, first_segment) = (requests.as_mut_ptr().cast::<SendWr>(), segments.as_mut_ptr());
        let (mut used, quiet_before) = (0, self.unsignalled);
        for (place, request) in chain.iter().enumerate() {
            // SAFETY: `chain_length` ensures that the requests and segments fit into the arrays, which are reached through these
            // pointers only from here on.
            unsafe {
                let list = first_segment.add(used);
                let room = std::slice::from_raw_parts_mut(list, request.segments());
                used += request.write_segments(room);
                let signal = self.signals(request);
                first.add(place).write(request.work_request(self.posted + place as u64, list, signal));
                if place > 0 {
                    (*first.add(place - 1)).next = first.add(place);
                }
            }
        }
        let mut refused = std::ptr::null_mut();
        // SAFETY: a live queue pair and a terminated chain. Everything that the CPU reads is borrowed by `chain`, and everything
        // that the device reads later is protected by its registration.
        let status = unsafe { post(self.raw.as_ptr(), first, &mut refused) };
        if status == 0 {
            self.posted += chain.len() as u64;
            return Ok(());
        }
        let taken = (0..chain.len()).find(|place| refused == first.wrapping_add(*place)).unwrap_or(0);
        self.posted += taken as u64;
        self.unsignalled = quiet_before;
        Err(io::Error::from_raw_os_error(status.abs()))
    }

    /// Whether to signal this request: because it asks for that, or because `signal_every` is reached.
    fn signals(&mut self, request: &WorkRequest<'_>) -> bool {
        self.unsignalled += 1;
        let signal = request.signalled || self.unsignalled >= self.config.signal_every;
        if signal {
            self.unsignalled = 0;
        }
        signal
    }

    pub(super) fn device(&self) -> &Arc<Device> {
        self.raw.device()
    }
}

impl Drop for RawQueuePair {
    fn drop(&mut self) {
        // SAFETY: destroyed once; the queues it uses are still there.
        let status = unsafe { (self.device().library().destroy_qp)(self.as_ptr()) };
        if let Err(error) = self.device().destroyed(status, "destroy a queue pair") {
            tracing::warn!("{error}");
        }
    }
}

/// How many of the requests fit into one chain; at least one does.
fn chain_length(requests: &[WorkRequest<'_>]) -> usize {
    let mut segments = 0;
    let fits = requests.iter().take(CHAIN_MAX).take_while(|request| {
        segments += request.segments();
        segments <= CHAIN_SEGMENTS_MAX
    });
    fits.count()
}

fn checked(mut config: QueuePairConfig, device: &Device) -> Result<QueuePairConfig, Error> {
    let limits = device.limits();
    let segments = (limits.segments as usize).min(CHAIN_SEGMENTS_MAX);
    let checks = [
        ("requests of a send queue", config.depth as usize, limits.queue_depth as usize),
        ("segments of a request", config.segments as usize, segments),
        ("acknowledgement timeout exponent", usize::from(config.timeout_power), 31),
        ("retries", usize::from(config.retries), 7),
        ("retries of a receiver that is not ready", usize::from(config.not_ready_retries), 7),
    ];
    for (what, value, limit) in checks {
        if value > limit {
            return Err(Error::TooMuch { what, value, limit });
        }
    }
    config.depth = config.depth.max(2);
    config.signal_every = config.signal_every.clamp(1, config.depth / 2);
    config.first_packet &= PACKET_MASK;
    Ok(config)
}

fn init_attr(
    completions: &CompletionQueue,
    receives: &SharedReceiveQueue,
    config: &QueuePairConfig,
) -> QpInitAttr {
    QpInitAttr {
        qp_context: std::ptr::null_mut(),
        send_cq: completions.raw(),
        recv_cq: completions.raw(),
        srq: receives.raw(),
        cap: QpCap {
            max_send_wr: config.depth,
            max_recv_wr: 0,
            max_send_sge: config.segments,
            max_recv_sge: 0,
            max_inline_data: config.inline,
        },
        qp_type: ffi::QPT_RC,
        sq_sig_all: 0,
    }
}
