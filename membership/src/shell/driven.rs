//! Membership of one node without threads: whoever has it calls it when it wants to be called. For worlds that make their own time.
//!
//! ```text
//!  fabric, world --> inbox --bell--> Driven::turn --> fabric, history, lease, orders --> Driven::write
//! ```
//!
//! Invariant: all that is done is done by the parts that the daemon's threads run.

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
use replog::{Disk, Order, Store};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::task::Waker;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

/// What such a membership begins with.
pub struct Setup<D> {
    /// As the core is told.
    pub config: Config,
    /// The table as it was last saved.
    pub table: Table,
    /// Holds the log's store.
    pub disk: D,
    /// Where the table is saved from now on.
    pub save: Save,
    /// The node's clock.
    pub clock: Clock,
    /// Woken when [`Driven::turn`] has something to do before it said.
    pub bell: Waker,
    /// Chance.
    pub seed: u64,
}

/// Membership of one node, to be driven.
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
    /// Starts it; its requests are served by `endpoint`, which must be driven, too.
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

    /// Takes in what has come, then looks at the clock. By when, as the node's clock shows it, this must be called again.
    pub fn turn(&mut self) -> base::Time {
        while let Ok(input) = self.events.try_recv() {
            self.runner.take(input);
        }
        if self.runner.due() <= self.clock.now() {
            self.runner.tick();
        }
        self.runner.due()
    }

    /// The core, to be looked at.
    pub fn core(&self) -> &Core {
        self.runner.core()
    }

    /// Why it is over, if it is.
    pub fn ended(&self) -> Option<Ended> {
        self.shared.ended.borrow().clone()
    }

    /// These heartbeats have come since the last time.
    pub fn hear(&self, beats: Vec<Heartbeat>) {
        self.tell(Event::Heard { beats, at: self.clock.now() });
    }

    /// True if the disk has something to do.
    pub fn has_orders(&mut self) -> bool {
        self.orders.extend(self.ordered.try_iter());
        !self.orders.is_empty()
    }

    /// The disk does all that was ordered.
    ///
    /// # Errors
    /// It fails.
    pub fn write(&mut self) -> Result<(), Error> {
        self.orders.extend(self.ordered.try_iter());
        let Some(first) = self.orders.pop_front() else { return Ok(()) };
        let orders = &mut self.orders;
        if let Some(table) = self.keeper.carry_out(first, || orders.pop_front())? {
            self.keeper.save(&table);
        }
        Ok(())
    }

    /// A life that is to be fenced.
    pub fn to_fence(&mut self) -> Option<Life> {
        self.wanted.try_recv().ok().map(|Wanted { node, life }| Life { node: node.0, life })
    }

    /// What has come of that.
    pub fn fenced(&self, fenced: Fenced) {
        self.tell(Event::Fenced(fenced));
    }

    fn tell(&self, event: Event) {
        // A full inbox loses it; the core asks again, or hears more.
        drop(self.shared.inbox.try_send(Input::Event(event)));
    }

    /// SIGKILL: gives the disk back. Of what was ordered so many writes may have been begun; nothing was told to be safe.
    pub fn kill(mut self, begun: usize) -> D {
        self.orders.extend(self.ordered.try_iter());
        for work in self.orders.drain(..).take(begun) {
            match work {
                Work::Log(Order::Write(write)) => self.keeper.store.write(&write),
                Work::Log(_) | Work::Table(_) => break,
            }
        }
        // A disk that fails now has not been promised anything.
        drop(self.keeper.store.flush());
        self.keeper.store.into_disk()
    }
}
