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

mod desk;
mod held;
mod intake;
mod line;
mod listing;
mod owners;
mod post;
mod purging;
mod saying;
mod survey;
mod timer;
mod values;
mod views;

pub(crate) use values::Values;
pub use views::life;
pub(crate) use views::members;

use crate::error::Error;
use crate::event::{self, Owner};
use crate::handle::Handle;
use crate::message::Envelope;
use crate::node::{Config, Effect, Event, Member, Node};
use crate::server::{Book, Left};
use crate::wire::{self, Header};
use base::{Epoch, NodeId, Time};
use bytes::Bytes;
use fabric::{Endpoint, service};
use held::Held;
use listing::Lists;
use membership::Clock;
use owners::Owners;
pub(crate) use owners::{Listener, Told};
use parking_lot::Mutex;
use post::{Outgoing, Post};
use saying::{Answer, With};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::Duration;
use timer::Timer;

/// How often to check whether the lease is back. Much shorter than a lease.
const LOOK_AGAIN: Duration = Duration::from_millis(10);

/// The state shared by the handles, the fabric service and the timer thread.
pub(crate) struct Shared {
    /// For RPCs that outlive the current call.
    itself: Weak<Shared>,
    pub(crate) node: NodeId,
    pub(crate) endpoint: Endpoint,
    pub(crate) lists: Lists,
    clock: Clock,
    state: Mutex<State>,
    timer: Timer,
}

/// Everything that the core's mutex protects.
pub(crate) struct State {
    core: Node,
    life: base::Incarnation,
    /// The file of the value journal.
    values: Option<Values>,
    post: Post,
    owners: Owners,
    effects: Vec<Effect>,
    told: Told,
    has_lease: bool,
    /// Checked before each grant, so that a paused daemon sees the expiry before any notification arrives.
    lease: Option<membership::Lease>,
    held: Held,
    /// Grants that a view caused while there was no lease, and all later effects for the same owners.
    late: Vec<event::Effect>,
    /// When to poll the lease next, after finding it expired without a notification.
    look_at: Option<Time>,
    /// Peers that use an incompatible protocol version, with that version.
    unlike: BTreeMap<NodeId, u8>,
    /// When the timer thread will wake next.
    armed: Option<Time>,
}

/// Starts a node's lock manager: its service on `endpoint`, and its thread.
///
/// # Errors
/// [`Error::Limit`], or the thread cannot be started.
pub(crate) fn start(config: Config, endpoint: Endpoint) -> Result<Handle, Error> {
    let seed = config.table.seed;
    let shared = serve(config, endpoint, Clock::default(), Timer::default())?;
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
    keeper: Waker,
) -> Result<Handle, Error> {
    let seed = config.table.seed;
    let shared = serve(config, endpoint, clock, Timer::by_hand(keeper))?;
    Ok(Handle::new(shared, seed))
}

fn serve(config: Config, endpoint: Endpoint, clock: Clock, timer: Timer) -> Result<Arc<Shared>, Error> {
    let (node, life) = (config.node, config.life);
    let state = State {
        core: Node::new(config)?,
        life,
        values: None,
        post: Post::new(life),
        owners: Owners::new(node),
        effects: Vec::new(),
        told: Told::default(),
        has_lease: true,
        lease: None,
        held: Held::default(),
        late: Vec::new(),
        look_at: None,
        unlike: BTreeMap::new(),
        armed: None,
    };
    let shared = Arc::new_cyclic(|itself| Shared {
        itself: itself.clone(),
        node,
        endpoint,
        lists: Lists::default(),
        clock,
        state: Mutex::new(state),
        timer,
    });
    shared.endpoint.serve(service::LOCKS, Arc::new(desk::Desk::new(&shared)));
    Ok(shared)
}

impl Shared {
    /// The current time on the core's clock.
    pub(crate) fn now(&self) -> Time {
        self.clock.now()
    }

    /// Runs `work` under the mutex, then wakes tasks and sends the resulting batches.
    pub(crate) fn turn<R>(&self, work: impl FnOnce(&mut State, Time) -> R) -> R {
        self.turn_with(With::Nobody, work).0
    }

    /// As `update`, for a peer's request or reply. Also returns the reply for that peer.
    fn turn_with<R>(&self, with: With, work: impl FnOnce(&mut State, Time) -> R) -> (R, Answer) {
        let now = self.now();
        let mut state = self.state.lock();
        let result = work(&mut state, now);
        let is_held = !state.told.wakes.is_empty() && state.hold(with, now);
        let mut batches = state.post.due(now);
        let answer = match with {
            _ if is_held => Answer::Later,
            With::Asker(asker) => {
                let place = batches.iter().position(|(node, _)| *node == asker);
                let batch = place.map(|place| batches.remove(place).1);
                Answer::Now(batch.or_else(|| state.post.acknowledgement(asker)).unwrap_or_default())
            }
            With::Nobody | With::Answerer(_) => Answer::Now(Bytes::new()),
        };
        let is_sooner = state.note_deadline();
        let wakes = std::mem::take(&mut state.told.wakes);
        drop(state);
        wakes.into_iter().for_each(Waker::wake);
        self.send(batches);
        if is_sooner {
            self.timer.wake();
        }
        (result, answer)
    }

    /// Reads the state under the mutex.
    pub(crate) fn look<R>(&self, look: impl FnOnce(&State) -> R) -> R {
        look(&self.state.lock())
    }

    fn send(&self, batches: Vec<Outgoing>) {
        let Some(shared) = self.itself.upgrade().filter(|_| !batches.is_empty()) else { return };
        batches.into_iter().for_each(|(node, head)| saying::say(&shared, node, head));
    }

    /// Submits an event of a local owner.
    pub(crate) fn submit(&self, event: event::Event) {
        self.turn(|state, now| state.submit(now, event));
    }

    /// Runs the due timers: the core's deadlines, acknowledgements and retransmissions. Returns the next deadline.
    pub(crate) fn tick(&self) -> Option<Time> {
        let now = self.now();
        let mut state = self.state.lock();
        if state.look_at.is_some_and(|due| due <= now) {
            state.let_in(now);
        }
        if state.core.next_deadline().is_some_and(|due| due <= now) {
            match state.has_right() {
                true => state.apply(now, Event::Tick),
                false => state.look_at = Some(now + LOOK_AGAIN),
            }
        }
        state.expire(now);
        let mut batches = state.post.tick(now);
        batches.extend(state.post.due(now));
        state.armed = state.next_deadline();
        let next = state.armed;
        let wakes = std::mem::take(&mut state.told.wakes);
        drop(state);
        wakes.into_iter().for_each(Waker::wake);
        self.send(batches);
        next
    }
}

impl State {
    pub(crate) fn core(&self) -> &Node {
        &self.core
    }

    pub(crate) fn owners(&mut self) -> &mut Owners {
        &mut self.owners
    }

    /// Applies a membership view.
    pub(crate) fn view(&mut self, now: Time, era: Epoch, members: Vec<Member>) {
        self.post.view(era, &members);
        let lives = |node: &NodeId| members.iter().any(|member| member.node == *node && member.state.lives());
        self.unlike.retain(|node, _| lives(node));
        self.apply(now, Event::View { epoch: era, members });
        self.let_in(now);
    }

    /// Attaches the store's value file. If the previous run left state, starts the reclaim phase.
    pub(crate) fn resume(&mut self, book: &mut Book, left: &Left) {
        self.values = book.take_values();
        if !left.is_empty() {
            self.declare_first();
            self.core.remember(left.values.iter().copied());
        }
    }

    /// Starts the reclaim phase, for clients that held locks under a previous run in this node incarnation.
    pub(crate) fn declare_first(&mut self) {
        self.core.resume();
    }

    /// Records that the lease expired or was renewed.
    pub(crate) fn lease(&mut self, now: Time, has_lease: bool) {
        self.has_lease = has_lease;
        self.let_in(now);
    }

    /// Also checks this lease's expiry time from now on.
    pub(crate) fn serve_under(&mut self, lease: membership::Lease) {
        self.lease = Some(lease);
    }

    /// The lease under which the node serves.
    pub(crate) fn own_lease(&self) -> Option<&membership::Lease> {
        self.lease.as_ref()
    }

    /// True while the node holds its lease.
    pub(crate) fn has_right(&self) -> bool {
        self.has_lease && self.lease.as_ref().is_none_or(membership::Lease::is_held)
    }

    /// Peers that cannot exchange lock messages with this node, because of their protocol version.
    pub(crate) fn unlike(&self) -> Vec<NodeId> {
        self.unlike.keys().copied().collect()
    }

    /// True if local requests may be admitted.
    fn may_serve(&self) -> bool {
        self.has_right() && self.core.is_settled()
    }

    fn received(&mut self, now: Time, from: NodeId, bytes: Bytes) -> Result<(), Error> {
        if !self.has_right() {
            return Ok(());
        }
        let batches = match self.post.received(now, from, bytes) {
            // The peer resends until one side is upgraded, so report the mismatch only once.
            Err(Error::Version { spoken, .. }) if self.unlike.insert(from, spoken) == Some(spoken) => {
                return Ok(());
            }
            batches => batches?,
        };
        self.unlike.remove(&from);
        for (header, batch) in batches {
            self.messages(now, from, &header, &batch)?;
        }
        if self.waits_for_lease() {
            self.let_in(now);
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
        self.follow(now);
    }

    /// Applies the events with which listeners reacted to effects. This terminates, as each leaves its listener with fewer locks.
    fn follow(&mut self, now: Time) {
        while let Some(event) = self.told.events.pop() {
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
                    debug_assert_eq!(envelope.life, self.life);
                    self.post.push(to, envelope.era, &envelope.message);
                }
                Effect::User(effect) if self.is_late(&effect, by_view) => self.late.push(effect),
                Effect::User(effect) => self.owners.tell(effect, &mut self.told),
            }
        }
        self.effects = effects;
    }

    /// True if an effect must wait for the lease: a grant caused by a view, or a later effect for the same owner.
    fn is_late(&self, effect: &event::Effect, by_view: bool) -> bool {
        let is_grant = matches!(effect, event::Effect::Granted(_));
        by_view && is_grant && !self.has_right()
            || self.late.iter().any(|earlier| owner(earlier) == owner(effect))
    }

    fn next_deadline(&self) -> Option<Time> {
        let core = match self.has_lease && self.look_at.is_none() {
            true => self.core.next_deadline(),
            false => self.core.next_expiry(),
        };
        [core, self.held.next_deadline(), self.post.next_deadline(), self.look_at].into_iter().flatten().min()
    }

    /// Updates the timer's deadline. Returns true if the thread must wake earlier than planned.
    fn note_deadline(&mut self) -> bool {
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
