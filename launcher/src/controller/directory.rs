//! The values that the ranks of a job publish through PMIx. Pure.
//!
//! Open MPI keeps its service names here. It also connects two groups of ranks this way: each publishes a value that is
//! read once, and waits for that of the other.

use crate::protocol::{Lookup, Publish, PublishedValue, Reply, ResultCode, WorldRank};
use base::Time;
use std::collections::{HashMap, VecDeque};
use std::time::Duration;

const BYTES_MAX: usize = 256 << 20;
/// The bytes that each entry counts against the size limit, besides its key and data.
const ENTRY_OVERHEAD: usize = 256;

#[derive(Debug, thiserror::Error)]
#[error("the published names and values exceed {} MiB; unpublish some", BYTES_MAX >> 20)]
pub struct DirectoryFull;

/// The destination of a request's reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplyAddress {
    pub agent: u32,
    pub id: u64,
    pub member: WorldRank,
}

struct StoredValue {
    entry: PublishedValue,
    read_once: bool,
}

struct PendingLookup {
    caller: ReplyAddress,
    keys: Vec<String>,
    deadline: Option<Time>,
}

/// The job's published values, and the lookups that wait for them.
#[derive(Default)]
pub struct PublishedValues {
    /// The published values by key. No queue is empty, and only read-once values queue up: several clients may be
    /// connecting to one port.
    values: HashMap<String, VecDeque<StoredValue>>,
    bytes: usize,
    /// The lookups that wait for values, oldest first.
    waiters: Vec<PendingLookup>,
}

fn cost(entry: &PublishedValue) -> usize {
    ENTRY_OVERHEAD + entry.key.len() + entry.data.len()
}

impl PublishedValues {
    pub fn publish(
        &mut self,
        publisher: WorldRank,
        Publish { entries, read_once }: Publish,
    ) -> Result<ResultCode, DirectoryFull> {
        let is_taken = |entry: &PublishedValue| {
            self.values.get(&entry.key).is_some_and(|queue| !(read_once && queue[0].read_once))
        };
        if entries.iter().any(is_taken) {
            return Ok(ResultCode::Duplicate);
        }
        self.bytes = Some(self.bytes + entries.iter().map(cost).sum::<usize>())
            .filter(|bytes| *bytes <= BYTES_MAX)
            .ok_or(DirectoryFull)?;
        for entry in entries {
            let entry = PublishedValue { publisher: Some(publisher), ..entry };
            self.values.entry(entry.key.clone()).or_default().push_back(StoredValue { entry, read_once });
        }
        Ok(ResultCode::Done)
    }

    /// Without keys, removes all that `rank` has published.
    pub fn unpublish(&mut self, rank: WorldRank, keys: &[String]) -> ResultCode {
        let is_known = keys.iter().all(|key| self.values.contains_key(key));
        let is_named = |entry: &PublishedValue| {
            if keys.is_empty() { entry.publisher == Some(rank) } else { keys.contains(&entry.key) }
        };
        self.values.retain(|_, queue| {
            self.bytes -= queue
                .iter()
                .map(|stored| &stored.entry)
                .filter(|entry| is_named(entry))
                .map(cost)
                .sum::<usize>();
            queue.retain(|stored| !is_named(&stored.entry));
            !queue.is_empty()
        });
        if is_known { ResultCode::Done } else { ResultCode::NotFound }
    }

    /// Looks published values up. `None` if the reply will come later, from [`PublishedValues::due`].
    pub fn lookup(&mut self, now: Time, caller: ReplyAddress, lookup: Lookup) -> Option<Reply> {
        if !lookup.wait {
            return Some(self.read(&lookup.keys));
        }
        let timeout =
            Some(Duration::from_secs(lookup.timeout_seconds.into())).filter(|timeout| !timeout.is_zero());
        self.waiters.push(PendingLookup {
            caller,
            keys: lookup.keys,
            deadline: timeout.map(|timeout| now + timeout),
        });
        None
    }

    fn read(&mut self, keys: &[String]) -> Reply {
        let mut entries = Vec::new();
        for key in keys {
            let Some(queue) = self.values.get_mut(key) else { continue };
            entries.push(queue[0].entry.clone());
            if queue[0].read_once {
                self.bytes -= cost(&queue[0].entry);
                queue.pop_front();
            }
            if queue.is_empty() {
                self.values.remove(key);
            }
        }
        if entries.is_empty() { ResultCode::NotFound.into() } else { Reply { entries, ..Reply::default() } }
    }

    pub fn deadline(&self) -> Option<Time> {
        self.waiters.iter().filter_map(|waiter| waiter.deadline).min()
    }

    /// The replies to the lookups that need not wait any longer.
    pub fn due(&mut self, now: Time) -> Vec<(ReplyAddress, Reply)> {
        let mut replies = Vec::new();
        for waiter in std::mem::take(&mut self.waiters) {
            if waiter.keys.iter().all(|key| self.values.contains_key(key)) {
                replies.push((waiter.caller, self.read(&waiter.keys)));
            } else if waiter.deadline.is_some_and(|deadline| deadline <= now) {
                replies.push((waiter.caller, ResultCode::TimedOut.into()));
            } else {
                self.waiters.push(waiter);
            }
        }
        replies
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn publish(directory: &mut PublishedValues, data: &'static str, read_once: bool) -> ResultCode {
        let entries =
            vec![PublishedValue { key: "key".into(), data: data.into(), ..PublishedValue::default() }];
        directory.publish(WorldRank::default(), Publish { entries, read_once }).unwrap()
    }

    fn lookup(directory: &mut PublishedValues, id: u64, wait: bool) -> Option<Reply> {
        let lookup = Lookup { keys: vec!["key".into()], wait, timeout_seconds: 5 };
        directory.lookup(Time(0), ReplyAddress { agent: 0, id, member: WorldRank::default() }, lookup)
    }

    #[test]
    fn a_name_stays_until_it_is_unpublished() {
        let mut directory = PublishedValues::default();
        assert_eq!(lookup(&mut directory, 0, false), Some(ResultCode::NotFound.into()));
        assert_eq!(
            ["a", "b"].map(|data| publish(&mut directory, data, false)),
            [ResultCode::Done, ResultCode::Duplicate]
        );
        assert_eq!(
            [0, 1].map(|id| lookup(&mut directory, id, false).unwrap().entries.remove(0).data),
            ["a"; 2]
        );
        let outcomes = [0, 1].map(|_| directory.unpublish(WorldRank::default(), &["key".into()]));
        assert_eq!((outcomes, directory.bytes), ([ResultCode::Done, ResultCode::NotFound], 0));
    }

    #[test]
    fn values_that_are_read_once_go_to_the_waiters_in_order() {
        let mut directory = PublishedValues::default();
        assert_eq!([1, 2, 3].map(|id| lookup(&mut directory, id, true)), [None, None, None]);
        assert_eq!(["a", "b"].map(|data| publish(&mut directory, data, true)), [ResultCode::Done; 2]);
        let served = directory
            .due(Time(0))
            .into_iter()
            .map(|(caller, mut reply)| (caller.id, reply.entries.remove(0).data));
        assert_eq!(served.collect::<Vec<_>>(), [(1, "a".into()), (2, "b".into())]);
        let late = directory.due(directory.deadline().unwrap());
        assert_eq!((late[0].0.id, late[0].1.outcome(), directory.bytes), (3, ResultCode::TimedOut, 0));
    }
}
