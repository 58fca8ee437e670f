//! The runtime: runs the pure `Node` core under one mutex, on whichever thread has an event for it.
//!
//! ```text
//!  client, thread ---submit--+                                         +--> owners: channels, waiting threads
//!  fabric --Service::handle--+--> core's mutex: Node::handle, effects -+
//!  ssi-locks: time, views ---+                                         +--> peers: batches --(mutex released)--> fabric
//! ```
//!
//! There is no thread switch. The caller takes the mutex, applies its event and delivers the local effects, then sends the
//! resulting batches after unlocking. Batches are numbered under the mutex, so the order of sending does not matter.
//!
//! Invariants: effects are carried out in the core's order. Nothing blocks while the mutex is held. Without the lease only views
//! are applied and nothing is granted: local requests and grants caused by a view are deferred, and peers' batches go
//! unacknowledged and are resent. Refusals need no lease, so deadlines still fire and trylocks fail at once.

mod deferred;
mod handler;
mod listing;
pub(crate) mod missed_views;
mod owners;
mod peers;
mod purge;
mod receiver;
mod rpc;
mod sender;
mod timer;
mod value_file;
mod views;
mod wait_snapshot;

pub(crate) use value_file::ValueFile;
pub use views::lock_incarnation;
pub(crate) use views::members;

use crate::error::Error;
use crate::event::{self, Owner};
use crate::handle::Handle;
use crate::message::Envelope;
use crate::node::{Config, Effect, Event, Member, Node};
use crate::server::{RecoveredState, RecoveryStore};
use crate::wire::{self, Header};
use base::{Epoch, NodeId, Time};
use bytes::Bytes;
use deferred::DeferredQueue;
use fabric::{Endpoint, service};
use listing::ClientQueries;
use membership::Clock;
use owners::OwnerListeners;
pub(crate) use owners::{EffectListener, FollowUpWork};
use parking_lot::Mutex;
use peers::{OutgoingBatch, PeerChannels};
use rpc::{BatchReply, EventSource};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::Duration;
use timer::TimerWaker;

/// How often to check whether the lease is back. Much shorter than a lease.
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The state shared by the handles, the fabric service and the timer thread.
pub(crate) struct Runtime {
    /// A weak reference to this runtime, for RPCs that outlive the current call.
    weak_self: Weak<Runtime>,
    pub(crate) node: NodeId,
    pub(crate) endpoint: Endpoint,
    pub(crate) lists: ClientQueries,
    clock: Clock,
    state: Mutex<RuntimeState>,
    timer: TimerWaker,
}

/// Everything that the core's mutex protects.
pub(crate) struct RuntimeState {
    core: Node,
    incarnation: base::Incarnation,
    /// The file of the value journal.
    values: Option<ValueFile>,
    channels: PeerChannels,
    owners: OwnerListeners,
    effects: Vec<Effect>,
    follow_up: FollowUpWork,
    has_lease: bool,
    /// The node's lease. It is checked before each grant, so that a paused daemon sees the expiry before any notification
    /// arrives.
    lease: Option<membership::Lease>,
    deferred: DeferredQueue,
    /// Grants that a view caused while there was no lease, and all later effects for the same owners.
    withheld_effects: Vec<event::Effect>,
    /// When to poll the lease next, after finding it expired without a notification.
    lease_check_at: Option<Time>,
    /// Peers that use an incompatible protocol version, with that version.
    incompatible: BTreeMap<NodeId, u8>,
    /// When the timer thread will wake next.
    armed: Option<Time>,
    /// The core has had a view, or a local owner or a peer needs it to have one.
    is_in_use: bool,
    /// The newest view, while the core has had none; see `RuntimeState::view_on_demand`.
    postponed_view: Option<(Epoch, Vec<Member>)>,
}

/// Starts a node's lock manager: its service on `endpoint`, and its thread.
///
/// # Errors
/// [`Error::Limit`], or the thread cannot be started.
pub(crate) fn start(config: Config, endpoint: Endpoint) -> Result<Handle, Error> {
    let seed = config.table.seed;
    let shared = serve(config, endpoint, Clock::default(), TimerWaker::default())?;
    timer::start(&shared)?;
    Ok(Handle::new(shared, seed))
}

/// As `start` without the thread. The driver calls `tick` when its waker fires, and at the time that `tick` last returned.
///
/// # Errors
/// [`Error::Limit`].
pub(crate) fn driven(
    config: Config,
    endpoint: Endpoint,
    clock: Clock,
    driver: Waker,
) -> Result<Handle, Error> {
    let seed = config.table.seed;
    let shared = serve(config, endpoint, clock, TimerWaker::external(driver))?;
    Ok(Handle::new(shared, seed))
}

fn serve(config: Config, endpoint: Endpoint, clock: Clock, timer: TimerWaker) -> Result<Arc<Runtime>, Error> {
    let (node, incarnation) = (config.node, config.life);
    let state = RuntimeState {
        core: Node::new(config)?,
        incarnation,
        values: None,
        channels: PeerChannels::new(incarnation),
        owners: OwnerListeners::new(node),
        effects: Vec::new(),
        follow_up: FollowUpWork::default(),
        has_lease: true,
        lease: None,
        deferred: DeferredQueue::default(),
        withheld_effects: Vec::new(),
        lease_check_at: None,
        incompatible: BTreeMap::new(),
        armed: None,
        is_in_use: false,
        postponed_view: None,
    };
    let shared = Arc::new_cyclic(|itself| Runtime {
        weak_self: itself.clone(),
        node,
        endpoint,
        lists: ClientQueries::default(),
        clock,
        state: Mutex::new(state),
        timer,
    });
    shared.endpoint.serve(service::LOCKS, Arc::new(handler::LockHandler::new(&shared)));
    Ok(shared)
}

impl Runtime {
    /// The current time on the core's clock.
    pub(crate) fn now(&self) -> Time {
        self.clock.now()
    }

    /// Runs `work` under the mutex, then wakes tasks and sends the resulting batches.
    pub(crate) fn update<R>(&self, work: impl FnOnce(&mut RuntimeState, Time) -> R) -> R {
        self.update_from(EventSource::Local, work).0
    }

    /// As `update`, for a peer's request or reply. Also returns the reply for that peer.
    fn update_from<R>(
        &self,
        with: EventSource,
        work: impl FnOnce(&mut RuntimeState, Time) -> R,
    ) -> (R, BatchReply) {
        let now = self.now();
        let mut state = self.state.lock();
        let result = work(&mut state, now);
        let is_held = !state.follow_up.wakes.is_empty() && state.cork(with, now);
        let mut batches = state.channels.due(now);
        let reply = match with {
            _ if is_held => BatchReply::Later,
            EventSource::Request(requester) => {
                let place = batches.iter().position(|(node, _)| *node == requester);
                let batch = place.map(|place| batches.remove(place).1);
                BatchReply::Now(
                    batch.or_else(|| state.channels.acknowledgement(requester)).unwrap_or_default(),
                )
            }
            EventSource::Local | EventSource::Reply(_) => BatchReply::Now(Bytes::new()),
        };
        let is_sooner = state.rearm();
        let wakes = std::mem::take(&mut state.follow_up.wakes);
        drop(state);
        wakes.into_iter().for_each(Waker::wake);
        self.send(batches);
        if is_sooner {
            self.timer.wake();
        }
        (result, reply)
    }

    /// Reads the state under the mutex.
    pub(crate) fn inspect<R>(&self, look: impl FnOnce(&RuntimeState) -> R) -> R {
        look(&self.state.lock())
    }

    fn send(&self, batches: Vec<OutgoingBatch>) {
        let Some(shared) = self.weak_self.upgrade().filter(|_| !batches.is_empty()) else { return };
        batches.into_iter().for_each(|(node, head)| rpc::send_batch(&shared, node, head));
    }

    /// Submits an event of a local owner.
    pub(crate) fn submit(&self, event: event::Event) {
        self.update(|state, now| state.submit(now, event));
    }

    /// Runs the due timers: the core's deadlines, acknowledgements and retransmissions. Returns the next deadline.
    pub(crate) fn tick(&self) -> Option<Time> {
        let now = self.now();
        let mut state = self.state.lock();
        if state.lease_check_at.is_some_and(|due| due <= now) {
            state.admit_deferred(now);
        }
        if state.core.next_deadline().is_some_and(|due| due <= now) {
            match state.holds_lease() {
                true => state.apply(now, Event::Tick),
                false => state.lease_check_at = Some(now + LEASE_POLL_INTERVAL),
            }
        }
        state.expire(now);
        let mut batches = state.channels.tick(now);
        batches.extend(state.channels.due(now));
        state.armed = state.next_deadline();
        let next = state.armed;
        let wakes = std::mem::take(&mut state.follow_up.wakes);
        drop(state);
        wakes.into_iter().for_each(Waker::wake);
        self.send(batches);
        next
    }
}

impl RuntimeState {
    pub(crate) fn core(&self) -> &Node {
        &self.core
    }

    pub(crate) fn owners(&mut self) -> &mut OwnerListeners {
        &mut self.owners
    }

    /// Applies a membership view.
    pub(crate) fn view(&mut self, now: Time, era: Epoch, members: Vec<Member>) {
        (self.is_in_use, self.postponed_view) = (true, None);
        self.channels.view(era, &members);
        let incarnations =
            |node: &NodeId| members.iter().any(|member| member.node == *node && member.state.lives());
        self.incompatible.retain(|node, _| incarnations(node));
        self.apply(now, Event::View { epoch: era, members });
        self.admit_deferred(now);
    }

    /// Applies a view once the lock manager is in use. To its peers that is like a late first view: their reports end the wait.
    pub(crate) fn view_on_demand(&mut self, now: Time, era: Epoch, members: Vec<Member>) {
        self.postponed_view = Some((era, members));
        if self.is_in_use {
            self.begin_use(now);
        }
    }

    fn begin_use(&mut self, now: Time) {
        self.is_in_use = true;
        if let Some((era, members)) = self.postponed_view.take() {
            self.view(now, era, members);
        }
    }

    /// Attaches the store's value file. If the previous run left state, starts the reclaim phase.
    pub(crate) fn resume(&mut self, store: &mut RecoveryStore, left: &RecoveredState) {
        self.values = store.take_values();
        if !left.is_empty() {
            self.begin_reclaim();
            self.core.remember(left.values.iter().copied());
        }
    }

    /// Starts the reclaim phase, for clients that held locks under a previous run in this node incarnation.
    pub(crate) fn begin_reclaim(&mut self) {
        self.is_in_use = true;
        self.core.resume();
    }

    /// Records that the lease expired or was renewed.
    pub(crate) fn lease(&mut self, now: Time, has_lease: bool) {
        self.has_lease = has_lease;
        self.admit_deferred(now);
    }

    /// Also checks this lease's expiry time from now on.
    pub(crate) fn attach_lease(&mut self, lease: membership::Lease) {
        self.lease = Some(lease);
    }

    /// The lease under which the node serves.
    pub(crate) fn own_lease(&self) -> Option<&membership::Lease> {
        self.lease.as_ref()
    }

    /// True while the node holds its lease.
    pub(crate) fn holds_lease(&self) -> bool {
        self.has_lease && self.lease.as_ref().is_none_or(membership::Lease::is_held)
    }

    /// Peers that cannot exchange lock messages with this node, because of their protocol version.
    pub(crate) fn incompatible(&self) -> Vec<NodeId> {
        self.incompatible.keys().copied().collect()
    }

    /// True if local requests may be admitted.
    fn may_serve(&self) -> bool {
        self.holds_lease() && self.core.is_settled()
    }

    fn received(&mut self, now: Time, from: NodeId, bytes: Bytes) -> Result<(), Error> {
        self.begin_use(now);
        if !self.holds_lease() {
            return Ok(());
        }
        let batches = match self.channels.received(now, from, bytes) {
            // The peer resends until one side is upgraded, so report the mismatch only once.
            Err(Error::Version { spoken, .. }) if self.incompatible.insert(from, spoken) == Some(spoken) => {
                return Ok(());
            }
            batches => batches?,
        };
        self.incompatible.remove(&from);
        for (header, batch) in batches {
            self.messages(now, from, &header, &batch)?;
        }
        if self.waits_for_lease() {
            self.admit_deferred(now);
        }
        Ok(())
    }

    fn messages(&mut self, now: Time, from: NodeId, header: &Header, batch: &Bytes) -> Result<(), Error> {
        for message in wire::messages(batch)? {
            let envelope = Envelope { from, life: header.life, era: header.era, message };
            self.apply(now, Event::Message(envelope));
        }
        Ok(())
    }

    fn apply(&mut self, now: Time, event: Event) {
        self.apply_one(now, event);
        self.apply_follow_ups(now);
    }

    /// Applies the events that effect listeners queued in response. The loop ends, because each such event cancels, releases or weakens a lock.
    fn apply_follow_ups(&mut self, now: Time) {
        while let Some(event) = self.follow_up.events.pop() {
            self.apply_one(now, Event::User(event));
        }
    }

    fn apply_one(&mut self, now: Time, event: Event) {
        let by_view = matches!(event, Event::View { .. });
        let mut effects = std::mem::take(&mut self.effects);
        self.core.handle(now, event, &mut effects);
        for note in self.core.notes() {
            self.values.iter_mut().for_each(|values| values.write(note));
        }
        for effect in effects.drain(..) {
            match effect {
                Effect::Send { to, envelope } => {
                    base::dev_assert!(envelope.life == self.incarnation);
                    self.channels.push(to, envelope.era, &envelope.message);
                }
                Effect::User(effect) if self.must_withhold(&effect, by_view) => {
                    self.withheld_effects.push(effect)
                }
                Effect::User(effect) => self.owners.deliver(effect, &mut self.follow_up),
            }
        }
        self.effects = effects;
    }

    /// True if an effect must wait for the lease: a grant caused by a view, or a later effect for the same owner.
    fn must_withhold(&self, effect: &event::Effect, by_view: bool) -> bool {
        let is_grant = matches!(effect, event::Effect::Granted(_));
        by_view && is_grant && !self.holds_lease()
            || self.withheld_effects.iter().any(|earlier| owner(earlier) == owner(effect))
    }

    fn next_deadline(&self) -> Option<Time> {
        let core = match self.has_lease && self.lease_check_at.is_none() {
            true => self.core.next_deadline(),
            false => self.core.next_expiry(),
        };
        [core, self.deferred.next_deadline(), self.channels.next_deadline(), self.lease_check_at]
            .into_iter()
            .flatten()
            .min()
    }

    /// Updates the timer's deadline. Returns true if the thread must wake earlier than planned.
    fn rearm(&mut self) -> bool {
        let next = self.next_deadline();
        let is_sooner = next.is_some_and(|next| self.armed.is_none_or(|armed| next < armed));
        if is_sooner {
            self.armed = next;
        }
        is_sooner
    }
}

/// The owner that an effect concerns.
pub(crate) fn owner(effect: &event::Effect) -> Owner {
    match effect {
        event::Effect::Granted(grant) => grant.owner,
        event::Effect::Queued { owner, .. }
        | event::Effect::Refused { owner, .. }
        | event::Effect::Done { owner, .. }
        | event::Effect::Blocking { owner, .. }
        | event::Effect::Purged { owner, .. } => *owner,
    }
}
