//! The reference model: a flat list of locks, with linear searches and each rule written as it is specified.
//!
//! It may be slow, but must not be clever.

mod operations;

use dlm::mode::{ValueTransfer, value_transfer};
use dlm::{Event, Flags, GrantStatus, Mode, Name, Owner, Refusal, Scope, ScopeKind, Span};
use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq)]
pub enum OperationOutcome {
    Granted { mode: Mode, scope: Scope, status: GrantStatus, value: Option<u8> },
    Refused { why: Refusal, mode: Option<Mode> },
    Done,
    Purged,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Completion {
    pub tag: u64,
    pub outcome: OperationOutcome,
}

#[derive(Clone, Debug)]
pub struct PendingRequest {
    pub tag: u64,
    pub mode: Mode,
    pub scope: Scope,
    pub flags: Flags,
    pub deadline: Option<u64>,
    /// Queue position; smaller is nearer the head.
    pub place: i64,
}

#[derive(Clone, Debug)]
pub struct ModelLock {
    pub key: u64,
    pub owner: Owner,
    pub name: Name,
    pub scope: Scope,
    pub granted: Option<Mode>,
    pub pending: Option<PendingRequest>,
    pub lasting: Flags,
    pub demoted: bool,
    pub orphan: bool,
    pub held_over: bool,
    until: u64,
}

#[derive(Clone, Debug)]
struct ModelValueBlock {
    byte: u8,
    is_valid: bool,
    loss_until: u64,
}

#[derive(Default)]
pub struct ReferenceModel {
    pub locks: Vec<ModelLock>,
    blocks: BTreeMap<Vec<u8>, ModelValueBlock>,
    places: i64,
    now: u64,
    completions: Vec<Completion>,
}

fn meets(one: Scope, other: Scope) -> bool {
    one.meets(other)
}

impl ReferenceModel {
    pub fn handle(&mut self, now: u64, key: Option<u64>, event: &Event) -> Vec<Completion> {
        self.now = now;
        match event {
            Event::Request(request) => self.request(request),
            Event::Convert(convert) => self.convert(key.unwrap_or(0), convert),
            Event::Unlock(unlock) => self.unlock(key.unwrap_or(0), unlock),
            Event::Cancel { tag, owner, .. } => self.cancel(key.unwrap_or(0), *tag, *owner),
            Event::Gone(gone) => self.gone(key, *gone),
            Event::Tick => self.tick(),
            Event::Expire => {}
            Event::Victim { .. } | Event::Value { .. } | Event::Epoch(_) | Event::Floor(_) => {}
            Event::Allow { .. } | Event::Deny { .. } | Event::ValueOf { .. } => {}
            Event::Declare(_) | Event::Declared => {}
        }
        self.forget_idle();
        let mut output = std::mem::take(&mut self.completions);
        for output in &mut output {
            if let OperationOutcome::Refused { why: Refusal::Invalid(text), .. } = &mut output.outcome {
                *text = "";
            }
        }
        output
    }

    pub fn lock(&self, key: u64) -> Option<&ModelLock> {
        self.locks.iter().find(|lock| lock.key == key)
    }

    fn at(&mut self, key: u64) -> &mut ModelLock {
        self.locks.iter_mut().find(|lock| lock.key == key).unwrap()
    }

    pub fn resource_count(&self) -> usize {
        self.blocks.len()
    }

    fn forget_idle(&mut self) {
        let locks = &self.locks;
        let now = self.now;
        self.blocks.retain(|name, block| {
            block.loss_until > now || locks.iter().any(|lock| lock.name.as_bytes() == &name[..])
        });
    }

    fn complete(&mut self, tag: u64, outcome: OperationOutcome) {
        self.completions.push(Completion { tag, outcome });
    }

    fn refuse(&mut self, tag: u64, key: u64, why: Refusal) {
        let mode = self.lock(key).and_then(|lock| lock.granted);
        self.complete(tag, OperationOutcome::Refused { why, mode });
    }

    fn block(&mut self, name: &Name) -> &mut ModelValueBlock {
        let new = ModelValueBlock { byte: 0, is_valid: true, loss_until: 0 };
        self.blocks.entry(name.as_bytes().to_vec()).or_insert(new)
    }

    /// The other locks on the same resource.
    fn others(&self, key: u64) -> impl Iterator<Item = &ModelLock> {
        let name = self.lock(key).unwrap().name;
        self.locks.iter().filter(move |lock| lock.key != key && lock.name == name)
    }

    fn is_free(&self, key: u64, mode: Mode, scope: Scope) -> bool {
        self.others(key).all(|other| {
            other.granted.is_none_or(|granted| granted.goes_with(mode)) || !meets(other.scope, scope)
        })
    }

    fn fitting_mode(&self, key: u64, requested: &PendingRequest) -> Option<Mode> {
        let other = match requested.flags {
            flags if flags.has(Flags::ALTPR) && requested.mode != Mode::PR => Some(Mode::PR),
            flags if flags.has(Flags::ALTCW) && requested.mode != Mode::CW => Some(Mode::CW),
            _ => None,
        };
        let granted = self.lock(key).unwrap().granted;
        let other = other.filter(|other| granted.is_none_or(|granted| !granted.covers(*other)));
        let mut modes = [Some(requested.mode), other].into_iter().flatten();
        modes.find(|mode| self.is_free(key, *mode, requested.scope))
    }

    fn in_the_way(ahead: &PendingRequest, requested: &PendingRequest) -> bool {
        requested.scope.policy() == ScopeKind::Plain
            || !ahead.mode.goes_with(requested.mode) && meets(ahead.scope, requested.scope)
    }

    fn rank(lock: &ModelLock) -> Option<(bool, i64)> {
        Some((lock.granted.is_none(), lock.pending.as_ref()?.place))
    }

    fn mode_at_once(&self, key: u64, requested: &PendingRequest) -> Option<Mode> {
        let is_conversion = self.lock(key).unwrap().granted.is_some();
        let behind = |converting_only: bool| {
            self.others(key).any(|other| {
                let Some(pending) = &other.pending else { return false };
                (other.granted.is_some() || !converting_only) && Self::in_the_way(pending, requested)
            })
        };
        let at_head = requested.flags.has(Flags::HEADQUE);
        let passes = requested.flags.has_any(Flags::NOORDER | Flags::EXPEDITE)
            || match is_conversion {
                true => !requested.flags.has(Flags::QUECVT) || at_head || !behind(true),
                false => !behind(at_head),
            };
        passes.then(|| self.fitting_mode(key, requested)).flatten()
    }

    fn grown(&self, key: u64, mode: Mode, span: Span, desired: Span) -> Span {
        let mut grown = desired;
        for other in self.others(key) {
            let wanted = other.pending.as_ref().map(|pending| (pending.mode, pending.scope));
            for (theirs, scope) in
                [other.granted.map(|granted| (granted, other.scope)), wanted].into_iter().flatten()
            {
                let Scope::Extent { span: theirs_span, .. } = scope else { continue };
                if theirs.goes_with(mode) {
                    continue;
                }
                while grown.first < span.first
                    && theirs_span.meets(Span { first: grown.first, last: span.first - 1 })
                {
                    grown.first += 1;
                }
                while grown.last > span.last
                    && theirs_span.meets(Span { first: span.last + 1, last: grown.last })
                {
                    grown.last -= 1;
                }
            }
        }
        grown
    }

    fn grant(&mut self, key: u64, requested: &PendingRequest, mode: Mode, value: Option<[u8; 32]>) {
        let (old, name) = (self.lock(key).unwrap().granted, self.lock(key).unwrap().name);
        self.at(key).pending = None;
        let scope = match (old, requested.scope) {
            (None, Scope::Extent { span, desired }) => {
                let grown = self.grown(key, mode, span, desired);
                Scope::Extent { span: grown, desired: grown }
            }
            (_, scope) => scope,
        };
        let lock = self.at(key);
        lock.granted = Some(mode);
        lock.scope = scope;
        if old.is_some() && scope == Scope::Plain {
            if requested.flags.has(Flags::PERSISTENT) {
                lock.lasting = lock.lasting | Flags::PERSISTENT;
            } else if requested.flags.has(Flags::TRANSIENT) {
                lock.lasting = lock.lasting.without(Flags::PERSISTENT);
            }
        }
        let was_demoted = std::mem::take(&mut lock.demoted);
        let moves = value_transfer(old, mode);
        if moves == ValueTransfer::Write {
            self.write(&name, requested.flags, value);
        }
        let block = self.block(&name).clone();
        let read = moves == ValueTransfer::Read && requested.flags.has(Flags::VALBLK);
        let status = GrantStatus {
            is_other_mode: mode != requested.mode,
            was_demoted,
            value_not_valid: !block.is_valid,
        };
        self.complete(
            requested.tag,
            OperationOutcome::Granted { mode, scope, status, value: read.then_some(block.byte) },
        );
    }

    fn write(&mut self, name: &Name, flags: Flags, value: Option<[u8; 32]>) {
        let block = self.block(name);
        if flags.has(Flags::IVVALBLK) {
            block.is_valid = false;
        } else if let (true, Some(bytes)) = (flags.has(Flags::VALBLK), value) {
            *block = ModelValueBlock { byte: bytes[0], is_valid: true, loss_until: 0 };
        }
    }

    /// Repeatedly grants the first grantable request, until there is none.
    fn serve(&mut self) {
        loop {
            let mut pending: Vec<_> =
                self.locks.iter().filter_map(|lock| Some((Self::rank(lock)?, lock.key))).collect();
            pending.sort_unstable();
            let next = pending.iter().find_map(|(rank, key)| {
                let requested = self.lock(*key)?.pending.clone()?;
                let stopped = self.others(*key).any(|other| {
                    Self::rank(other).is_some_and(|others| others < *rank)
                        && Self::in_the_way(other.pending.as_ref().unwrap(), &requested)
                });
                let passes = !stopped || requested.flags.has(Flags::NOORDER);
                let mode = self.fitting_mode(*key, &requested).filter(|_| passes)?;
                Some((*key, requested, mode))
            });
            let Some((key, requested, mode)) = next else { return };
            self.grant(key, &requested, mode, None);
        }
    }
}
