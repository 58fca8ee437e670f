//! Membership of one node without threads, for simulations in virtual time. The caller drives it.
//!
//! ```text
//!  fabric, simulator --> inbox --waker--> turn() --> fabric, history, lease, disk jobs --> write()
//! ```
//!
//! Invariant: it runs the same code as the daemon's threads.

use super::runner::{Hands, Runner};
use super::{Ended, Input, Shared};
use crate::clock::Clock;
use crate::command::{Fenced, Life};
use crate::core::{Config, Core, Event, OnDisk};
use crate::fencing::Wanted;
use crate::keeping::{Keeper, Save, Work};
use crate::table::Table;
use crate::{Error, Heartbeat, links};
use fabric::{Endpoint, service};
use replog::{Disk, DiskOp, Store};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::task::Waker;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

/// The settings and devices of a driven membership.
pub struct Setup<D> {
    /// The core's settings.
    pub config: Config,
    /// The last saved table.
    pub table: Table,
    /// The disk that holds the Raft store.
    pub disk: D,
    /// The callback that saves the table.
    pub save: Save,
    /// The node's clock.
    pub clock: Clock,
    /// Woken when `DrivenMembership::turn` has work before the time that it returned.
    pub bell: Waker,
    /// The seed of the randomized timeouts.
    pub seed: u64,
}

/// Membership of one node, driven by its caller.
pub struct Driven<D> {
    runner: Runner,
    events: Receiver<Input>,
    keeper: Keeper<D>,
    ordered: Receiver<Work>,
    orders: VecDeque<Work>,
    wanted: UnboundedReceiver<Wanted>,
    clock: Clock,
    shared: Arc<Shared>,
}

impl<D: Disk> Driven<D> {
    /// Starts membership and serves its requests on `endpoint`, which must be driven too.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn start(setup: Setup<D>, endpoint: &Endpoint) -> Result<(Driven<D>, crate::Handle), Error> {
        let Setup { config, table, disk, save, clock, bell, seed } = setup;
        let (store, log) = Store::open(disk)?;
        let mut local = config.row.clone();
        local.daemon = config.daemon;
        let by_hand = Some((clock.clone(), bell));
        let (shared, outlets, events) =
            Shared::new(local, endpoint.clone(), &table, [0; 32], Arc::default(), by_hand);
        let keeper = Keeper { store, me: config.member, save, shared: shared.clone() };
        let (orders, ordered) = channel();
        let (guard, wanted) = unbounded_channel();
        let hands = Hands { orders, guard, outlets, callers: None, clock: clock.clone() };
        let runner = Runner::new(config, OnDisk { log, table }, seed, &shared, hands);
        endpoint.serve(service::MEMBERSHIP, Arc::new(crate::service::Desk::new(shared.clone())));
        endpoint.spawn(links::watch(endpoint.clone(), shared.inbox.clone()));
        let handle = crate::Handle::new(shared.clone());
        let orders = VecDeque::new();
        Ok((Driven { runner, events, keeper, ordered, orders, wanted, clock, shared }, handle))
    }

    /// Handles all queued inputs, then any due tick. Returns the local time by which it must be called again.
    pub fn turn(&mut self) -> base::Time {
        while let Ok(input) = self.events.try_recv() {
            self.runner.take(input);
        }
        if self.runner.due() <= self.clock.now() {
            self.runner.tick();
        }
        self.runner.due()
    }

    /// The core, for inspection.
    pub fn core(&self) -> &Core {
        self.runner.core()
    }

    /// Why membership ended, if it has.
    pub fn ended(&self) -> Option<Ended> {
        self.shared.ended.borrow().clone()
    }

    /// Delivers the heartbeats that arrived since the last call.
    pub fn hear(&self, beats: Vec<Heartbeat>) {
        self.tell(Event::Heard { beats, at: self.clock.now() });
    }

    /// True if disk jobs are queued.
    pub fn has_orders(&mut self) -> bool {
        self.orders.extend(self.ordered.try_iter());
        !self.orders.is_empty()
    }

    /// Executes all queued disk jobs.
    ///
    /// # Errors
    /// The disk has failed.
    pub fn write(&mut self) -> Result<(), Error> {
        self.orders.extend(self.ordered.try_iter());
        let Some(first) = self.orders.pop_front() else { return Ok(()) };
        let orders = &mut self.orders;
        if let Some(table) = self.keeper.carry_out(first, || orders.pop_front())? {
            self.keeper.save(&table);
        }
        Ok(())
    }

    /// The next incarnation to fence, if any.
    pub fn to_fence(&mut self) -> Option<Life> {
        self.wanted.try_recv().ok().map(|Wanted { node, life }| Life { node: node.0, life })
    }

    /// Delivers a fencing result.
    pub fn fenced(&self, fenced: Fenced) {
        self.tell(Event::Fenced(fenced));
    }

    fn tell(&self, event: Event) {
        // A full inbox drops the event; the core retries, or receives later heartbeats.
        drop(self.shared.inbox.try_send(Input::Event(event)));
    }

    /// Simulates SIGKILL and returns the disk. Up to `begun` queued writes reach it, unsynced and unacknowledged.
    pub fn kill(mut self, begun: usize) -> D {
        self.orders.extend(self.ordered.try_iter());
        for work in self.orders.drain(..).take(begun) {
            match work {
                Work::Log(DiskOp::Write(write)) => self.keeper.store.write(&write),
                Work::Log(_) | Work::Table(_) => break,
            }
        }
        // None of these writes was reported durable, so a failure is harmless.
        drop(self.keeper.store.flush());
        self.keeper.store.into_disk()
    }
}
