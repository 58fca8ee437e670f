//! The one rule by which a copy is given up. Pure.
//!
//! Only [`may_give_up`] makes a [`Permit`]. Without one, no copy leaves its inode's list, and no store removes one.

use super::{ObjectId, StoreNumber};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The stores that are in service, each with the number of its present period of service.
pub type StoreRuns = BTreeMap<StoreNumber, u64>;

/// The result of reading an object from its start to its end.
#[derive(Clone)]
pub struct Comparison {
    /// The copies that had every block, at the latest after their repair.
    pub whole: Vec<StoreNumber>,
    /// The stores when it began.
    pub runs: Arc<StoreRuns>,
}

/// What is known of an object, and of its copy on `store`.
pub struct CopyFacts<'a> {
    pub object: ObjectId,
    pub store: StoreNumber,
    /// The current copies; `None` if no file or snapshot has the object.
    pub current: Option<&'a [StoreNumber]>,
    /// The operator has given the store up, so nothing is left to keep.
    pub is_store_removed: bool,
    /// The copy may have synced changes that the current ones lack.
    pub may_be_newer: bool,
    pub has_damage: bool,
    pub comparison: Option<&'a Comparison>,
    pub runs: &'a StoreRuns,
}

/// Why a copy has to stay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// No other current copy is in service.
    LastInService,
    Damaged,
    MayBeNewer,
    /// No other copy has been read whole since its store, and that of this copy, came into service.
    Uncompared,
}

/// Allows one copy to be given up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Permit {
    object: ObjectId,
    store: StoreNumber,
    /// The copy that has every block, and the run of its store.
    witness: Option<(StoreNumber, u64)>,
}

pub fn may_give_up(facts: &CopyFacts<'_>) -> Result<Permit, Wait> {
    let &CopyFacts { object, store, runs, .. } = facts;
    let permit = |witness| Ok(Permit { object, store, witness });
    let Some(current) = facts.current else { return permit(None) };
    let others = current.iter().filter(|other| **other != store);
    if facts.is_store_removed && others.clone().next().is_some() {
        return permit(None);
    }
    let mut serving = others.filter(|other| runs.contains_key(other)).peekable();
    serving.peek().ok_or(Wait::LastInService)?;
    #[cfg(test)]
    if crate::sim::has(crate::sim::CanaryBug::GivesUpUncompared) {
        return permit(None);
    }
    if facts.has_damage {
        return Err(Wait::Damaged);
    }
    // A store that is away cannot be asked. Its copy can only leave the list, and is judged again when it returns.
    if facts.may_be_newer && runs.contains_key(&store) {
        return Err(Wait::MayBeNewer);
    }
    let comparison = facts.comparison.ok_or(Wait::Uncompared)?;
    let is_unchanged = |store: &StoreNumber| comparison.runs.get(store) == runs.get(store);
    let witness = serving.find(|other| comparison.whole.contains(other) && is_unchanged(other));
    let witness = witness.filter(|_| is_unchanged(&store)).ok_or(Wait::Uncompared)?;
    permit(Some((*witness, runs[witness])))
}

impl CopyFacts<'static> {
    /// For an object that no file or snapshot has, by the committed records.
    pub fn of_unused(object: ObjectId, store: StoreNumber) -> CopyFacts<'static> {
        static NONE: StoreRuns = StoreRuns::new();
        let (current, is_store_removed, may_be_newer, has_damage, comparison) = Default::default();
        CopyFacts {
            object,
            store,
            current,
            is_store_removed,
            may_be_newer,
            has_damage,
            comparison,
            runs: &NONE,
        }
    }
}

impl Permit {
    pub fn object(&self) -> ObjectId {
        self.object
    }

    pub fn store(&self) -> StoreNumber {
        self.store
    }

    /// False once the copy that it relies on has been out of service, or damage has been found.
    pub fn still_holds(&self, runs: &StoreRuns, has_damage: bool) -> bool {
        self.witness.is_none_or(|(store, run)| runs.get(&store) == Some(&run) && !has_damage)
    }
}
