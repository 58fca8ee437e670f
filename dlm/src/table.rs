//! The pure lock table: resources and their lock queues. Each node has one as master and one for its local owners.
//!
//! ```text
//!            +--------- admit --> owner, resource, lock --> grantable? --yes--> Granted
//!  Request --+                                              |  no: NOQUEUE? --> Refused
//!                                                           +--> queue, Queued --> notify holders, Blocking
//!  Convert, Unlock, Cancel, Gone, Tick --> change --> serve the resource's queues --> Granted ...
//! ```
//!
//! Invariants: no two granted locks on a resource conflict. A resource exists exactly while it has a lock, a child, or an invalid
//! value block to report. Fencing tokens only grow. No output depends on hash order.

mod admit;
mod callbacks;
mod convert;
mod grant;
mod names;
mod owners;
mod purge;
mod request;
mod serve;
mod timers;
mod unlock;
mod waits;

pub(crate) use admit::{check_conversion, check_request};
pub use waits::{BlockedWait, Blocker, Edge, LockInfo};

#[doc(hidden)]
pub use crate::compat::table::*;

use crate::error::Error;
use crate::event::{Config, Effect, Event, LockId};
use crate::lock::Lock;
use crate::resource::Resource;
use crate::slab::Slab;
use base::{Epoch, Time};
use foldhash::fast::FixedState;
use hashbrown::HashTable;
use owners::OwnerLocks;
use std::collections::BTreeSet;
use timers::TimerKind;

/// The width of a fencing token's counter. The epoch is in the bits above.
pub const TOKEN_COUNT_BITS: u32 = 40;
/// Maximum depth of a resource tree.
pub const DEPTH_MAX: u8 = 8;

/// A lock table with VMS queueing rules.
#[derive(Clone, Debug)]
pub struct Table {
    config: Config,
    now: Time,
    last_token: u64,
    last_wait: u64,
    locks: Slab<Lock>,
    resources: Slab<Resource>,
    owners: Slab<OwnerLocks>,
    names: HashTable<u32>,
    owner_names: HashTable<u32>,
    hasher: FixedState,
    timers: BTreeSet<(Time, TimerKind)>,
}

impl Table {
    /// An empty table.
    ///
    /// # Errors
    /// [`Error::Limit`] if a limit in `config` is out of range.
    pub fn new(config: Config) -> Result<Table, Error> {
        config.check()?;
        Ok(Table {
            hasher: FixedState::with_seed(config.seed),
            config,
            now: Time::default(),
            last_token: 0,
            last_wait: 0,
            locks: Slab::default(),
            resources: Slab::default(),
            owners: Slab::default(),
            names: HashTable::new(),
            owner_names: HashTable::new(),
            timers: BTreeSet::new(),
        })
    }

    /// Applies one event and appends the resulting effects to `effects`, in order.
    pub fn handle(&mut self, now: Time, event: Event, effects: &mut Vec<Effect>) {
        self.now = now;
        match event {
            Event::Request(request) => self.request(&request, effects),
            Event::Declare(declare) => self.declare(&declare, effects),
            Event::Declared => {}
            Event::Convert(convert) => self.convert(&convert, effects),
            Event::Unlock(unlock) => self.unlock(&unlock, effects),
            Event::Cancel { tag, owner, lock } => self.cancel(tag, owner, lock, effects),
            Event::Gone(gone) => self.on_purge(gone, effects),
            Event::Victim { lock, wait, why } => self.victim(lock, wait, why, effects),
            Event::Allow { lock, mode, scope, token, value } => {
                // Grant with the master's fencing token, even if this table has since issued a larger one.
                let last = self.last_token;
                self.last_token = if token == 0 { last } else { token - 1 };
                self.allow(lock, mode, scope, value, effects);
                self.raise_token_floor(last);
            }
            Event::Deny { lock, why } => {
                if let Some(lock) = self.locks.find(lock.0) {
                    self.abort_wait(lock, why, effects);
                }
            }
            Event::Value { lockspace, name, value } => self.set_value(lockspace, name, value),
            Event::ValueOf { lock, value } => self.set_value_of(lock, value),
            Event::Epoch(epoch) => self.raise_token_floor(first_token(epoch)),
            Event::Floor(token) => self.raise_token_floor(token),
            Event::Tick => self.tick(effects),
            Event::Expire => self.expire(effects),
        }
    }

    /// The largest fencing token issued so far. The next master's tokens must exceed it.
    pub fn last_token(&self) -> u64 {
        self.last_token
    }

    /// The number of locks.
    pub fn lock_count(&self) -> u32 {
        self.locks.count()
    }

    /// The number of resources.
    pub fn resource_count(&self) -> u32 {
        self.resources.count()
    }

    fn raise_token_floor(&mut self, token: u64) {
        self.last_token = self.last_token.max(token);
    }

    fn id(&self, lock: u32) -> LockId {
        LockId(self.locks.id(lock))
    }
}

/// The lower bound of an epoch's fencing tokens.
pub fn first_token(epoch: Epoch) -> u64 {
    epoch.0 << TOKEN_COUNT_BITS
}
