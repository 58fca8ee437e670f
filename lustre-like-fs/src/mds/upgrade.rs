//! Upgrades a metadata store from format 1. No step depends on what an earlier run wrote, so it can be killed and repeated.
//!
//! Format 1 did not know which objects exist. Every file gets all objects of its layout and is marked stale; the ordinary
//! background refresh then records the sizes, and absent objects as holes.

use crate::model::{DentryRecord, EntryName, Error, Inode, ObjectMap, ObjectRecord, decode, record};
use crate::namespace::{MetadataTransaction, Row, Store};

const ROWS_PER_BATCH: usize = 1_024;

pub fn from_format_1<S: Store>(store: &mut S, now: i64) -> Result<(), Error> {
    // All nodes restart for this upgrade, so nothing is open and no request is resent.
    for prefix in [record::OPENS, record::REPLIES] {
        for_each(store, now, prefix, |change, (key, _)| {
            change.erase(key);
            Ok(())
        })?;
    }
    for_each(store, now, record::INODES, |change, (key, value)| {
        let mut inode: Inode = decode(&key, &value)?;
        let Some(layout) = &inode.layout else { return Ok(()) };
        let mut objects: Vec<ObjectRecord> = (0..layout.count()).map(ObjectRecord::new).collect();
        // In format 1, setting a file's mtime also set that of its objects.
        objects.iter_mut().for_each(|object| object.stat.mtime = inode.mtime);
        inode.objects = Some(ObjectMap { objects, ..ObjectMap::default() });
        // More copies could fill the disks, so they wait for `ssi fs migrate`.
        inode.copies = 1;
        if inode.nlink == 0 {
            return change.destroy(&inode);
        }
        change.mark_stale(&mut inode);
        change.put(&inode);
        Ok(())
    })?;
    for_each(store, now, record::NAMES, |change, (key, value)| {
        let inode = change.inode(decode::<DentryRecord>(&key, &value)?.ino)?;
        let place = key[1..]
            .split_first_chunk()
            .map(|(parent, name)| EntryName { parent: u64::from_be_bytes(*parent), name: name.to_vec() });
        change.put(&Inode { last_name: place, ..inode });
        Ok(())
    })
}

fn for_each<S: Store>(
    store: &mut S,
    now: i64,
    prefix: &[u8],
    step: impl Fn(&mut MetadataTransaction<'_, S>, Row) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut from = prefix.to_vec();
    loop {
        let rows = store.scan(prefix, &from, ROWS_PER_BATCH)?;
        let Some((last, _)) = rows.last() else { return Ok(()) };
        from = [last, &[0][..]].concat();
        let mut change = MetadataTransaction::new(store, now, (0, 0), &crate::model::topology::EMPTY);
        rows.into_iter().try_for_each(|row| step(&mut change, row))?;
        let batch = change.into_batch();
        store.commit(batch)?;
    }
}
