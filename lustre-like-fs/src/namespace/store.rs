//! What the namespace is kept in: an ordered map of small records, changed by atomic batches.

use crate::model::{Error, ListingRecord, decode, record};
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};

/// The records to write (`Some`) and to remove (`None`) together.
pub type Batch = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// A record as it is read: its key and its value.
pub type Row = (Vec<u8>, Vec<u8>);

/// An ordered map with atomic batches.
pub trait Store: Send + 'static {
    /// The value at `key`.
    ///
    /// # Errors
    /// The store's files cannot be read.
    fn read(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error>;

    /// At most `limit` rows with this prefix, from key `from` on, in order.
    ///
    /// # Errors
    /// The store's files cannot be read.
    fn scan(&self, prefix: &[u8], from: &[u8], limit: usize) -> Result<Vec<Row>, Error>;

    /// At most `limit` names of a directory, with their cookies.
    #[doc(hidden)]
    fn names_after(
        &self,
        directory: u64,
        cookie: u64,
        limit: usize,
    ) -> Result<Vec<(u64, ListingRecord)>, Error> {
        scan_names(directory, cookie, |prefix, from| self.scan(prefix, from, limit))
    }

    /// Writes and removes all of `batch`, or nothing.
    ///
    /// # Errors
    /// The store's files cannot be written; nothing has changed.
    fn commit(&mut self, batch: Batch) -> Result<(), Error>;
}

/// Decodes the names that `scan` finds after a cookie.
pub(super) fn scan_names(
    directory: u64,
    cookie: u64,
    scan: impl FnOnce(&[u8], &[u8]) -> Result<Vec<Row>, Error>,
) -> Result<Vec<(u64, ListingRecord)>, Error> {
    let rows =
        scan(&record::listing_prefix(directory), &record::listing_key(directory, cookie.saturating_add(1)))?;
    rows.into_iter().map(|(key, value)| Ok((record::cookie_of(&key), decode(&key, &value)?))).collect()
}

/// A store in memory, for tests.
#[derive(Debug, Default)]
pub struct MemoryStore {
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Store for MemoryStore {
    fn read(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        Ok(self.rows.get(key).cloned())
    }

    fn scan(&self, prefix: &[u8], from: &[u8], limit: usize) -> Result<Vec<Row>, Error> {
        let rows = self.rows.range(from.to_vec()..).take_while(|(key, _)| key.starts_with(prefix));
        Ok(rows.take(limit).map(|(key, value)| (key.clone(), value.clone())).collect())
    }

    fn commit(&mut self, batch: Batch) -> Result<(), Error> {
        for (key, value) in batch {
            put_or_remove(&mut self.rows, key, value);
        }
        Ok(())
    }
}

impl Store for Box<dyn Store> {
    fn read(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        (**self).read(key)
    }

    fn scan(&self, prefix: &[u8], from: &[u8], limit: usize) -> Result<Vec<Row>, Error> {
        (**self).scan(prefix, from, limit)
    }

    fn commit(&mut self, batch: Batch) -> Result<(), Error> {
        (**self).commit(batch)
    }
}

pub fn read_record<M: Message + Default>(store: &dyn Store, key: &[u8]) -> Result<Option<M>, Error> {
    store.read(key)?.map(|value| decode(key, &value)).transpose()
}

pub(super) fn decoded<M: Message + Default>(value: Option<&[u8]>) -> M {
    M::decode(value.unwrap_or_default()).unwrap_or_default()
}

pub(super) fn set<T: Ord>(members: &mut BTreeSet<T>, member: T, present: bool) {
    if present {
        members.insert(member);
    } else {
        members.remove(&member);
    }
}

/// Inserts the value, or removes the key if there is none.
pub fn put_or_remove<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}

pub(super) fn store<K: Ord, M: Message + Default>(
    records: &mut BTreeMap<K, M>,
    key: K,
    value: Option<&[u8]>,
) {
    put_or_remove(records, key, value.is_some().then(|| decoded(value)));
}
