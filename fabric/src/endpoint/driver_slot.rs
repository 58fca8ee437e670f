//! `block_on`: threads that drive an endpoint themselves while they wait (leader/followers).
//!
//! One thread holds the driver slot and drives for all; the others park until their future is woken or the slot is free. An
//! eventfd wakes the driver. Invariant: while any thread waits, one of them holds the slot or is about to take it.

use super::WaitMode;
use super::shared::EndpointState;
use crate::engine::DeferredWork;
use crate::reactor::Reactor;
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};
use std::cell::Cell;
use std::future::Future;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{
    AtomicBool, AtomicU64, AtomicUsize,
    Ordering::{Relaxed, SeqCst},
};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::Duration;

/// How long a thread spins before it sleeps: a few round trips of a fast network.
const SPIN_TIME: Duration = Duration::from_micros(50);
/// After this many fruitless spins in a row, a thread sleeps without spinning.
const FAILED_SPINS_MAX: u32 = 4;
/// Polls of only the recently active links between two full event loop iterations.
const FAST_POLLS: u32 = 256;

pub type BackgroundFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Wakes the driving thread.
struct DriverWaker {
    descriptor: OwnedFd,
    /// A wake-up has occurred since the driver last checked.
    woken: AtomicBool,
    /// The driver sleeps, or is about to.
    asleep: AtomicBool,
}

impl DriverWaker {
    fn signal(&self) {
        self.woken.store(true, SeqCst);
        if self.asleep.load(SeqCst) {
            // The write fails only if the eventfd is already signalled.
            let _ = rustix::io::write(&self.descriptor, &1u64.to_ne_bytes());
        }
    }

    fn reset(&self) {
        let mut count = [0; 8];
        // The read fails only if the eventfd was not signalled.
        let _ = rustix::io::read(&self.descriptor, &mut count);
    }
}

impl Wake for DriverWaker {
    fn wake(self: Arc<Self>) {
        self.signal();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.signal();
    }
}

/// Wakes a parked thread that does not hold the driver slot.
struct ThreadWaker(Thread);

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// The exclusive right to drive the engine, and the background futures that its holder polls.
pub struct DriverSlot {
    taken: Mutex<DeferredWork>,
    owner: AtomicU64,
    waker: Arc<DriverWaker>,
    /// The engine's epoll descriptor, so that the driving thread can sleep on it without holding the engine's lock.
    reactor: OwnedFd,
    waiters: Mutex<Vec<Thread>>,
    /// Number of background futures, running or newly spawned.
    future_count: AtomicUsize,
    spawned: Mutex<Vec<BackgroundFuture>>,
    running: Mutex<FuturesUnordered<BackgroundFuture>>,
}

thread_local! {
    static THREAD: Cell<u64> = const { Cell::new(0) };
}

/// A process-unique number of this thread, from 1.
fn thread() -> u64 {
    static LAST: AtomicU64 = AtomicU64::new(0);
    THREAD.with(|number| {
        if number.get() == 0 {
            number.set(LAST.fetch_add(1, SeqCst) + 1);
        }
        number.get()
    })
}

impl DriverSlot {
    /// A free driver slot for this reactor.
    pub fn new(reactor: &Reactor) -> io::Result<DriverSlot> {
        let bell = DriverWaker {
            descriptor: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
            woken: AtomicBool::new(false),
            asleep: AtomicBool::new(false),
        };
        Ok(DriverSlot {
            taken: Mutex::default(),
            owner: AtomicU64::new(0),
            waker: Arc::new(bell),
            reactor: reactor.as_fd().try_clone_to_owned()?,
            waiters: Mutex::default(),
            future_count: AtomicUsize::new(0),
            spawned: Mutex::default(),
            running: Mutex::default(),
        })
    }

    /// Records that the driving task now runs on this thread.
    pub fn claim(&self) {
        self.owner.store(thread(), SeqCst);
    }

    /// True if this thread holds the slot.
    pub fn is_ours(&self) -> bool {
        self.owner.load(SeqCst) == thread()
    }

    /// Wakes the driver.
    pub fn wake(&self) {
        self.waker.signal();
    }

    /// True if a wake-up is pending.
    pub fn is_woken(&self) -> bool {
        self.waker.woken.load(SeqCst)
    }

    /// Consumes a pending wake-up; false if there is none.
    pub fn take_wakeup(&self) -> bool {
        self.waker.woken.swap(false, SeqCst)
    }

    /// Polls the background futures with the driver's waker.
    pub fn poll_background(&self) {
        self.poll_futures(&mut Context::from_waker(&Waker::from(self.waker.clone())));
    }

    /// Adds a background future for the driver to poll.
    pub fn spawn(&self, work: BackgroundFuture) {
        self.future_count.fetch_add(1, SeqCst);
        self.spawned.lock().push(work);
        self.waker.signal();
    }

    /// Drops all background futures.
    pub fn clear(&self) {
        let arriving = std::mem::take(&mut *self.spawned.lock());
        // `try_lock` fails if this thread is polling the futures right now; they are then dropped with the endpoint.
        let running = self.running.try_lock().map(|mut running| std::mem::take(&mut *running));
        drop((arriving, running));
    }

    /// Polls the background futures.
    fn poll_futures(&self, context: &mut Context<'_>) {
        if self.future_count.load(SeqCst) == 0 {
            return;
        }
        let mut running = self.running.lock();
        running.extend(self.spawned.lock().drain(..));
        while !running.is_empty() && matches!(running.poll_next_unpin(context), Poll::Ready(Some(()))) {
            self.future_count.fetch_sub(1, SeqCst);
        }
    }

    /// Sleeps until the reactor is ready, the driver is woken, or the timeout expires.
    fn sleep(&self, longest: Option<Duration>) {
        let longest = longest.map(|length| rustix::time::Timespec {
            tv_sec: length.as_secs().min(1 << 30) as i64,
            tv_nsec: i64::from(length.subsec_nanos()),
        });
        let mut descriptors =
            [PollFd::new(&self.reactor, PollFlags::IN), PollFd::new(&self.waker.descriptor, PollFlags::IN)];
        // EINTR counts as a wake-up.
        let _ = poll(&mut descriptors, longest.as_ref());
    }

    /// Registers this thread to be unparked when the slot becomes free.
    fn add_waiter(&self) {
        let (mut waiters, this) = (self.waiters.lock(), std::thread::current());
        if !waiters.iter().any(|thread| thread.id() == this.id()) {
            waiters.push(this);
        }
    }

    /// Removes this thread from the waiters.
    fn remove_waiter(&self) {
        let this = std::thread::current().id();
        self.waiters.lock().retain(|thread| thread.id() != this);
    }

    /// Frees the slot and unparks the waiters.
    fn release(&self) {
        self.owner.store(0, SeqCst);
        for thread in self.waiters.lock().drain(..) {
            thread.unpark();
        }
    }
}

/// Releases the driver slot, also on panic.
struct SlotGuard<'a>(&'a DriverSlot);

impl Drop for SlotGuard<'_> {
    fn drop(&mut self) {
        self.0.release();
    }
}

/// Runs a future on this thread, either driving the endpoint or parked while another thread does.
pub fn block_on<F: Future>(shared: &Arc<EndpointState>, wait: WaitMode, future: F) -> F::Output {
    let mut future = pin!(future);
    let driver_slot = &shared.driver_slot;
    let sleeper = Waker::from(Arc::new(ThreadWaker(std::thread::current())));
    loop {
        if let Some(mut deferred) = driver_slot.taken.try_lock() {
            driver_slot.owner.store(thread(), SeqCst);
            let _leaving = SlotGuard(driver_slot);
            return drive(shared, wait, future, &mut deferred);
        }
        driver_slot.add_waiter();
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&sleeper)) {
            driver_slot.remove_waiter();
            return output;
        }
        // The slot may have been freed between `try_lock` and registering, in which case no one would unpark this thread.
        if driver_slot.owner.load(SeqCst) != 0 {
            std::thread::park();
        }
    }
}

/// Drives a shard on this thread. It never spins, because bulk data does not gain from it.
pub fn drive_until_closed(shared: &Arc<EndpointState>) {
    let (bell, mut deferred) = (&shared.driver_slot.waker, DeferredWork::default());
    loop {
        bell.woken.swap(false, SeqCst);
        if shared.is_closed() {
            return;
        }
        if shared.turn(&mut deferred, false) {
            continue;
        }
        bell.asleep.store(true, SeqCst);
        let rest = shared.prepare_sleep();
        if rest != Some(Duration::ZERO) && !bell.woken.load(SeqCst) {
            shared.driver_slot.sleep(rest);
        }
        bell.asleep.store(false, SeqCst);
        bell.reset();
    }
}

/// Adaptive spinning: tracks whether spinning before sleep has been paying off.
struct SpinPolicy {
    failed_spins: u32,
}

impl SpinPolicy {
    fn spin(&mut self, shared: &Arc<EndpointState>, deferred: &mut DeferredWork, bell: &DriverWaker) -> bool {
        if self.failed_spins >= FAILED_SPINS_MAX {
            return false;
        }
        let begun = super::shared::now();
        loop {
            if shared.turn(deferred, true) || bell.woken.load(SeqCst) {
                self.failed_spins = 0;
                return true;
            }
            if super::shared::now().since(begun) > SPIN_TIME {
                self.failed_spins += 1;
                return false;
            }
            // Yield, because the peer process may be waiting for this CPU core.
            rustix::thread::sched_yield();
        }
    }

    /// Re-enables spinning after a sleep so short that a spin would have avoided it.
    fn slept(&mut self, length: Duration) {
        if length < SPIN_TIME {
            self.failed_spins = 0;
        }
    }
}

fn drive<F: Future>(
    shared: &Arc<EndpointState>,
    wait: WaitMode,
    mut future: Pin<&mut F>,
    deferred: &mut DeferredWork,
) -> F::Output {
    let (driver_slot, bell) = (&shared.driver_slot, shared.driver_slot.waker.clone());
    let waker = Waker::from(bell.clone());
    let mut context = Context::from_waker(&waker);
    let (mut timeout, mut fast_polls) = (SpinPolicy { failed_spins: 0 }, 0);
    bell.woken.store(true, SeqCst);
    loop {
        if bell.woken.load(Relaxed) && bell.woken.swap(false, SeqCst) {
            driver_slot.poll_futures(&mut context);
            if let Poll::Ready(output) = future.as_mut().poll(&mut context) {
                shared.turn(deferred, true);
                return output;
            }
        }
        // A periodic full event loop iteration, which checks all links, keeps continuously busy links from starving the others.
        fast_polls = (fast_polls + 1) % FAST_POLLS;
        let busy = shared.turn(deferred, fast_polls != 0);
        if wait == WaitMode::Poll {
            continue;
        }
        if busy || bell.woken.load(SeqCst) || timeout.spin(shared, deferred, &bell) {
            continue;
        }
        bell.asleep.store(true, SeqCst);
        let rest = shared.prepare_sleep();
        if rest != Some(Duration::ZERO) && !bell.woken.load(SeqCst) {
            let begun = super::shared::now();
            driver_slot.sleep(rest);
            timeout.slept(super::shared::now().since(begun));
        }
        bell.asleep.store(false, SeqCst);
        bell.reset();
        while shared.turn(deferred, false) && !bell.woken.load(SeqCst) {}
    }
}

#[cfg(test)]
mod tests {
    use super::super::Endpoint;
    use super::*;
    use crate::{ClusterKey, Config, Message, Peer, Priority, Reply, Role, Service, ServiceId};
    use base::NodeId;

    const ECHO: ServiceId = ServiceId(100);
    /// The number of peers in the test: more than `PollSet::MAX`, the number of links that a spinning thread polls.
    const PEERS: u32 = 20;

    struct EchoService;

    impl Service for EchoService {
        fn handle(self: Arc<Self>, _: Peer, request: Message) -> Reply {
            Reply::Now(request)
        }
    }

    fn endpoint(node: u32) -> Endpoint {
        let local = Peer { node: NodeId(node), role: Role::Control };
        let listen = "127.0.0.1:0".parse().unwrap();
        let config = Config::new(local, listen, ClusterKey::from_bytes([7; 32]), "waiting");
        let endpoint = Endpoint::driven(config).unwrap();
        endpoint.serve(ECHO, Arc::new(EchoService));
        endpoint
    }

    /// Counts the client's event loop iterations until its call completes; `None` if that takes more than `most`.
    fn turns(asking: &Endpoint, asked: &Endpoint, fast_polls: bool, most: usize) -> Option<usize> {
        let message = Message { head: b"are you there".as_slice().into(), ..Message::default() };
        let calling = asking.call(asked.local(), ECHO, Priority::Lock, message, Duration::from_secs(60));
        let (mut calling, mut deferred) = (pin!(calling), DeferredWork::default());
        (0..most).find(|_| {
            let outcome = calling.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            asked.inner.shared.turn(&mut deferred, false);
            asking.inner.shared.turn(&mut deferred, fast_polls);
            matches!(outcome, Poll::Ready(Ok(_)))
        })
    }

    /// A client that calls more peers in rotation than the poll set holds must still poll the link on which the reply is due.
    #[test]
    fn an_answer_is_looked_for_where_it_was_asked_for() {
        let asking = endpoint(1);
        let peers: Vec<Endpoint> = (2..2 + PEERS).map(endpoint).collect();
        for peer in &peers {
            asking.set_address(peer.local(), peer.address());
            assert!(turns(&asking, peer, false, 1 << 20).is_some(), "the link comes up");
        }
        for peer in peers.iter().chain(&peers) {
            assert!(turns(&asking, peer, true, FAST_POLLS as usize / 2).is_some());
        }
    }
}
