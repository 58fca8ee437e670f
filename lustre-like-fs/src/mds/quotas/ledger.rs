//! What counts against quotas besides the usage in the inodes: credit that clients have, and files that are being written. Pure.
//!
//! Invariant: the ledger never counts too little. It may count too much until the next settlement (a recall of all credit),
//! so no request is refused by the ledger alone.

use crate::model::{Subject, Usage};
use crate::rpc::{CREDIT_VALID, ClientId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The most that a client gets beyond its need.
const CREDIT_MAX: Usage = Usage { bytes: 256 << 20, inodes: 4_096 };

pub type UsageBySubject = BTreeMap<Subject, Usage>;

#[derive(Default)]
struct CreditHolder {
    granted: UsageBySubject,
    last_asked: Duration,
}

#[derive(Default)]
pub struct Ledger {
    holders: BTreeMap<ClientId, CreditHolder>,
    /// What the open files had at the last settlement beyond their recorded sizes.
    unrecorded: UsageBySubject,
    /// When the last settlement began.
    pub settled_at: Option<Duration>,
    /// The clients that took part in it.
    answered: BTreeSet<ClientId>,
}

impl Ledger {
    pub fn clients(&self) -> impl Iterator<Item = ClientId> {
        self.holders.keys().copied()
    }

    /// Whether all these clients took part in the last settlement. Only such clients report what they have freed since.
    pub fn has_settled_with(&self, clients: &[ClientId]) -> bool {
        clients.iter().all(|client| self.answered.contains(client))
    }

    pub fn unrecorded(&self, subject: Subject) -> Usage {
        self.unrecorded.get(&subject).copied().unwrap_or_default()
    }

    /// The usage that the inodes do not show yet: outstanding credit and unrecorded writes.
    pub fn pending(&self, subject: Subject) -> Usage {
        let granted = self.holders.values().filter_map(|holder| holder.granted.get(&subject));
        granted.fold(self.unrecorded(subject), |sum, granted| sum.plus(*granted))
    }

    /// Gives a client a share of what the limits of these `subjects` have `left`; `None` if that is less than `needed`.
    pub fn grant(
        &mut self,
        now: Duration,
        client: ClientId,
        subjects: &[Subject],
        left: Usage,
        needed: Usage,
    ) -> Option<Usage> {
        self.holders.entry(client).or_default().last_asked = now;
        let parts = 2 * self.holders.len() as u64;
        let share = left
            .with(CREDIT_MAX, |left, most| if left == u64::MAX { left } else { (left / parts).min(most) });
        let credit = Some(share.with(needed, u64::max)).filter(|credit| left.covers(*credit))?;
        for subject in subjects {
            let granted = self.holders.entry(client).or_default().granted.entry(*subject).or_default();
            *granted = granted.plus(credit);
        }
        Some(credit)
    }

    /// Ends a settlement that started at `began`. The clients that have `answered` have no credit left, and all that they
    /// wrote is recorded or `unrecorded`. The same holds for clients whose credit expired long before.
    pub fn settle(&mut self, began: Duration, answered: &[ClientId], unrecorded: UsageBySubject) {
        self.holders.retain(|_, holder| began < holder.last_asked + 2 * CREDIT_VALID);
        for client in answered {
            self.holders.entry(*client).and_modify(|holder| holder.granted.clear());
        }
        self.answered = answered.iter().copied().collect();
        (self.unrecorded, self.settled_at) = (unrecorded, Some(began));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Limits, SubjectKind};
    use base::{NodeId, Prng};

    /// Clients write with their credit, some miss the settlements, and none of that lets the usage pass the limit.
    #[test]
    fn usage_reaches_the_limit_and_never_passes_it() {
        const LIMIT: u64 = 100_000;
        let (subject, limits) =
            (Subject::new(SubjectKind::User, 7u32), Limits { bytes: Some(LIMIT), inodes: None });
        let clients = [1, 2, 3].map(|node| ClientId { node: NodeId(node), incarnation: 1 });
        let bytes = |bytes| Usage { bytes, inodes: 0 };
        for seed in 0..50 {
            let (mut random, mut ledger, mut credits) = (Prng::new(seed), Ledger::default(), [0; 3]);
            let (mut written, mut recorded) = (0, 0);
            for _ in 0..3_000 {
                let (at, needed) = (random.below(3) as usize, 1 + random.below(200));
                if credits[at] < needed {
                    let left = limits.left(bytes(recorded).plus(ledger.pending(subject)));
                    let credit = ledger.grant(Duration::ZERO, clients[at], &[subject], left, bytes(needed));
                    credits[at] += credit.map_or(0, |credit| credit.bytes);
                }
                if credits[at] >= needed {
                    (credits[at], written) = (credits[at] - needed, written + needed);
                } else {
                    let answered: Vec<usize> = (0..3).filter(|_| !random.one_in(4)).collect();
                    answered.iter().for_each(|at| credits[*at] = 0);
                    let answered: Vec<ClientId> = answered.into_iter().map(|at| clients[at]).collect();
                    ledger.settle(Duration::ZERO, &answered, [(subject, bytes(written - recorded))].into());
                }
                recorded = if random.one_in(50) { written } else { recorded };
                assert!(written <= LIMIT, "seed {seed}: {written}");
            }
            assert!(written > LIMIT - 200, "seed {seed}: {written}");
        }
    }
}
