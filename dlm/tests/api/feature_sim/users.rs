//! Simulated lock users, which request, hold, convert and release locks at random.
//!
//! Invariant: a user has one pending operation at a time.

use base::{NodeId, Prng, Time};
use dlm::{
    Convert, Event, Flags, Key, LockId, Lockspace, Mode, Name, Owner, Request, Scope, ScopeKind, Span,
    Transaction, Unlock,
};

/// The lockspace whose locks guard storage.
pub const GUARDED: Lockspace = Lockspace(2);
const KEYS: u64 = 6;
/// Maximum number of ancestor locks.
const ANCESTORS_MAX: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum UserState {
    Nothing,
    Requesting,
    Holding,
    Converting,
    Unlocking,
}

#[derive(Clone, Debug)]
pub struct User {
    pub owner: Owner,
    pub state: UserState,
    pub key: Option<Key>,
    pub lock: Option<LockId>,
    pub mode: Option<Mode>,
    pub scope: Option<Scope>,
    pub tag: u64,
    /// The current lock is PERSISTENT.
    pub is_persistent: bool,
    /// The pending request adopts an orphan.
    pub adopts: bool,
    /// The ancestors of the current lock; the last is its parent.
    pub ancestors: Vec<(Key, LockId, Mode, Scope)>,
}

/// A PERSISTENT lock whose user has exited.
#[derive(Clone, Copy, Debug)]
pub struct OrphanLock {
    pub owner: Owner,
    pub key: Key,
    pub mode: Mode,
    pub lock: LockId,
}

impl User {
    pub fn new(node: NodeId, holder: u64) -> User {
        let owner = Owner { node, holder };
        User {
            owner,
            state: UserState::Nothing,
            key: None,
            lock: None,
            mode: None,
            scope: None,
            tag: 0,
            is_persistent: false,
            adopts: false,
            ancestors: Vec::new(),
        }
    }

    /// The user's next operation. `value` is the value block to write.
    pub fn step(&mut self, prng: &mut Prng, now: Time, tag: u64, value: u64, last: bool) -> Option<Event> {
        match self.state {
            UserState::Nothing if !last => Some(self.request(prng, now, tag)),
            UserState::Holding
                if !last && self.ancestors.len() < ANCESTORS_MAX && !self.is_persistent && prng.one_in(4) =>
            {
                let above = self.key.zip(self.lock).zip(self.mode).zip(self.scope);
                self.ancestors.extend(above.map(|(((key, lock), mode), scope)| (key, lock, mode, scope)));
                Some(self.request(prng, now, tag))
            }
            UserState::Holding if !last && prng.one_in(2) => Some(self.convert(prng, tag, value)),
            UserState::Holding => Some(self.unlock(tag, value)),
            _ => None,
        }
    }

    fn mode(prng: &mut Prng) -> Mode {
        let modes = [Mode::NL, Mode::CR, Mode::CW, Mode::PR, Mode::PR, Mode::PW, Mode::EX, Mode::EX];
        modes[prng.below(8) as usize]
    }

    fn request(&mut self, prng: &mut Prng, now: Time, tag: u64) -> Event {
        let number = prng.below(if self.ancestors.is_empty() { KEYS } else { KEYS / 2 });
        let space = if number < KEYS / 2 { Lockspace(1) } else { GUARDED };
        let kind = [None, None, None, Some(ScopeKind::Extent), Some(ScopeKind::Bits)][prng.below(5) as usize];
        let scope = kind.map_or(Scope::Plain, |policy| some_scope(policy, prng));
        let kind = ["r", "b", "e"][kind.map_or(0, |kind| 1 + usize::from(kind == ScopeKind::Extent))];
        let number = if kind == "r" { number } else { number / 2 };
        let name = Name::new(format!("{kind}{number}").as_bytes()).unwrap();
        let parent = self.ancestors.last().copied();
        let key = parent.map_or(Key::new(space, name), |(above, ..)| above.child(name));
        let mut flags = Flags::VALBLK;
        if prng.one_in(5) {
            flags = flags | Flags::NOQUEUE;
        }
        (self.is_persistent, self.adopts) =
            (prng.one_in(4) && parent.is_none() && scope == Scope::Plain, false);
        if self.is_persistent {
            flags = flags | Flags::PERSISTENT;
        }
        let timeout = Time(now.0 + 2_000 + prng.below(20_000));
        let deadline = prng.one_in(6).then_some(timeout);
        let mode = Self::mode(prng);
        (self.state, self.key, self.tag) = (UserState::Requesting, Some(key), tag);
        Event::Request(Request {
            tag,
            owner: self.owner,
            transaction: Transaction(0),
            lockspace: key.lockspace,
            parent: parent.map(|(_, lock, ..)| lock),
            name,
            mode,
            scope,
            flags,
            deadline,
        })
    }

    /// Replaces the user with a new one, and returns the orphan that it leaves, if any.
    pub fn exit(&mut self, holder: u64) -> Option<OrphanLock> {
        let held = self.lock.zip(self.mode).zip(self.key);
        let stays = self.is_persistent && matches!(self.state, UserState::Holding | UserState::Converting);
        let owner = self.owner;
        *self = User::new(owner.node, holder);
        held.filter(|_| stays).map(|((lock, mode), key)| OrphanLock { owner, key, mode, lock })
    }

    /// Requests the adoption of an orphan.
    pub fn adopt(&mut self, tag: u64, orphan: &OrphanLock) -> Event {
        let Key { lockspace, name, .. } = orphan.key;
        (self.state, self.key, self.tag) = (UserState::Requesting, Some(orphan.key), tag);
        (self.is_persistent, self.adopts) = (false, true);
        Event::Request(Request {
            tag,
            owner: self.owner,
            transaction: Transaction(0),
            lockspace,
            parent: None,
            name,
            mode: orphan.mode,
            scope: Scope::Plain,
            flags: Flags::ORPHAN | Flags::VALBLK,
            deadline: None,
        })
    }

    /// Ends the current lock and makes its parent the current one.
    pub fn return_to_parent(&mut self) {
        (self.state, self.lock, self.is_persistent) = (UserState::Nothing, None, false);
        if let Some((key, lock, mode, scope)) = self.ancestors.pop() {
            (self.state, self.key, self.lock) = (UserState::Holding, Some(key), Some(lock));
            (self.mode, self.scope) = (Some(mode), Some(scope));
        }
    }

    fn convert(&mut self, prng: &mut Prng, tag: u64, value: u64) -> Event {
        (self.state, self.tag) = (UserState::Converting, tag);
        let noqueue = if prng.one_in(5) { Flags::NOQUEUE } else { Flags::NONE };
        let mode = Self::mode(prng);
        let has_less = self.mode.is_some_and(|held| held.covers(mode)) && prng.one_in(2);
        let scope = self.scope.filter(|_| has_less).map(|scope| part_of(scope, prng));
        Event::Convert(Convert {
            tag,
            owner: self.owner,
            lock: self.lock.unwrap(),
            mode,
            scope,
            flags: Flags::VALBLK | noqueue,
            value: Some(bytes(value)),
            deadline: None,
        })
    }

    fn unlock(&mut self, tag: u64, value: u64) -> Event {
        (self.state, self.tag) = (UserState::Unlocking, tag);
        let (owner, lock) = (self.owner, self.lock.unwrap());
        Event::Unlock(Unlock { tag, owner, lock, flags: Flags::VALBLK, value: Some(bytes(value)) })
    }
}

/// A random scope. An extent's required range is short, and its desired range is larger.
fn some_scope(policy: ScopeKind, prng: &mut Prng) -> Scope {
    if policy == ScopeKind::Bits {
        return Scope::Bits(1 + prng.below(15));
    }
    let first = 10 + prng.below(30);
    let span = Span { first, last: first + prng.below(8) };
    let desired = Span { first: span.first - prng.below(10), last: span.last + prng.below(20) };
    Scope::Extent { span, desired }
}

/// A random subset of a scope.
fn part_of(scope: Scope, prng: &mut Prng) -> Scope {
    match scope {
        Scope::Plain => Scope::Plain,
        Scope::Bits(bits) => Scope::Bits(1 << bits.trailing_zeros()),
        Scope::Extent { span, .. } => {
            let first = span.first + prng.below(1 + span.last - span.first);
            Scope::extent(first, span.last)
        }
    }
}

pub fn bytes(value: u64) -> [u8; 32] {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&value.to_le_bytes());
    bytes
}
