//! The history of each value block, to check reads that are concurrent with a writer.
//!
//! Invariant: each past value is stored with the time at which it was replaced.

use crate::feature_sim::users::bytes;
use base::Time;
use dlm::Key;
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, Default)]
pub struct ExpectedValue {
    pub value: u64,
    pub is_lost: bool,
    /// The resource had no locks at some point, so it may have been dropped with its value.
    pub may_be_new: bool,
}

impl ExpectedValue {
    fn allows(&self, value: [u8; 32]) -> bool {
        (!self.is_lost && value == bytes(self.value)) || (self.may_be_new && value == bytes(0))
    }
}

#[derive(Default)]
pub struct ValueHistory {
    present: BTreeMap<Key, ExpectedValue>,
    past: BTreeMap<Key, Vec<(Time, ExpectedValue)>>,
}

impl ValueHistory {
    /// The value block that a reader should get now. A resource with no history may have been newly created.
    pub fn at(&self, key: Key) -> ExpectedValue {
        let unseen = ExpectedValue { may_be_new: true, ..ExpectedValue::default() };
        self.present.get(&key).copied().unwrap_or(unseen)
    }

    pub fn change(&mut self, now: Time, key: Key, change: impl FnOnce(&mut ExpectedValue)) {
        let mut truth = self.at(key);
        self.past.entry(key).or_default().push((now, truth));
        change(&mut truth);
        self.present.insert(key, truth);
    }

    /// True if `value` was current at some time since `start`.
    pub fn was(&self, start: Time, key: Key, value: [u8; 32]) -> bool {
        let past = self.past.get(&key).into_iter().flatten().rev();
        let mut seen = past.take_while(|(ended, _)| *ended >= start);
        self.at(key).allows(value) || seen.any(|(_, truth)| truth.allows(value))
    }
}
