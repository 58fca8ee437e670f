//! The in-process API: the daemon feeds it membership changes, and its threads and tasks take locks through it.

mod cache_lease;
mod lock;
mod lock_cache;
mod lock_future;
mod parking;
mod process_owner;
mod standalone;

pub use lock::Lock;
pub use lock_future::LockFuture;

use crate::error::Error;
use crate::event::{Effect, Event, Lockspace, Owner, PurgeCause};
use crate::flags::Flags;
use crate::message::Key;
use crate::mode::Mode;
use crate::name::Name;
use crate::node::{Config, Member};
use crate::runtime::{self, Runtime, missed_views};
use crate::server::{
    LocalClients, PurgeRequest, RecoveredState, RecoveryStore, RemoteLockListing, WaitSnapshot,
};
use base::{Epoch, NodeId, Time};
use fabric::Endpoint;
use membership::{Clock, HistoryError, View};
use process_owner::ProcessOwner;
use std::sync::Arc;
use std::task::Waker;
use tokio::sync::mpsc::UnboundedSender;

/// A handle to one node's lock manager. Clones share the same manager.
#[derive(Clone)]
pub struct Handle {
    shared: Arc<Runtime>,
    process_owner: Arc<ProcessOwner>,
}

impl Handle {
    pub(crate) fn new(shared: Arc<Runtime>, seed: u64) -> Handle {
        let process_owner = Arc::new(ProcessOwner::new(seed));
        let owner = shared.update(|state, _| state.owners().join(process_owner.clone()));
        process_owner.set_owner(owner);
        Handle { shared, process_owner }
    }

    /// Requests a lock on `name` for this process. Awaiting or waiting on the result gives a [`Lock`], held until dropped.
    ///
    /// In a guarded lockspace ([`Lockspace::guarding`]) the lock protects shared storage, even from a node that was declared dead
    /// and is still running.
    ///
    /// With NOQUEUE the request fails only if a conflicting lock is really in use, not merely cached. VALBLK reads the value
    /// block. Reacquiring a lock that this process released, and that no other owner has requested since, needs no message and no
    /// thread switch.
    pub fn lock(&self, space: Lockspace, name: Name, mode: Mode, flags: Flags) -> LockFuture<'_> {
        LockFuture::new(self, space, name, mode, flags)
    }

    /// Starts the lock manager as a service of `endpoint`, with its own timer thread. It grants nothing before the first
    /// [`Handle::view`].
    ///
    /// # Errors
    /// [`Error::Limit`]; [`Error::Thread`].
    pub fn start(config: Config, endpoint: Endpoint) -> Result<Handle, Error> {
        runtime::start(config, endpoint)
    }

    /// As `start` without the thread, for simulated time. The waker is woken when [`Handle::tick`] is due earlier than it last
    /// returned.
    ///
    /// # Errors
    /// [`Error::Limit`].
    pub fn driven(config: Config, endpoint: Endpoint, clock: Clock, driver: Waker) -> Result<Handle, Error> {
        let handle = runtime::driven(config, endpoint, clock, driver)?;
        handle.process_owner.lease.simulate();
        Ok(handle)
    }

    /// Runs the due timers of a `driven` manager and returns when to call again.
    pub fn tick(&self) -> Option<Time> {
        self.shared.tick()
    }

    /// The current era (the last epoch in which an incarnation began or ended) and the resource trees that this node masters.
    pub fn mastered(&self) -> (Epoch, Vec<Key>) {
        self.shared.inspect(|state| (state.core().era(), state.core().mastered().collect()))
    }

    /// Starts the reclaim phase like [`Handle::resume`], but without a recovery store.
    pub fn declare_first(&self) {
        self.shared.update(|state, _| state.begin_reclaim());
    }

    /// Saves the state that the daemon's next run needs in the given store. If a previous run in this node incarnation left
    /// state, clients reclaim their locks ([`Event::Declare`]) before anything else, until [`Event::Declared`]. Call before the
    /// first view.
    pub fn resume(&self, store: &mut RecoveryStore, left: &RecoveredState) {
        self.shared.update(|state, _| state.resume(store, left));
    }

    /// Applies a membership view. `era` is the last epoch in which an incarnation began or ended. After the first view, no era
    /// may be skipped.
    pub fn view(&self, era: Epoch, members: Vec<Member>) {
        self.shared.update(|state, now| state.view(now, era, members));
    }

    /// Reports whether the node holds its lease. Without it requests wait, even for locks that the node has cached.
    pub fn lease(&self, has_lease: bool) {
        self.process_owner.lease.set_held(has_lease);
        self.shared.update(|state, now| state.lease(now, has_lease));
    }

    /// The directory node of a resource tree in the current view.
    pub fn directory_of(&self, key: &Key) -> Option<NodeId> {
        self.shared.inspect(|state| state.core().directory_of(key))
    }

    /// As [`Handle::try_follow`], but only logs its error.
    pub async fn follow(self, membership: membership::Handle) {
        if let Err(error) = self.try_follow(membership).await {
            tracing::error!(%error, "the lock manager missed membership changes and has stopped; restart its daemon");
        }
    }

    /// Applies membership's views and lease changes, until membership ends.
    ///
    /// # Errors
    /// [`HistoryError::TooOld`] if this node missed changes that it cannot replay. The lock manager then grants nothing more, and
    /// other nodes' recovery waits until the daemon restarts.
    pub async fn try_follow(self, membership: membership::Handle) -> Result<(), HistoryError> {
        let (me, own) = (self.shared.node, runtime::lock_incarnation(membership.local()));
        let mut views = membership.watch();
        let mut lease = membership.lease();
        self.process_owner.lease.attach(lease.clone());
        self.shared.update(|state, _| state.attach_lease(lease.clone()));
        let history = membership.history();
        let mut last: Option<Arc<View>> = None;
        loop {
            let view = views.borrow_and_update().clone();
            if let Some((era, members)) = runtime::members(&view, me, own) {
                let last = last.replace(view.clone());
                let missed = missed_views::between(&history, last.as_ref().unwrap_or(&view), &view);
                let applied = self.shared.update(|state, now| {
                    // Any view can be the core's first. A request may apply a postponed one, so this is checked under the mutex.
                    if state.core().era() != Epoch(0) {
                        missed?.into_iter().for_each(|(era, members)| state.view(now, era, members));
                    }
                    // Recovery connects every pair of nodes, which a large cluster that takes no locks is spared.
                    match view.is_large() {
                        true => state.view_on_demand(now, era, members),
                        false => state.view(now, era, members),
                    }
                    Ok(())
                });
                if applied.is_err() {
                    self.lease(false);
                    return applied;
                }
            }
            self.lease(lease.is_held());
            tokio::select! {
                // A fixed polling order keeps simulated runs deterministic.
                biased;
                changed = views.changed() => if changed.is_err() { return Ok(()) },
                changed = lease.changed() => if changed.is_none() { return Ok(()) },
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
        self.shared.update(|state, _| state.owners().join(Arc::new(effects)))
    }

    /// Submits an event on behalf of an owner.
    pub fn submit(&self, event: Event) {
        self.shared.submit(event);
    }

    /// Removes an owner and releases its locks. PERSISTENT locks remain as orphans.
    pub fn leave(&self, owner: Owner) {
        self.shared.update(|state, now| {
            state.owners().leave(owner);
            state.submit(now, Event::Gone(PurgeCause::Holder(owner)));
        });
    }

    /// True if the node may grant locks at all. Without a quorum it may not.
    pub fn serves(&self) -> bool {
        self.shared.inspect(runtime::RuntimeState::holds_lease)
    }

    /// Waits until the node may grant locks.
    pub async fn served(&self) {
        if let Some(mut lease) = self.shared.inspect(|state| state.own_lease().cloned()) {
            lease.wait().await;
        }
    }

    /// Nodes whose lock managers use an incompatible protocol version. Requests that need them wait.
    pub fn unlike(&self) -> Vec<NodeId> {
        self.shared.inspect(runtime::RuntimeState::incompatible)
    }

    /// Collects the wait-for graph from all nodes.
    pub async fn survey(&self) -> WaitSnapshot {
        self.shared.wait_snapshot().await
    }

    /// Sets the handler of other nodes' queries about this node's clients.
    pub fn answer_with(&self, programs: Arc<dyn LocalClients>) {
        self.shared.lists.set(programs);
    }

    /// Purges orphans on another node and returns a code from [`crate::client::status`].
    pub async fn purge_at(&self, node: NodeId, order: &PurgeRequest) -> u32 {
        self.shared.purge_at(node, order).await
    }

    /// Lists the locks of the clients on all other nodes.
    pub async fn list_elsewhere(&self) -> RemoteLockListing {
        self.shared.list_remote().await
    }
}
