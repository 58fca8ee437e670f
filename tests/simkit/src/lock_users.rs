//! Simulated lock users, which request, hold, convert and release locks at random.
//!
//! Invariant: a user has one pending operation at a time, plus possibly its cancel.

/// Defines `User`, `Workload` and their helpers for the types of crate `$dlm`.
#[macro_export]
macro_rules! lock_users {
    ($dlm:ident) => {
        use base::{NodeId, Prng, Time};
        use $dlm::mode::{ValueTransfer, value_transfer};
        use $dlm::{
            Convert, Effect, Event, Flags, Grant, Key, LockId, Lockspace, Mode, Name, Owner, Reclaim,
            Refusal, Request, Scope, Transaction, Unlock,
        };

        /// The lockspace whose locks guard storage.
        pub const GUARDED: Lockspace = Lockspace(2);

        /// The first request tag used to reclaim locks from a restarted daemon.
        pub const RECLAIM_TAG_BASE: u64 = 1 << 63;

        /// The users' locking pattern.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Workload {
            /// One lock at a time, in any mode, with occasional conversions.
            One,
            /// One lock at a time, in PR and CW only, neither of which covers the other.
            Swaps,
            /// Up to three EX locks in any order, without deadlines.
            Exclusive,
            /// Up to three locks in any order and mode, with occasional conversions.
            Several,
        }

        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum UserState {
            Nothing,
            Requesting,
            Converting,
            Unlocking,
        }

        /// A lock that a user holds.
        #[derive(Clone, Copy, Debug)]
        pub struct UserLock {
            pub key: Key,
            pub lock: LockId,
            pub mode: Mode,
            /// The value block, if the user knows its current contents.
            pub value: Option<[u8; 32]>,
            /// The fencing token of the last grant.
            pub token: u64,
        }

        /// What an effect means for a user.
        #[derive(Clone, Copy, Debug)]
        pub enum UserOutcome {
            /// The pending operation is unaffected.
            Ignored,
            /// One of the user's locks was reclaimed.
            Reclaimed,
            Granted(Grant),
            /// The operation was refused, leaving the lock in this mode.
            Refused(Refusal, Option<Mode>),
            /// The unlock completed.
            Unlocked,
        }

        #[derive(Clone, Debug)]
        pub struct User {
            pub owner: Owner,
            pub transaction: Transaction,
            workload: Workload,
            keys: u64,
            /// The unit of the user's timeouts, in nanoseconds.
            pub time_unit: u64,
            pub state: UserState,
            pub held: Vec<UserLock>,
            /// The resource of the pending operation.
            pub key: Option<Key>,
            pub wanted: Option<Mode>,
            pub tag: u64,
            /// The pending operation is a trylock.
            pub tries: bool,
            /// When the pending operation began.
            pub since: Time,
            /// The id of the queued lock.
            pub queued: Option<LockId>,
            /// The tag of the pending cancel.
            pub cancels: Option<u64>,
            /// The user releases all its locks before it requests more.
            gives_up: bool,
            /// Since when the pending operation is in a wait-for cycle.
            pub in_cycle: Option<Time>,
            /// The pending operation was, or may have been, in a wait-for cycle.
            pub was_in_cycle: bool,
        }

        impl Workload {
            /// Maximum locks per user.
            fn locks_max(self) -> usize {
                if matches!(self, Workload::One | Workload::Swaps) { 1 } else { 3 }
            }
        }

        impl User {
            pub fn new(node: NodeId, holder: u64, workload: Workload, keys: u64) -> User {
                User {
                    owner: Owner { node, holder },
                    transaction: Transaction(0),
                    workload,
                    keys,
                    time_unit: 1,
                    state: UserState::Nothing,
                    held: Vec::new(),
                    key: None,
                    wanted: None,
                    tag: 0,
                    tries: false,
                    since: Time(0),
                    queued: None,
                    cancels: None,
                    gives_up: false,
                    in_cycle: None,
                    was_in_cycle: false,
                }
            }

            /// True if a request or conversion is pending.
            pub fn waits(&self) -> bool {
                matches!(self.state, UserState::Requesting | UserState::Converting)
            }

            /// The mode in which the user holds `key`.
            pub fn has(&self, key: &Key) -> Option<Mode> {
                self.held.iter().find(|held| held.key == *key).map(|held| held.mode)
            }

            /// The user's next operation. `clock` is its node's time. With `last` it only releases.
            pub fn step(
                &mut self,
                prng: &mut Prng,
                now: Time,
                clock: Time,
                tag: u64,
                last: bool,
            ) -> Option<Event> {
                if self.state != UserState::Nothing {
                    return None;
                }
                let most = self.workload.locks_max();
                self.gives_up = (self.gives_up || last || self.held.len() >= most) && !self.held.is_empty();
                let converts = self.workload != Workload::Exclusive && !last && prng.one_in(2);
                (self.tag, self.since, self.in_cycle, self.was_in_cycle) = (tag, now, None, false);
                if self.held.is_empty() && last {
                    return None;
                }
                if !self.held.is_empty() && converts {
                    return Some(self.convert(prng, tag));
                }
                if self.gives_up || (most == 1 && !self.held.is_empty()) {
                    return Some(self.unlock(prng, tag));
                }
                if self.held.is_empty() && most > 1 && prng.one_in(2) {
                    self.transaction = Transaction(tag);
                }
                Some(self.request(prng, clock, tag))
            }

            /// Makes a deadlock victim release all its locks and start over.
            pub fn mark_victim(&mut self) {
                self.gives_up = true;
            }

            fn mode(&self, prng: &mut Prng) -> Mode {
                let modes = [Mode::NL, Mode::CR, Mode::CW, Mode::PR, Mode::PR, Mode::PW, Mode::EX, Mode::EX];
                match self.workload {
                    Workload::Exclusive => Mode::EX,
                    Workload::One => modes[prng.below(8) as usize],
                    Workload::Swaps => [Mode::PR, Mode::CW][prng.below(2) as usize],
                    Workload::Several => modes[1 + prng.below(7) as usize],
                }
            }

            fn key(&self, prng: &mut Prng) -> Key {
                loop {
                    let number = prng.below(self.keys);
                    let lockspace = if number < self.keys / 2 { Lockspace(1) } else { GUARDED };
                    let name = Name::new(format!("r{number}").as_bytes()).unwrap();
                    let key = Key::new(lockspace, name);
                    if self.has(&key).is_none() {
                        return key;
                    }
                }
            }

            fn request(&mut self, prng: &mut Prng, clock: Time, tag: u64) -> Event {
                let key = self.key(prng);
                let mut flags = Flags::NONE;
                let mut deadline = None;
                if self.workload == Workload::One {
                    flags = Flags::VALBLK;
                    if prng.one_in(5) {
                        flags = flags | Flags::NOQUEUE;
                    }
                    let timeout = Time(clock.0 + (2_000 + prng.below(20_000)) * self.time_unit);
                    deadline = prng.one_in(6).then_some(timeout);
                }
                let mode = self.mode(prng);
                self.tries = flags.has(Flags::NOQUEUE);
                (self.state, self.key, self.wanted) = (UserState::Requesting, Some(key), Some(mode));
                Event::Request(Request {
                    tag,
                    owner: self.owner,
                    transaction: self.transaction,
                    lockspace: key.lockspace,
                    parent: None,
                    name: key.name,
                    mode,
                    scope: Scope::Plain,
                    flags,
                    deadline,
                })
            }

            fn convert(&mut self, prng: &mut Prng, tag: u64) -> Event {
                let held = self.held[prng.below(self.held.len() as u64) as usize];
                let mode = self.mode(prng);
                (self.state, self.key, self.wanted) = (UserState::Converting, Some(held.key), Some(mode));
                let tries = self.workload == Workload::One && prng.one_in(5);
                self.tries = tries;
                let noqueue = if tries { Flags::NOQUEUE } else { Flags::NONE };
                let valblk = if self.workload == Workload::One { Flags::VALBLK } else { Flags::NONE };
                Event::Convert(Convert {
                    tag,
                    owner: self.owner,
                    lock: held.lock,
                    mode,
                    scope: None,
                    flags: valblk | noqueue,
                    value: Some(bytes(tag)),
                    deadline: None,
                })
            }

            fn unlock(&mut self, prng: &mut Prng, tag: u64) -> Event {
                let held = self.held[prng.below(self.held.len() as u64) as usize];
                (self.state, self.key, self.wanted) = (UserState::Unlocking, Some(held.key), None);
                self.tries = false;
                let valblk = if self.workload == Workload::One { Flags::VALBLK } else { Flags::NONE };
                Event::Unlock(Unlock {
                    tag,
                    owner: self.owner,
                    lock: held.lock,
                    flags: valblk,
                    value: Some(bytes(tag)),
                })
            }

            /// Cancels the queued request.
            pub fn cancel(&mut self, tag: u64) -> Option<Event> {
                let lock = self.queued.filter(|_| self.waits() && self.cancels.is_none())?;
                self.cancels = Some(tag);
                Some(Event::Cancel { tag, owner: self.owner, lock })
            }

            /// Handles an effect.
            ///
            /// # Errors
            /// The effect matches no pending operation.
            pub fn on_effect(&mut self, output: &Effect) -> Result<UserOutcome, String> {
                match *output {
                    Effect::Granted(grant) if grant.tag >= RECLAIM_TAG_BASE => {
                        self.declared(&grant);
                        return Ok(UserOutcome::Reclaimed);
                    }
                    Effect::Blocking { .. } => return Ok(UserOutcome::Ignored),
                    Effect::Queued { tag, lock, .. } if tag == self.tag => {
                        self.queued = Some(lock);
                        return Ok(UserOutcome::Ignored);
                    }
                    Effect::Done { tag, .. } | Effect::Refused { tag, .. } if self.cancels == Some(tag) => {
                        self.cancels = None;
                        return Ok(UserOutcome::Ignored);
                    }
                    _ if output.ended() != Some(self.tag) => {
                        return Err(format!("{self:?} is told {output:?}"));
                    }
                    _ => {}
                }
                Ok(match *output {
                    Effect::Granted(grant) => UserOutcome::Granted(grant),
                    Effect::Refused { why, mode, .. } => UserOutcome::Refused(why, mode),
                    _ => UserOutcome::Unlocked,
                })
            }

            /// Records the grant of the pending operation.
            pub fn granted(&mut self, grant: &Grant) {
                let key = self.key.unwrap();
                let before =
                    self.held.iter().find(|held| held.key == key).map(|held| (held.mode, held.value));
                let wrote = value_transfer(before.map(|(mode, _)| mode), grant.mode) == ValueTransfer::Write;
                let value = match (grant.value, before) {
                    _ if grant.mode < Mode::CW || grant.status.value_not_valid => None,
                    (Some((bytes, _)), _) => Some(bytes),
                    (None, _) if wrote && self.workload == Workload::One => Some(bytes(self.tag)),
                    (None, before) => {
                        before.filter(|(mode, _)| *mode >= Mode::CW).and_then(|(_, value)| value)
                    }
                };
                self.held.retain(|held| held.key != key);
                self.held.push(UserLock {
                    key,
                    lock: grant.lock,
                    mode: grant.mode,
                    value,
                    token: grant.token,
                });
                (self.state, self.queued) = (UserState::Nothing, None);
            }

            /// Handles the daemon's exit: abandons the pending operation, and keeps only the mode that is safe whether or not it was carried out.
            pub fn interrupted(&mut self) {
                let (key, wanted) = (self.key, self.wanted);
                if self.state == UserState::Converting {
                    for held in self.held.iter_mut().filter(|held| Some(held.key) == key) {
                        let new = wanted.map_or(held.mode, |wanted| held.mode.meet(wanted));
                        let writes = value_transfer(Some(held.mode), new) == ValueTransfer::Write;
                        // Carried out or not, the conversion's value is now current: no other owner can have written since.
                        if writes && self.workload == Workload::One && Some(new) == wanted {
                            held.value = Some(bytes(self.tag));
                        }
                        held.value = held.value.filter(|_| new >= Mode::CW);
                        held.mode = new;
                    }
                }
                if self.state == UserState::Unlocking {
                    self.held.retain(|held| Some(held.key) != key);
                }
                (self.state, self.queued, self.cancels) = (UserState::Nothing, None, None);
            }

            /// The events that reclaim the user's locks from a restarted daemon.
            pub fn reclaims(&self) -> Vec<Event> {
                let declare = |held: &UserLock| {
                    let (owner, transaction) = (self.owner, self.transaction);
                    let request = Request {
                        tag: RECLAIM_TAG_BASE + held.token,
                        owner,
                        transaction,
                        lockspace: held.key.lockspace,
                        parent: None,
                        name: held.key.name,
                        mode: held.mode,
                        scope: Scope::Plain,
                        flags: Flags::NONE,
                        deadline: None,
                    };
                    Event::Declare(Reclaim { request, value: held.value, token: held.token })
                };
                self.held.iter().map(declare).collect()
            }

            /// Records the new id of a reclaimed lock.
            fn declared(&mut self, grant: &Grant) {
                let is_it = |held: &&mut UserLock| {
                    RECLAIM_TAG_BASE + held.token == grant.tag && held.mode == grant.mode
                };
                let held = self.held.iter_mut().find(is_it).expect("what is declared is what is granted");
                held.lock = grant.lock;
            }

            /// Ends the pending operation, leaving the lock in `mode`.
            pub fn finish(&mut self, mode: Option<Mode>) {
                let key = self.key.unwrap();
                match mode {
                    None => self.held.retain(|held| held.key != key),
                    Some(mode) => {
                        self.held.iter_mut().filter(|held| held.key == key).for_each(|held| held.mode = mode);
                    }
                }
                (self.state, self.queued) = (UserState::Nothing, None);
            }
        }

        pub fn bytes(value: u64) -> [u8; 32] {
            let mut bytes = [0; 32];
            bytes[..8].copy_from_slice(&value.to_le_bytes());
            bytes
        }
    };
}
