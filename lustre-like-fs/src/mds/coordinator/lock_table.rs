//! The cache locks: which client holds which inode in which [`Mode`], and which inodes are contended. Pure.
//!
//! The table also has the delegations of file locks, under numbers that no inode has.

mod holders;

use super::contention::{Contention, InodeAccess};
use crate::model::{FileEvent, FileState};
use crate::rpc::{CacheRequest, ClientId, LockRef, RequestNumber, Revoke, StridedRange};
use dlm::Mode;
use holders::Holders;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

pub struct Holder {
    pub client: ClientId,
    pub mode: Mode,
    #[expect(clippy::box_collection, reason = "few of millions of locks have ranges")]
    ranges: Option<Box<Vec<StridedRange>>>,
    /// The latest request that relies on the lock.
    pub number: RequestNumber,
    pub is_being_revoked: bool,
    /// The client's copy of the inode is good for reading, but not for changing.
    pub is_outdated: bool,
    pub has_voucher: bool,
    turn: Option<Turn>,
    /// The names that the client has changed under the lock, as far as they are flushed.
    changes: u16,
}

impl Holder {
    /// Empty unless this is a range lock.
    pub fn ranges(&self) -> &[StridedRange] {
        self.ranges.as_deref().map_or(&[], Vec::as_slice)
    }

    fn is_released_by(&self, number: RequestNumber) -> bool {
        self.number <= number && !self.is_being_revoked
    }

    /// Whether the lock has to be revoked before another client can be in `state`.
    pub fn excludes(&self, state: FileState) -> bool {
        !FileState::of(self.mode, self.ranges.is_some()).allows(FileEvent::Other(state))
    }
}

/// How far a client's turn in a shared directory has come. The others that take turns revoke its lock only once it is `Over`.
#[derive(Clone, Copy, PartialEq)]
enum Turn {
    Running,
    /// The client has been asked to end it.
    Ending,
    Over,
}

#[derive(Default)]
pub struct LockTable {
    holders: Holders,
    contention: HashMap<u64, Contention>,
    /// Revocations to be sent.
    outbox: BTreeMap<ClientId, Vec<LockRef>>,
    /// The ends of turns, and recalls. They take time, so each has a callback of its own.
    slow: Vec<(ClientId, Revoke)>,
    /// The holder of the last lock that was found to be in the way.
    obstacle: Option<ClientId>,
}

impl LockTable {
    pub fn holders(&self) -> &Holders {
        &self.holders
    }

    pub fn holder(&self, ino: u64, client: ClientId) -> Option<&Holder> {
        self.holders.get(ino, client)
    }

    pub fn other_holders(&self, ino: u64, client: ClientId) -> impl Iterator<Item = &Holder> {
        self.holders.of(ino).iter().filter(move |holder| holder.client != client)
    }

    pub fn is_being_revoked(&self, ino: u64) -> bool {
        self.holders.of(ino).iter().any(|holder| holder.is_being_revoked)
    }

    pub fn is_contended(&self, now: Duration, ino: u64) -> bool {
        self.contention.get(&ino).is_some_and(|contention| contention.is_contended(now))
    }

    /// For a lock that nobody waits for. The caller has to [`LockTable::send`] the result.
    pub fn begin_revocation(&mut self, ino: u64, client: ClientId) -> Option<LockRef> {
        let holder = self.holders.get_mut(ino, client)?;
        (!std::mem::replace(&mut holder.is_being_revoked, true))
            .then_some(LockRef { ino, number: holder.number })
    }

    pub fn send(&mut self, client: ClientId, revoke: Revoke) {
        self.slow.push((client, revoke));
    }

    /// Starts to revoke the locks on `ino` that `conflict`. True if there are none.
    pub fn clear(&mut self, now: Duration, ino: u64, conflict: impl Fn(&Holder) -> bool) -> bool {
        let (mut is_clear, mut counts) = (true, false);
        for holder in self.holders.of_mut(ino).iter_mut().filter(|holder| conflict(holder)) {
            (is_clear, self.obstacle) = (false, Some(holder.client));
            if !std::mem::replace(&mut holder.is_being_revoked, true) {
                self.outbox.entry(holder.client).or_default().push(LockRef { ino, number: holder.number });
                counts |= holder.turn != Some(Turn::Over);
            }
        }
        if counts {
            self.count_revocation(now, ino);
        }
        is_clear
    }

    pub fn take_obstacle(&mut self) -> Option<ClientId> {
        self.obstacle.take()
    }

    pub fn outdate(&mut self, ino: u64) {
        self.holders.of_mut(ino).iter_mut().for_each(|holder| holder.is_outdated = holder.mode == Mode::PR);
    }

    fn count_revocation(&mut self, now: Duration, ino: u64) {
        if self.contention.len() == self.contention.capacity() {
            self.contention.retain(|_, old| !old.has_expired(now));
        }
        self.contention.entry(ino).or_default().count_revocation(now);
    }

    /// Records an access that the server executed.
    pub fn note_use(&mut self, now: Duration, ino: u64, client: ClientId, access: InodeAccess) {
        self.contention.entry(ino).and_modify(|contention| contention.note_use(now, client, access));
    }

    pub fn takes_turns(&self, now: Duration, ino: u64, client: ClientId) -> bool {
        self.contention.get(&ino).is_some_and(|contention| contention.takes_turns(now, client))
    }

    /// Whether `client` has to wait for the end of another's turn, which is then asked for.
    pub fn awaits_turn(&mut self, now: Duration, ino: u64, client: ClientId) -> bool {
        let is_in_turn = |holder: &&mut Holder| {
            holder.client != client
                && !holder.is_being_revoked
                && holder.turn.is_some_and(|turn| turn != Turn::Over)
        };
        if self.takes_turns(now, ino, client)
            && let Some(holder) = self.holders.of_mut(ino).iter_mut().find(is_in_turn)
        {
            if holder.turn.replace(Turn::Ending) == Some(Turn::Running) {
                self.slow.push((holder.client, Revoke { turn: Some(ino), ..Revoke::default() }));
            }
            self.obstacle = Some(holder.client);
            return true;
        }
        false
    }

    /// Makes a new exclusive lock a turn, if its client takes turns.
    pub fn begin_turn(&mut self, now: Duration, ino: u64, client: ClientId) {
        if self.takes_turns(now, ino, client)
            && let Some(holder) =
                self.holders.get_mut(ino, client).filter(|held| held.mode == Mode::EX && held.turn.is_none())
        {
            holder.turn = Some(Turn::Running);
            self.contention.entry(ino).and_modify(|contention| contention.prolong_turns(now));
        }
    }

    pub fn turn_ended(&mut self, client: ClientId, ino: u64) {
        if let Some(holder) = self.holders.get_mut(ino, client).filter(|held| held.turn == Some(Turn::Ending))
        {
            holder.turn = Some(Turn::Over);
        }
    }

    /// Counts names that the client has changed in a directory.
    pub fn count_changes(&mut self, client: ClientId, directory: u64, names: usize) {
        if let Some(holder) = self.holders.get_mut(directory, client) {
            holder.changes = holder.changes.saturating_add(names.try_into().unwrap_or(u16::MAX));
        }
    }

    /// Records a lock. The caller has revoked all conflicting ones.
    pub fn grant(&mut self, ino: u64, client: ClientId, mode: Mode, number: RequestNumber) {
        match self.holders.get_mut(ino, client) {
            Some(held) => (held.mode, held.number) = (mode, held.number.max(number)),
            None => self.holders.insert(
                ino,
                Holder {
                    client,
                    mode,
                    ranges: None,
                    number,
                    is_being_revoked: false,
                    is_outdated: false,
                    has_voucher: false,
                    turn: None,
                    changes: 0,
                },
            ),
        }
    }

    pub fn note_voucher(&mut self, ino: u64, client: ClientId) {
        self.holders.get_mut(ino, client).into_iter().for_each(|held| held.has_voucher = true);
    }

    /// Adds to a lock that is new, or is a range lock already.
    pub fn add_range(&mut self, ino: u64, client: ClientId, range: StridedRange) {
        if let Some(holder) = self.holders.get_mut(ino, client) {
            holder.ranges.get_or_insert_default().push(range);
        }
    }

    pub fn range_holders(&self, ino: u64) -> impl Iterator<Item = ClientId> {
        let holders = self.holders.of(ino).iter();
        holders.filter(|holder| holder.ranges.is_some()).map(|holder| holder.client)
    }

    /// Applies what a request says that its client has given up.
    pub fn take_back(&mut self, client: ClientId, request: &CacheRequest) {
        request.released.iter().for_each(|lock| self.release(client, *lock));
        for lock in &request.lowered {
            if let Some(held) =
                self.holders.get_mut(lock.ino, client).filter(|held| held.is_released_by(lock.number))
            {
                held.mode = FileState::of(held.mode, false).after(FileEvent::Idle).mode();
            }
        }
    }

    /// The client gave a lock up by itself. One that is being revoked stays until that is confirmed.
    pub fn release(&mut self, client: ClientId, lock: LockRef) {
        if self.holder(lock.ino, client).is_some_and(|held| held.is_released_by(lock.number)) {
            self.holders.remove(lock.ino, client);
        }
    }

    pub fn revoked(&mut self, client: ClientId, ino: u64) {
        if let Some(&Holder { turn: Some(_), changes, .. }) = self.holder(ino, client) {
            self.contention.entry(ino).and_modify(|contention| contention.end_turn(client, changes.into()));
        }
        self.holders.remove(ino, client);
    }

    /// Removes these clients' locks from one part: as [`LockTable::release`] does up to a `number`, or else all.
    pub fn release_part(&mut self, part: usize, clients: &[ClientId], number: Option<RequestNumber>) {
        self.holders.remove_in_part(part, |held| {
            clients.binary_search(&held.client).is_ok()
                && number.is_none_or(|number| held.is_released_by(number))
        });
    }

    pub fn remove_client(&mut self, client: ClientId) {
        self.outbox.remove(&client);
        self.holders.remove_client(client);
    }

    pub fn take_revocations(&mut self) -> Vec<(ClientId, Revoke)> {
        let locks = std::mem::take(&mut self.outbox).into_iter();
        locks
            .map(|(client, locks)| (client, Revoke { locks, ..Revoke::default() }))
            .chain(self.slow.drain(..))
            .collect()
    }
}
