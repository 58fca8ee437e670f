//! What a read may return. Each item has one writer, whose values grow. A read must give at least the value that was
//! written before it began, unless the writer's node has died before an fsync, and no value that is yet to be written.

use base::NodeId;
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Item {
    /// A block of the table, or a cell of the mapped file.
    Block(u64),
    /// How often the log has the record with this number.
    Record(u64),
    /// The version of the file that is replaced by renames.
    Version,
    /// How often the shrinking file has been truncated.
    Truncations,
}

#[derive(Clone, Copy, Default)]
struct Values {
    writer: Option<NodeId>,
    begun: u64,
    written: u64,
    synced: u64,
    /// How often its writer's node has died.
    deaths: u32,
}

#[derive(Clone, Default)]
pub struct Oracle {
    items: BTreeMap<Item, Values>,
    /// A node that is about to be declared DOWN, so what it still writes may never be seen.
    doomed: Option<NodeId>,
    lock_holder: Option<NodeId>,
    /// The writes that have failed, and must have left nothing behind.
    pub refused: Vec<(Item, u64)>,
}

impl Oracle {
    pub fn new_record(&self) -> u64 {
        self.items.len() as u64 + 1
    }

    /// Returns the value to write.
    pub fn begin_write(&mut self, node: NodeId, item: Item) -> u64 {
        let values = self.items.entry(item).or_default();
        (values.writer, values.begun) = (Some(node), values.begun + 1);
        values.begun
    }

    pub fn end_write(&mut self, item: Item) {
        let values = self.items.get_mut(&item).unwrap();
        if values.writer != self.doomed {
            values.written = values.begun;
        }
    }

    pub fn note_synced(&mut self, item: Item) {
        self.items.entry(item).and_modify(|values| values.synced = values.written);
    }

    pub fn set_doomed(&mut self, node: Option<NodeId>) {
        self.doomed = node;
        self.lock_holder.take_if(|holder| Some(*holder) == node);
        for values in self.items.values_mut().filter(|values| values.writer == node) {
            (values.written, values.deaths) = (values.synced, values.deaths + 1);
        }
    }

    pub fn note_lock(&mut self, node: NodeId, is_held: bool) {
        if self.doomed != Some(node) {
            let before = std::mem::replace(&mut self.lock_holder, is_held.then_some(node));
            assert!(!is_held || before.is_none(), "node {node} gets the file lock of {before:?}");
        }
    }

    pub fn records(&self) -> impl Iterator<Item = Item> {
        self.items.keys().copied().filter(|item| matches!(item, Item::Record(_)))
    }

    /// `before` is the oracle as it was when the read began.
    pub fn check(&self, before: &Oracle, item: Item, value: u64) {
        assert!(!before.refused.contains(&(item, value)), "refused data: {item:?} is {value}");
        let [before, now] = [before, self].map(|oracle| oracle.items.get(&item).copied().unwrap_or_default());
        let least = if before.deaths == now.deaths { before.written } else { before.synced };
        assert!(value >= least, "stale data: {item:?} is {value}, but {least} was written");
        assert!(value <= now.begun, "wrong data: {item:?} is {value}, but only {} was written", now.begun);
    }
}
