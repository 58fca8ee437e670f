//! Counts the usage afresh from one state of the records, and compares it with the counters in the same state.
//!
//! The counters only ever change by differences. So an error that is found stays the same, and can be corrected later.

use super::accounting::{own_subjects, tree_subject};
use super::saved::{self, Saved, Scope};
use super::snapshots::Interval;
use super::{Batch, Namespace, Store};
use crate::model::{Error, Inode, Subject, Usage, decode, record};
use crate::rpc::{Corrections, Miscount};
use prost::Message;
use rustix::io::Errno;
use std::collections::BTreeMap;

/// Takes the records in the order of their keys. Pure.
#[derive(Default)]
pub struct Recount {
    /// The inodes below this number are in the counters.
    counted: u64,
    corrections: u64,
    /// By the key of each counter.
    counters: BTreeMap<Vec<u8>, Miscount>,
}

impl Recount {
    /// The prefixes of the records that it needs, in order.
    pub const PREFIXES: [&[u8]; 6] = [
        record::COUNTED,
        record::CORRECTIONS,
        record::SAVED,
        record::KEPT_BYTES,
        record::USAGE,
        record::INODES,
    ];

    fn counter(&mut self, key: Vec<u8>, subject: Subject) -> &mut Miscount {
        self.counters.entry(key.clone()).or_insert_with(|| Miscount { key, subject, ..Miscount::default() })
    }

    pub fn add(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        match &key[..1] {
            record::COUNTED => self.counted = decode(key, value)?,
            record::CORRECTIONS => self.corrections = decode(key, value)?,
            record::SAVED => {
                let saved = Saved::decode(key, value)?;
                if saved.bytes > 0 {
                    let key = Interval::of(&saved).key();
                    self.counter(key, tree_subject(saved.scope.tree())).recounted.bytes += saved.bytes;
                }
            }
            record::KEPT_BYTES => {
                let subject = tree_subject(Scope(saved::owner_of(key)).tree());
                self.counter(key.to_vec(), subject).recorded.bytes = decode(key, value)?;
            }
            record::USAGE => {
                let subject = Subject { id: saved::owner_of(key), kind: key[key.len() - 1].into() };
                self.counter(key.to_vec(), subject).recorded = decode(key, value)?;
            }
            record::INODES if saved::owner_of(key) < self.counted => {
                let inode: Inode = decode(key, value)?;
                for subject in own_subjects(inode.owner()) {
                    let counter = self.counter(record::subject_key(record::USAGE, subject), subject);
                    counter.recounted = counter.recounted.plus(inode.usage());
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// The counters that are wrong.
    pub fn finish(self) -> Corrections {
        let wrong = self.counters.into_values().filter(|counter| counter.recorded != counter.recounted);
        Corrections { earlier: self.corrections, miscounts: wrong.collect() }
    }
}

impl Miscount {
    /// Whether the counter is one of data that snapshots keep.
    pub fn is_of_snapshots(&self) -> bool {
        self.key.starts_with(record::KEPT_BYTES)
    }
}

impl<S: Store> Namespace<S> {
    /// Does nothing if the counters have been corrected since the recount, by this request or another.
    pub(crate) fn correct_usage(
        &mut self,
        Corrections { earlier, miscounts }: &Corrections,
    ) -> Result<(), Error> {
        let read = |key: &[u8]| Ok::<_, Error>(self.store.read(key)?.unwrap_or_default());
        if decode::<u64>(record::CORRECTIONS, &read(record::CORRECTIONS)?)? != *earlier {
            return Ok(());
        }
        let mut batch = Batch::from([(record::CORRECTIONS.to_vec(), Some((earlier + 1).encode_to_vec()))]);
        for Miscount { key, recorded, recounted, .. } in miscounts {
            let value = match key.get(..1) {
                Some(record::USAGE) => decode::<Usage>(key, &read(key)?)?.plus(*recounted).minus(*recorded),
                Some(record::KEPT_BYTES) => {
                    Usage { bytes: decode(key, &read(key)?)?, inodes: 0 }.plus(*recounted).minus(*recorded)
                }
                _ => return Err(Errno::INVAL.into()),
            };
            let encoded = if key.starts_with(record::USAGE) {
                value.encode_to_vec()
            } else {
                value.bytes.encode_to_vec()
            };
            batch.insert(key.clone(), (value != Usage::default()).then_some(encoded));
        }
        self.commit(batch)
    }

    #[cfg(test)]
    pub(crate) fn recount(&self) -> Corrections {
        let mut recount = Recount::default();
        for prefix in Recount::PREFIXES {
            for (key, value) in self.store.scan(prefix, prefix, usize::MAX).unwrap() {
                recount.add(&key, &value).unwrap();
            }
        }
        recount.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::SnapshotId;
    use crate::model::SubjectKind;
    use crate::namespace::MemoryStore;

    fn add_file(namespace: &mut Namespace<MemoryStore>, ino: u64) {
        let file = Inode { ino, nlink: 1, uid: 7, xattr_bytes: 5_096, ..Inode::default() };
        namespace.commit(Batch::from([(record::inode_key(ino), Some(file.encode_to_vec()))])).unwrap();
    }

    #[test]
    fn wrong_counters_are_found_and_corrected_once_although_they_have_changed_since() {
        let mut namespace = Namespace::open(MemoryStore::default(), 0).unwrap();
        add_file(&mut namespace, 10);
        while !namespace.count_usage().unwrap() {}
        assert_eq!(namespace.recount().miscounts, []);

        let user = Subject::new(SubjectKind::User, 7u32);
        let interval = Interval {
            scope: Scope(3),
            until: SnapshotId(1),
            after: SnapshotId::NONE,
            gaps: Default::default(),
        };
        let wrong = [
            (record::subject_key(record::USAGE, user), Some(Usage { bytes: 50, inodes: 9 }.encode_to_vec())),
            (interval.key(), Some(77u64.encode_to_vec())),
        ];
        namespace.commit(wrong.into()).unwrap();
        let corrections = namespace.recount();
        let found = corrections
            .miscounts
            .iter()
            .map(|found| (found.subject, found.recorded.bytes, found.recounted.bytes));
        assert_eq!(Vec::from_iter(found), [(tree_subject(3), 77, 0), (user, 50, 1_000)]);

        add_file(&mut namespace, 11);
        for _ in 0..2 {
            namespace.correct_usage(&corrections).unwrap();
            assert_eq!(namespace.index.recorded_usage(user), Usage { bytes: 2_000, inodes: 2 });
            assert_eq!(namespace.recount().miscounts, []);
        }
    }
}
