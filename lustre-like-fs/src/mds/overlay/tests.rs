use super::*;
use crate::model::{ObjectId, StoreNumber, record};
use crate::namespace::MemoryStore;
use proptest::prelude::*;

fn overlay() -> Overlay<MemoryStore> {
    Overlay::new(MemoryStore::default(), Arc::default())
}

#[test]
fn a_read_depends_only_on_the_batches_of_its_inode() {
    let (mut overlay, mark) = (overlay(), record::stale_key(ObjectId { ino: 10, stripe: 0 }, StoreNumber(1)));
    for key in [record::name_key(7, b"gone"), record::inode_key(8), record::COUNTERS.to_vec(), mark] {
        overlay.commit(Batch::from([(key, None)])).unwrap();
    }
    assert_eq!(overlay.take_seen(), 4);
    let seen = |key: &[u8]| (overlay.read(key).unwrap(), overlay.take_seen()).1;
    // The second round finds its results in the cache.
    for _ in 0..2 {
        assert_eq!([7, 8, 9, 10].map(|ino| seen(&record::inode_key(ino))), [1, 2, 0, 4]);
        assert_eq!([record::COUNTERS, record::SETTINGS].map(seen), [3, 0]);
        overlay.scan(&record::listing_prefix(7), &record::listing_prefix(7), 1).unwrap();
        assert_eq!(overlay.take_seen(), 1);
    }
    overlay.depend_on(&[record::COUNTERS, record::EPOCH]);
    assert_eq!(overlay.take_seen(), 3);
}

#[test]
fn restricted_work_neither_reads_the_disk_nor_commits_what_it_made_of_a_refusal() {
    let (mut overlay, key) = (overlay(), record::inode_key(7));
    overlay.store.commit(Batch::from([(key.clone(), Some(vec![1]))])).unwrap();
    overlay.restrict();
    assert!(matches!(overlay.read(&key), Err(Error::Uncached)));
    assert!(matches!(overlay.commit(Batch::from([(key.clone(), None)])), Err(Error::Uncached)));
    overlay.cache.fill(&std::mem::take(&mut overlay.store), 0, overlay.release());
    overlay.restrict();
    assert_eq!(overlay.read(&key).unwrap(), Some(vec![1]));
}

fn keys() -> impl Strategy<Value = Vec<u8>> {
    (0u64..2, 0u8..3).prop_map(|(ino, name)| record::xattr_key(ino, &[name]))
}

fn batches() -> impl Strategy<Value = Batch> {
    prop::collection::btree_map(keys(), prop::option::of(prop::collection::vec(any::<u8>(), 1)), 1..3)
}

proptest! {
    /// The log applies batches before the overlay hears of it, and a read of the database may be overtaken by anything.
    #[test]
    fn it_reads_like_a_store_that_has_every_batch(steps in prop::collection::vec((batches(), 0..8, keys(), 1usize..3), 1..40)) {
        let (mut overlay, mut model, mut stored) = (overlay(), MemoryStore::default(), 0);
        let mut slow = (MemoryStore::default(), 0);
        for (batch, step, key, limit) in steps {
            match step {
                0 | 1 => for rows in overlay.batches_after(stored).into_iter().take(limit) {
                    overlay.store.commit((*rows).clone()).unwrap();
                    stored += 1;
                },
                2 => overlay.set_applied(stored),
                3 => overlay.age(),
                4 => {
                    let rows = overlay.store.scan(&[], &[], usize::MAX).unwrap().into_iter();
                    slow = (MemoryStore::default(), overlay.applied);
                    slow.0.commit(rows.map(|(key, value)| (key, Some(value))).collect()).unwrap();
                }
                5 => {
                    let scan = Read::Scan { prefix: key[..9].to_vec(), from: key.clone(), limit };
                    overlay.cache.fill(&slow.0, slow.1, vec![Read::Key(key.clone()), scan]);
                }
                _ => {
                    model.commit(batch.clone()).unwrap();
                    overlay.commit(batch).unwrap();
                }
            }
            prop_assert_eq!(overlay.read(&key).unwrap(), model.read(&key).unwrap());
            for prefix in [&key[..1], &key[..9]] {
                prop_assert_eq!(overlay.scan(prefix, &key, limit).unwrap(), model.scan(prefix, &key, limit).unwrap());
            }
        }
    }
}
