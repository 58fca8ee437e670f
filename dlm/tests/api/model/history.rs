//! Random histories, and the runner that applies them to the table and the model.
//!
//! Invariant: a step identifies a lock by the tag of the request that created it, so it means the same to the table and the
//! model.

use crate::model::invariants::InvariantChecker;
use crate::model::spec::{Completion, OperationOutcome, ReferenceModel};
use base::{NodeId, Time};
use dlm::{
    Config, Convert, Effect, Event, Flags, LockId, Lockspace, Mode, Name, Owner, PurgeCause, Refusal,
    Request, Scope, Span, Table, Transaction, Unlock,
};
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long an empty resource remembers an invalid value block.
pub const LOSS_KEPT: u64 = 30;

#[derive(Clone, Debug)]
pub enum Step {
    Request { owner: u8, name: u8, mode: u8, flags: u32, at: (u8, u8, u8), timeout: u8 },
    Convert { owner: u8, lock: prop::sample::Index, mode: u8, flags: u32, value: u8, timeout: u8 },
    Unlock { lock: prop::sample::Index, flags: u32, value: u8 },
    Cancel { lock: prop::sample::Index },
    HolderGone { owner: u8 },
    LockGone { lock: prop::sample::Index },
    Down { node: u8, lease: u8 },
    Fenced { node: u8 },
    Orphans { node: u8 },
    Wait { length: u8 },
}

fn flags(of: &'static [Flags]) -> impl Strategy<Value = u32> {
    let none = prop::collection::vec(Just(0u32), 0..1).prop_map(|_| 0);
    let some = prop::collection::vec(prop::sample::select(of.to_vec()), 1..3)
        .prop_map(|flags| flags.into_iter().fold(0, |all, flag| all | flag.0));
    prop_oneof![3 => none, 2 => some]
}

const OF_REQUESTS: &[Flags] = &[
    Flags::NOQUEUE,
    Flags::VALBLK,
    Flags::PERSISTENT,
    Flags::EXPEDITE,
    Flags::NOQUEUEBAST,
    Flags::HEADQUE,
    Flags::NOORDER,
    Flags::ORPHAN,
    Flags::ALTPR,
    Flags::ALTCW,
    Flags::GUARD,
    Flags::TIMEOUT,
    Flags::QUECVT,
];
const OF_CONVERSIONS: &[Flags] = &[
    Flags::NOQUEUE,
    Flags::VALBLK,
    Flags::QUECVT,
    Flags::PERSISTENT,
    Flags::TRANSIENT,
    Flags::IVVALBLK,
    Flags::CONVDEADLK,
    Flags::NODLCKWT,
    Flags::NOQUEUEBAST,
    Flags::HEADQUE,
    Flags::NOORDER,
    Flags::ALTPR,
    Flags::ALTCW,
    Flags::TIMEOUT,
];
const OF_UNLOCKS: &[Flags] = &[Flags::VALBLK, Flags::IVVALBLK, Flags::FORCEUNLOCK];

pub fn step() -> impl Strategy<Value = Step> {
    let lock = || any::<prop::sample::Index>();
    prop_oneof![
        8 => (0u8..6, 0u8..3, 0u8..6, flags(OF_REQUESTS), (0u8..16, 0u8..6, 0u8..9), 0u8..40).prop_map(
            |(owner, name, mode, flags, at, timeout)| Step::Request { owner, name, mode, flags, at, timeout }),
        7 => (0u8..6, lock(), 0u8..6, flags(OF_CONVERSIONS), any::<u8>(), 0u8..40).prop_map(
            |(owner, lock, mode, flags, value, timeout)| Step::Convert { owner, lock, mode, flags, value, timeout }),
        5 => (lock(), flags(OF_UNLOCKS), any::<u8>()).prop_map(|(lock, flags, value)| Step::Unlock { lock, flags, value }),
        1 => lock().prop_map(|lock| Step::Cancel { lock }),
        1 => (0u8..6).prop_map(|owner| Step::HolderGone { owner }),
        1 => lock().prop_map(|lock| Step::LockGone { lock }),
        1 => (1u8..4, 0u8..20).prop_map(|(node, lease)| Step::Down { node, lease }),
        1 => (1u8..4).prop_map(|node| Step::Fenced { node }),
        1 => (1u8..4).prop_map(|node| Step::Orphans { node }),
        1 => (0u8..30).prop_map(|length| Step::Wait { length }),
    ]
}

impl Step {
    /// This step restricted to one name per policy, without flags that bypass the queue.
    pub fn crowded(self) -> Step {
        match self {
            Step::Request { owner, name, mode, at, .. } => {
                Step::Request { owner, name: name % 3, mode, flags: Flags::VALBLK.0, at, timeout: 0 }
            }
            Step::Convert { owner, lock, mode, flags, value, .. } => {
                let flags = flags & (Flags::CONVDEADLK | Flags::VALBLK | Flags::QUECVT).0;
                Step::Convert { owner, lock, mode, flags, value, timeout: 0 }
            }
            Step::HolderGone { .. } | Step::LockGone { .. } | Step::Fenced { .. } => Step::Wait { length: 1 },
            other => other,
        }
    }
}

pub fn owner(number: u8) -> Owner {
    Owner { node: NodeId(u32::from(number % 3) + 1), holder: u64::from(number) }
}

fn scope(name: u8, at: (u8, u8, u8)) -> Scope {
    let (first, length, requested) = (u64::from(at.0), u64::from(at.1), u64::from(at.2));
    let span = Span { first, last: first + length };
    let desired = Span { first: first.saturating_sub(requested), last: span.last + requested };
    match name {
        0 => Scope::Plain,
        1 => Scope::Bits(u64::from(at.0)),
        _ => Scope::Extent { span, desired },
    }
}

/// Applies each step to the table and the model, and compares the results.
pub struct HistoryRunner {
    table: Table,
    spec: ReferenceModel,
    invariants: InvariantChecker,
    now: u64,
    tag: u64,
    /// The table's lock ids, by request tag.
    ids: BTreeMap<u64, LockId>,
}

impl HistoryRunner {
    pub fn new() -> HistoryRunner {
        let config = Config {
            loss_kept: Duration::from_nanos(LOSS_KEPT),
            queue_max: 12,
            locks_per_owner: 20,
            ..Config::default()
        };
        HistoryRunner {
            table: Table::new(config).unwrap(),
            spec: ReferenceModel::default(),
            invariants: InvariantChecker::default(),
            now: 0,
            tag: 0,
            ids: BTreeMap::new(),
        }
    }

    pub fn run(&mut self, steps: &[Step]) -> Result<(), TestCaseError> {
        for step in steps {
            self.tag += 1;
            self.now += 1;
            if let Step::Wait { length } = step {
                self.now += u64::from(*length);
            }
            self.apply(None, Event::Tick)?;
            if let Some((lock, event)) = self.event(step) {
                self.apply(lock, event)?;
            }
        }
        Ok(())
    }

    /// The event of a step, and the model's key of the lock that it refers to.
    fn event(&self, step: &Step) -> Option<(Option<u64>, Event)> {
        let tag = self.tag;
        let deadline = |flags: u32, timeout: u8| {
            (flags & Flags::TIMEOUT.0 != 0 && timeout > 2).then(|| Time(self.now + u64::from(timeout)))
        };
        let pick = |index: &prop::sample::Index| {
            let known: Vec<u64> = self.spec.locks.iter().map(|lock| lock.key).collect();
            (!known.is_empty()).then(|| known[index.index(known.len())])
        };
        let id = |key: u64| self.ids.get(&key).copied().unwrap_or(LockId(u64::MAX));
        let owner_of = |key: u64| self.spec.lock(key).map_or(owner(0), |lock| lock.owner);
        Some(match step {
            Step::Request { owner: by, name, mode, flags, at, timeout } => (
                None,
                Event::Request(Request {
                    tag,
                    owner: owner(*by),
                    transaction: Transaction(0),
                    lockspace: Lockspace(1),
                    parent: None,
                    name: Name::new(&[b'a' + *name]).unwrap(),
                    mode: Mode::ALL[usize::from(*mode)],
                    scope: scope(*name, *at),
                    flags: Flags(*flags),
                    deadline: deadline(*flags, *timeout),
                }),
            ),
            Step::Convert { owner: by, lock, mode, flags, value, timeout } => {
                let key = pick(lock)?;
                // Occasionally convert another owner's lock.
                let owner = if *timeout == 1 { owner(*by) } else { owner_of(key) };
                (
                    Some(key),
                    Event::Convert(Convert {
                        tag,
                        owner,
                        lock: id(key),
                        mode: Mode::ALL[usize::from(*mode)],
                        scope: None,
                        flags: Flags(*flags),
                        value: (*value > 8).then_some([*value; 32]),
                        deadline: deadline(*flags, *timeout),
                    }),
                )
            }
            Step::Unlock { lock, flags, value } => {
                let key = pick(lock)?;
                let value = (*value > 8).then_some([*value; 32]);
                let unlock = Unlock { tag, owner: owner_of(key), lock: id(key), flags: Flags(*flags), value };
                (Some(key), Event::Unlock(unlock))
            }
            Step::Cancel { lock } => {
                let key = pick(lock)?;
                (Some(key), Event::Cancel { tag, owner: owner_of(key), lock: id(key) })
            }
            Step::HolderGone { owner: by } => (None, Event::Gone(PurgeCause::Holder(owner(*by)))),
            Step::LockGone { lock } => {
                let key = pick(lock)?;
                (Some(key), Event::Gone(PurgeCause::Lock(owner_of(key), id(key))))
            }
            Step::Down { node, lease } => {
                let until = Time(self.now + u64::from(*lease));
                (None, Event::Gone(PurgeCause::Down { node: NodeId(u32::from(*node)), until }))
            }
            Step::Fenced { node } => (None, Event::Gone(PurgeCause::Fenced(NodeId(u32::from(*node))))),
            Step::Orphans { node } => (None, Event::Gone(PurgeCause::Orphans(NodeId(u32::from(*node))))),
            Step::Wait { .. } => return None,
        })
    }

    fn apply(&mut self, lock: Option<u64>, event: Event) -> Result<(), TestCaseError> {
        let mut effects = Vec::new();
        self.table.handle(Time(self.now), event, &mut effects);
        let mut expected = self.spec.handle(self.now, lock, &event);
        for effect in &effects {
            match effect {
                Effect::Queued { tag, lock, .. } => {
                    self.ids.entry(*tag).or_insert(*lock);
                }
                Effect::Granted(grant) if !self.ids.values().any(|known| *known == grant.lock) => {
                    self.ids.insert(grant.tag, grant.lock);
                }
                _ => {}
            }
        }
        let mut output: Vec<Completion> = effects.iter().filter_map(Self::completion).collect();
        output.sort_by_key(|output| output.tag);
        expected.sort_by_key(|output| output.tag);
        prop_assert_eq!(output, expected, "at {} {:?}", self.now, event);
        self.compare_locks()?;
        self.invariants.check(&self.table, &effects)
    }

    fn completion(effect: &Effect) -> Option<Completion> {
        let (tag, outcome) = match effect {
            Effect::Granted(grant) => {
                let value = grant.value.map(|(bytes, _)| bytes[0]);
                let (mode, scope, status) = (grant.mode, grant.scope, grant.status);
                (grant.tag, OperationOutcome::Granted { mode, scope, status, value })
            }
            Effect::Refused { tag, why: Refusal::Invalid(_), mode, .. } => {
                (*tag, OperationOutcome::Refused { why: Refusal::Invalid(""), mode: *mode })
            }
            Effect::Refused { tag, why, mode, .. } => {
                (*tag, OperationOutcome::Refused { why: *why, mode: *mode })
            }
            Effect::Done { tag, .. } => (*tag, OperationOutcome::Done),
            Effect::Purged { tag, .. } => ((*tag)?, OperationOutcome::Purged),
            Effect::Queued { .. } | Effect::Blocking { .. } => return None,
        };
        Some(Completion { tag, outcome })
    }

    fn compare_locks(&self) -> Result<(), TestCaseError> {
        let mut there: Vec<_> = self
            .table
            .locks()
            .map(|lock| (lock.lock, lock.owner, lock.granted, lock.wanted, lock.held_over, lock.orphan))
            .collect();
        let mut expected: Vec<_> = self
            .spec
            .locks
            .iter()
            .map(|lock| {
                let wanted = lock.pending.as_ref().map(|pending| pending.mode);
                let id = self.ids.get(&lock.key).copied().unwrap_or(LockId(0));
                (id, lock.owner, lock.granted, wanted, lock.held_over, lock.orphan)
            })
            .collect();
        there.sort_unstable();
        expected.sort_unstable();
        prop_assert_eq!(there, expected);
        prop_assert_eq!(self.table.resource_count() as usize, self.spec.resource_count());
        Ok(())
    }
}
