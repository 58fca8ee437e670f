//! A bounded supply of registered buffers. Its memory comes in slabs of huge pages, each of which serves as one buffer
//! for the largest write or as several small ones. So no memory is mapped or registered when the sizes change.

use super::access::{RegisteredPlace, RegisteredRegion};
use crate::model::BLOCK;
use crate::rpc::{TRANSFER_BYTES_MAX, WRITE_BYTES_MAX};
use fabric::region::{Contents, Memory};
use fabric::{Endpoint, Rights};
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

/// Where a buffer starts in its region. AMD processors copy ten times slower to a page offset just above the source's,
/// and malloc(3) puts a program's large buffers at 16.
const BUFFER_OFFSET: usize = 2_048;
/// The region of a small buffer. It has room for the largest read, rounded out to whole blocks.
const PART_BYTES: usize = TRANSFER_BYTES_MAX + 2 * BLOCK as usize;
const PARTS: usize = WRITE_BYTES_MAX / TRANSFER_BYTES_MAX;
/// Requests that wait for a store may hold all buffers. After so long without a free one, others go on without.
const STALL: Duration = Duration::from_secs(1);

/// The regions of a slab's parts, and then that of the whole slab. They are made at its first use.
type SlabRegions = Arc<OnceLock<Option<Vec<Arc<RegisteredRegion>>>>>;

#[derive(Default)]
struct Slab {
    regions: SlabRegions,
    /// A bit for each part that is in use.
    used: u8,
}

#[derive(Clone, Copy, PartialEq)]
enum Size {
    Part,
    Whole,
}

impl Size {
    fn of(length: usize) -> Size {
        if BUFFER_OFFSET + length <= PART_BYTES { Size::Part } else { Size::Whole }
    }

    /// The regions of this size, each as its index and its bits of [`Slab::used`].
    fn regions(self) -> impl Iterator<Item = (usize, u8)> {
        let indices = if self == Size::Part { 0..PARTS } else { PARTS..PARTS + 1 };
        indices.map(|index| (index, if index < PARTS { 1 << index } else { u8::MAX }))
    }
}

struct PoolState {
    slabs: Vec<Slab>,
    /// When a waiter last got its buffer.
    progress: Instant,
    /// The uses for which all slabs have been registered.
    registered: Vec<(Size, Option<Rights>)>,
}

pub struct Pool {
    endpoint: Option<Endpoint>,
    contents: Contents,
    state: Mutex<PoolState>,
    /// Waiters take turns, so that small buffers do not starve a large one.
    turn: tokio::sync::Mutex<()>,
    returned: Notify,
}

/// The use of one buffer, which still holds the bytes of its last use.
pub struct PooledBuffer {
    pub(super) place: RegisteredPlace,
    claim: Claim,
}

struct Claim {
    pool: Arc<Pool>,
    slab: usize,
    bits: u8,
    /// False while the fabric may still write into the buffer.
    is_reusable: bool,
}

/// A claim, and which of its slab's regions it is for.
type Reservation = (Claim, SlabRegions, usize);

impl Pool {
    /// A pool of about so many MiB, and of at least one slab. Without a fabric it has no buffers.
    pub fn new(endpoint: Option<&Endpoint>, contents: Contents, mib: usize) -> Arc<Pool> {
        let slabs = Vec::from_iter((0..((mib + PARTS / 2) / PARTS).max(1)).map(|_| Slab::default()));
        Arc::new(Pool {
            endpoint: endpoint.cloned(),
            contents,
            state: Mutex::new(PoolState { slabs, progress: Instant::now(), registered: Vec::new() }),
            turn: Default::default(),
            returned: Notify::new(),
        })
    }

    /// Waits for a buffer of at least `length` bytes. `None` if there is no memory for it.
    pub async fn take(self: &Arc<Self>, length: usize) -> Option<PooledBuffer> {
        self.can_hold(length).then_some(())?;
        let turn = self.turn.lock().await;
        let reservation = loop {
            let returned = self.returned.notified();
            match self.reserve(Size::of(length), |slabs| slabs) {
                Some(reservation) => break reservation,
                None => returned.await,
            }
        };
        self.state.lock().progress = Instant::now();
        drop(turn);
        self.buffer(reservation)
    }

    /// As [`Pool::take`], for a caller that can do without, and must not wait for requests that may wait for it.
    pub async fn take_unless_stalled(self: &Arc<Self>, length: usize) -> Option<PooledBuffer> {
        self.can_hold(length).then_some(())?;
        let stalled = async {
            let due = || self.state.lock().progress + STALL;
            while due() > Instant::now() {
                sleep_until(due()).await;
            }
        };
        tokio::select! {
            biased;
            buffer = self.take(length) => buffer,
            () = stalled => self.buffer(self.reserve(Size::of(length), |slabs| slabs)?),
        }
    }

    /// A buffer that is free now, and may be kept for any time. A third of the slabs are left to those who wait.
    pub fn borrow(self: &Arc<Self>, length: usize) -> Option<PooledBuffer> {
        self.can_hold(length).then_some(())?;
        self.buffer(self.reserve(Size::of(length), |slabs| slabs * 2 / 3)?)
    }

    /// A buffer that is free now, for a caller that limits what it keeps.
    pub fn take_if_free(self: &Arc<Self>, length: usize) -> Option<PooledBuffer> {
        self.can_hold(length).then_some(())?;
        self.buffer(self.reserve(Size::of(length), |slabs| slabs)?)
    }

    fn can_hold(&self, length: usize) -> bool {
        self.endpoint.is_some() && BUFFER_OFFSET + length <= PARTS * PART_BYTES
    }

    /// Fills the slabs that are partly in use first, and then the first ones, so that the others need no memory.
    fn reserve(self: &Arc<Self>, size: Size, usable: fn(usize) -> usize) -> Option<Reservation> {
        let slabs = &mut self.state.lock().slabs;
        let free = |slab: usize| Some((slab, size.regions().find(|(_, bits)| slabs[slab].used & bits == 0)?));
        let (slab, (region, bits)) =
            (0..usable(slabs.len())).filter_map(free).min_by_key(|(slab, _)| slabs[*slab].used == 0)?;
        slabs[slab].used |= bits;
        Some((
            Claim { pool: self.clone(), slab, bits, is_reusable: false },
            slabs[slab].regions.clone(),
            region,
        ))
    }

    fn buffer(&self, (mut claim, regions, index): Reservation) -> Option<PooledBuffer> {
        let memory = self.mapped(&regions)?[index].clone();
        claim.is_reusable = true;
        Some(PooledBuffer { place: RegisteredPlace { memory, offset: BUFFER_OFFSET }, claim })
    }

    fn mapped<'a>(&self, regions: &'a SlabRegions) -> Option<&'a [Arc<RegisteredRegion>]> {
        let map = || {
            let whole = Memory::for_pool(PARTS * PART_BYTES, self.contents).ok()?;
            let parts = (0..PARTS).map(|index| whole.part(index * PART_BYTES, PART_BYTES));
            let register =
                |memory: Option<_>| RegisteredRegion::new(self.endpoint.as_ref()?, memory?).map(Arc::new);
            parts.chain([Some(whole.clone())]).map(register).collect()
        };
        regions.get_or_init(map).as_deref()
    }

    fn register_all(&self, size: Size, remote: Option<Rights>) -> Option<()> {
        let slabs = Vec::from_iter(self.state.lock().slabs.iter().map(|slab| slab.regions.clone()));
        for slab in &slabs {
            let regions = self.mapped(slab)?;
            size.regions().all(|(index, _)| regions[index].region().register_ahead(remote)).then_some(())?;
        }
        Some(())
    }
}

impl PooledBuffer {
    pub(super) fn capacity(&self) -> usize {
        self.place.memory.region().length() - BUFFER_OFFSET
    }

    /// Registers the buffer with the RDMA devices, if there are any: for peers with these rights, or else for own
    /// transfers. The first call has the whole pool follow, or each new peak of requests would wait for registrations.
    pub(super) fn register(&self, remote: Option<Rights>) {
        if !self.place.memory.region().register_ahead(remote) {
            return;
        }
        let (pool, size) = (self.claim.pool.clone(), Size::of(self.capacity()));
        let registered = &mut self.claim.pool.state.lock().registered;
        if !registered.contains(&(size, remote)) {
            registered.push((size, remote));
            drop(tokio::task::spawn_blocking(move || pool.register_all(size, remote)));
        }
    }

    /// Runs a transfer into the buffer. Unless that succeeds, the slab's memory is not handed out again.
    pub(super) async fn filled_by(&mut self, transfer: impl Future<Output = Option<()>>) -> Option<()> {
        self.claim.is_reusable = false;
        transfer.await.inspect(|()| self.claim.is_reusable = true)
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let slab = &mut self.pool.state.lock().slabs[self.slab];
        slab.used &= !self.bits;
        if !self.is_reusable {
            slab.regions = SlabRegions::default();
        }
        self.pool.returned.notify_waiters();
    }
}

/// The buffers of one kind of request. A request that needs both takes the plain one first.
#[derive(Clone)]
pub struct Pools {
    pub plain: Arc<Pool>,
    pub sealed: Arc<Pool>,
}

impl Pools {
    pub fn new(endpoint: Option<&Endpoint>, plain_mib: usize) -> Pools {
        Pools {
            plain: Pool::new(endpoint, Contents::Plaintext, plain_mib),
            sealed: Pool::new(endpoint, Contents::Ciphertext, plain_mib / 2),
        }
    }
}
