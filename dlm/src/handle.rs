//! The in-process API: the daemon feeds it membership changes, and its threads and tasks take locks through it.

mod alone;
mod holds;
mod lock;
mod locking;
mod parking;
mod right;
mod threads;

pub use lock::Lock;
pub use locking::Locking;

use crate::error::Error;
use crate::event::{Effect, Event, Gone, Lockspace, Owner};
use crate::flags::Flags;
use crate::message::Key;
use crate::mode::Mode;
use crate::name::Name;
use crate::node::{Config, Member};
use crate::server::{Book, Left, Listing, Order, Programs, Survey};
use crate::shell::{self, Shared};
use base::{Epoch, NodeId, Time};
use fabric::Endpoint;
use membership::Clock;
use std::sync::Arc;
use std::task::Waker;
use threads::Threads;
use tokio::sync::mpsc::UnboundedSender;

/// A handle to one node's lock manager. Clones share the same manager.
#[derive(Clone)]
pub struct Handle {
    shared: Arc<Shared>,
    threads: Arc<Threads>,
}

impl Handle {
    pub(crate) fn new(shared: Arc<Shared>, seed: u64) -> Handle {
        let threads = Arc::new(Threads::new(seed));
        let owner = shared.turn(|state, _| state.owners().join(threads.clone()));
        threads.be(owner);
        Handle { shared, threads }
    }

    /// Requests a lock on `name` for this process. Awaiting or waiting on the result gives a [`Lock`], held until dropped.
    ///
    /// In a guarded lockspace ([`Lockspace::guarding`]) the lock protects shared storage, even from a node that was declared dead
    /// and is still running.
    ///
    /// With NOQUEUE the request fails only if a conflicting lock is really in use, not merely cached. VALBLK reads the value
    /// block. Reacquiring a lock that this process released, and that no other owner has requested since, needs no message and no
    /// thread switch.
    pub fn lock(&self, space: Lockspace, name: Name, mode: Mode, flags: Flags) -> Locking<'_> {
        Locking::new(self, space, name, mode, flags)
    }

    /// Starts the lock manager as a service of `endpoint`, with its own timer thread. It grants nothing before the first
    /// [`Handle::view`].
    ///
    /// # Errors
    /// [`Error::Limit`]; [`Error::Thread`].
    pub fn start(config: Config, endpoint: Endpoint) -> Result<Handle, Error> {
        shell::start(config, endpoint)
    }

    /// As `start` without the thread, for simulated time. The waker is woken when [`Handle::tick`] is due earlier than it last
    /// returned.
    ///
    /// # Errors
    /// [`Error::Limit`].
    pub fn driven(config: Config, endpoint: Endpoint, clock: Clock, keeper: Waker) -> Result<Handle, Error> {
        let handle = shell::driven(config, endpoint, clock, keeper)?;
        handle.threads.right.simulate();
        Ok(handle)
    }

    /// Runs the due timers of a `driven` manager and returns when to call again.
    pub fn tick(&self) -> Option<Time> {
        self.shared.tick()
    }

    /// The current era and the resource trees that this node masters.
    pub fn mastered(&self) -> (Epoch, Vec<Key>) {
        self.shared.look(|state| (state.core().era(), state.core().mastered().collect()))
    }

    /// Starts the reclaim phase like [`Handle::resume`], but without a recovery store.
    pub fn declare_first(&self) {
        self.shared.turn(|state, _| state.declare_first());
    }

    /// Saves the state that the daemon's next run needs in the given store. If a previous run in this node incarnation left
    /// state, clients reclaim their locks ([`Event::Declare`]) before anything else, until [`Event::Declared`]. Call before the
    /// first view.
    pub fn resume(&self, book: &mut Book, left: &Left) {
        self.shared.turn(|state, _| state.resume(book, left));
    }

    /// Applies a membership view. `era` is the last epoch in which an incarnation began or ended.
    pub fn view(&self, era: Epoch, members: Vec<Member>) {
        self.shared.turn(|state, now| state.view(now, era, members));
    }

    /// Reports whether the node holds its lease. Without it requests wait, even for locks that the node has cached.
    pub fn lease(&self, has_lease: bool) {
        self.threads.right.tell(has_lease);
        self.shared.turn(|state, now| state.lease(now, has_lease));
    }

    /// The directory node of a resource tree in the current view.
    pub fn directory_of(&self, key: &Key) -> Option<NodeId> {
        self.shared.look(|state| state.core().directory_of(key))
    }

    /// Applies membership's views and lease changes, until membership or the handle's last clone is gone.
    pub async fn follow(self, membership: membership::Handle) {
        let (me, own) = (self.shared.node, shell::life(membership.local()));
        let mut views = membership.watch();
        let mut lease = membership.lease();
        self.threads.right.serve_under(lease.clone());
        self.shared.turn(|state, _| state.serve_under(lease.clone()));
        loop {
            let view = views.borrow_and_update().clone();
            if let Some((era, members)) = shell::members(&view, me, own) {
                self.view(era, members);
            }
            self.lease(lease.is_held());
            tokio::select! {
                // A fixed polling order keeps simulated runs deterministic.
                biased;
                changed = views.changed() => if changed.is_err() { return },
                changed = lease.changed() => if changed.is_none() { return },
            }
        }
    }
}

/// The interface for the socket server.
impl Handle {
    /// The local node's id.
    pub fn node(&self) -> NodeId {
        self.shared.node
    }

    /// The current time on the clock that deadlines use.
    pub fn now(&self) -> Time {
        self.shared.now()
    }

    /// Registers a new owner, whose effects are sent to `effects` in order. The owner's lock limit bounds the channel.
    pub fn join(&self, effects: UnboundedSender<Effect>) -> Owner {
        self.shared.turn(|state, _| state.owners().join(Arc::new(effects)))
    }

    /// Submits an event on behalf of an owner.
    pub fn submit(&self, event: Event) {
        self.shared.submit(event);
    }

    /// Removes an owner and releases its locks. PERSISTENT locks remain as orphans.
    pub fn leave(&self, owner: Owner) {
        self.shared.turn(|state, now| {
            state.owners().leave(owner);
            state.submit(now, Event::Gone(Gone::Holder(owner)));
        });
    }

    /// True if the node may grant locks at all. Without a quorum it may not.
    pub fn serves(&self) -> bool {
        self.shared.look(shell::State::has_right)
    }

    /// Waits until the node may grant locks.
    pub async fn served(&self) {
        if let Some(mut lease) = self.shared.look(|state| state.own_lease().cloned()) {
            lease.wait().await;
        }
    }

    /// Nodes whose lock managers use an incompatible protocol version. Requests that need them wait.
    pub fn unlike(&self) -> Vec<NodeId> {
        self.shared.look(shell::State::unlike)
    }

    /// Collects the wait-for graph from all nodes.
    pub async fn survey(&self) -> Survey {
        self.shared.survey().await
    }

    /// Sets the handler of other nodes' queries about this node's clients.
    pub fn answer_with(&self, programs: Arc<dyn Programs>) {
        self.shared.lists.set(programs);
    }

    /// Purges orphans on another node and returns a code from [`crate::client::status`].
    pub async fn purge_at(&self, node: NodeId, order: &Order) -> u32 {
        self.shared.purge_at(node, order).await
    }

    /// Lists the locks of the clients on all other nodes.
    pub async fn list_elsewhere(&self) -> Listing {
        self.shared.list_elsewhere().await
    }
}
