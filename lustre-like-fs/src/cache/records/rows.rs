//! The records that are cached under one lock. Pure.
//!
//! Most locks cover only an inode, and a directory's may cover thousands of names. Those two kinds have places of their
//! own, because an ordered map of encoded records takes more time and memory than all else that is done with them.

use super::summary::InodeSummary;
use crate::model::{DentryRecord, Inode, ListingRecord, record};
use prost::Message;
use std::borrow::Cow;
use std::cell::OnceCell;
use std::collections::{BTreeMap, HashMap, btree_map, hash_map};
use std::ops::Bound;

/// The estimated memory of a record, besides its bytes.
const ROW_BYTES: usize = 128;

/// In all its parts, `None` stands for a record that is known to be absent.
#[derive(Default)]
pub struct Rows {
    inode: Option<Option<Vec<u8>>>,
    /// Made when it is first used, and dropped with `inode`.
    summary: OnceCell<Option<InodeSummary>>,
    names: Option<Box<Names>>,
    others: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// Without the names.
    bytes: usize,
}

#[derive(Default)]
struct Names {
    links: HashMap<Vec<u8>, Option<DentryRecord>>,
    /// By cookie.
    listing: BTreeMap<u64, Option<ListingRecord>>,
    /// A record did not decode. The server then has to answer, and reports that.
    is_damaged: bool,
    bytes: usize,
}

/// The name in a [`record::name_key`], after the kind and the directory's number.
fn name_of(key: &[u8]) -> &[u8] {
    key.get(1 + size_of::<u64>()..).unwrap_or_default()
}

fn row_bytes(key: &[u8], value: &Option<Vec<u8>>) -> usize {
    ROW_BYTES + key.len() + value.as_ref().map_or(0, Vec::len)
}

fn listed_bytes(listed: &Option<ListingRecord>) -> usize {
    ROW_BYTES + listed.as_ref().map_or(0, |listed| listed.name.len())
}

fn encoded(record: &Option<impl Message>) -> Option<Cow<'_, [u8]>> {
    record.as_ref().map(|record| record.encode_to_vec().into())
}

impl Names {
    fn decode<M: Message + Default>(&mut self, value: Option<Vec<u8>>) -> Option<M> {
        M::decode(&value?[..]).inspect_err(|_| self.is_damaged = true).ok()
    }

    fn set_link(&mut self, name: Vec<u8>, link: Option<DentryRecord>) {
        let bytes = ROW_BYTES + name.len();
        self.bytes += self.links.insert(name, link).map_or(bytes, |_| 0);
    }

    fn set_listed(&mut self, cookie: u64, listed: Option<ListingRecord>) {
        self.bytes += listed_bytes(&listed);
        self.bytes -= self.listing.insert(cookie, listed).map_or(0, |old| listed_bytes(&old));
    }

    /// Adds an entry of the listing and the record of its name, each unless it is known.
    fn add_listed(&mut self, cookie: u64, value: Option<Vec<u8>>) {
        let listed: Option<ListingRecord> = self.decode(value);
        let btree_map::Entry::Vacant(place) = self.listing.entry(cookie) else { return };
        self.bytes += listed_bytes(&listed);
        if let Some(ListingRecord { ino, kind, name }) = place.insert(listed)
            && let hash_map::Entry::Vacant(place) = self.links.entry(name.clone())
        {
            self.bytes += ROW_BYTES + name.len();
            place.insert(Some(DentryRecord { ino: *ino, kind: *kind, cookie }));
        }
    }
}

impl Rows {
    pub fn bytes(&self) -> usize {
        self.bytes + self.names.as_ref().map_or(0, |names| names.bytes)
    }

    pub fn summary(&self) -> Option<&InodeSummary> {
        let record = self.inode.as_ref()?.as_deref()?;
        self.summary.get_or_init(|| Inode::decode(record).ok().as_ref().map(InodeSummary::of)).as_ref()
    }

    pub fn has_damaged_names(&self) -> bool {
        self.names.as_ref().is_some_and(|names| names.is_damaged)
    }

    pub fn get(&self, key: &[u8]) -> Option<Option<Cow<'_, [u8]>>> {
        let value = match &key[..1] {
            record::NAMES => return self.names.as_ref()?.links.get(name_of(key)).map(encoded),
            record::LISTINGS => {
                return self.names.as_ref()?.listing.get(&record::cookie_of(key)).map(encoded);
            }
            record::INODES => self.inode.as_ref()?,
            _ => self.others.get(key)?,
        };
        Some(value.as_deref().map(Cow::Borrowed))
    }

    pub fn set(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) {
        match &key[..1] {
            record::NAMES => {
                let names = self.names.get_or_insert_default();
                let link = names.decode(value);
                names.set_link(name_of(&key).into(), link);
            }
            record::LISTINGS => {
                let names = self.names.get_or_insert_default();
                let listed = names.decode(value);
                names.set_listed(record::cookie_of(&key), listed);
            }
            kind => {
                self.forget(&key);
                self.bytes += row_bytes(&key, &value);
                match kind {
                    record::INODES => self.inode = Some(value),
                    _ => drop(self.others.insert(key, value)),
                }
            }
        }
    }

    /// Adds a record unless it is known. An entry of a listing also gives the record of its name.
    pub fn add(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) {
        if key.starts_with(record::LISTINGS) {
            self.names.get_or_insert_default().add_listed(record::cookie_of(&key), value);
        } else if self.get(&key).is_none() {
            self.set(key, value);
        }
    }

    pub fn forget(&mut self, key: &[u8]) {
        match (&key[..1], self.names.as_deref_mut()) {
            (record::NAMES, Some(Names { links, bytes, .. })) => {
                *bytes -= links.remove(name_of(key)).map_or(0, |_| ROW_BYTES + name_of(key).len());
                if links.len() + 16 < links.capacity() / 8 {
                    links.shrink_to(2 * links.len());
                }
            }
            (record::LISTINGS, Some(Names { listing, bytes, .. })) => {
                *bytes -= listing.remove(&record::cookie_of(key)).map_or(0, |old| listed_bytes(&old))
            }
            (record::INODES, _) => {
                self.summary.take();
                self.bytes -= self.inode.take().map_or(0, |old| row_bytes(key, &old));
            }
            _ => self.bytes -= self.others.remove(key).map_or(0, |old| row_bytes(key, &old)),
        }
    }

    /// The records with a prefix from a key on, for other kinds than the inode and the names.
    pub fn range<'a>(
        &'a self,
        prefix: Vec<u8>,
        from: &[u8],
    ) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + use<'a> {
        let rows = self.others.range::<[u8], _>((Bound::Included(from), Bound::Unbounded));
        let rows = rows.take_while(move |(key, _)| key.starts_with(&prefix));
        rows.filter_map(|(key, value)| Some((&key[..], value.as_deref()?)))
    }

    pub fn names_after(&self, cookie: u64) -> impl Iterator<Item = (u64, &ListingRecord)> {
        let listing =
            self.names.iter().flat_map(move |names| names.listing.range(cookie.saturating_add(1)..));
        listing.filter_map(|(cookie, listed)| Some((*cookie, listed.as_ref()?)))
    }

    /// Drops all but the names that exist, up to the cookie `last`.
    pub fn keep_names(&mut self, last: u64) {
        *self = Rows { names: self.names.take(), ..Rows::default() };
        let Some(Names { links, listing, bytes, .. }) = self.names.as_deref_mut() else { return };
        let dropped = links.extract_if(|_, link| link.as_ref().is_none_or(|link| link.cookie > last));
        dropped.for_each(|(name, _)| *bytes -= ROW_BYTES + name.len());
        listing.retain(|cookie, listed| {
            let stays = listed.is_some() && *cookie <= last;
            *bytes -= if stays { 0 } else { listed_bytes(listed) };
            stays
        });
    }

    /// Adds the names of `older`, except where these rows know better.
    pub fn add_names(&mut self, older: Rows) {
        let Some(own) = std::mem::replace(&mut self.names, older.names) else { return };
        let names = self.names.get_or_insert_default();
        names.is_damaged |= own.is_damaged;
        own.links.into_iter().for_each(|(name, link)| names.set_link(name, link));
        own.listing.into_iter().for_each(|(cookie, listed)| names.set_listed(cookie, listed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    fn row(kind: u8, number: u8, ino: u64) -> (Vec<u8>, Vec<u8>) {
        let (name, cookie) = (vec![number; 1 + usize::from(number)], u64::from(number));
        match kind {
            0 => (record::name_key(7, &name), DentryRecord { ino, kind: 1, cookie }.encode_to_vec()),
            1 => (record::listing_key(7, cookie), ListingRecord { ino, kind: 1, name }.encode_to_vec()),
            2 => (record::inode_key(7), Inode { ino, ..Inode::default() }.encode_to_vec()),
            _ => (record::xattr_key(7, &name), ino.encode_to_vec()),
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn rows_behave_like_one_map(steps in prop::collection::vec((0..5, 0u8..4, 0u8..3, 0u64..300), 0..40)) {
            let (mut rows, mut model) = (Rows::default(), BTreeMap::new());
            let keys = Vec::from_iter((0..12).map(|at| row(at / 3, at % 3, 0).0));
            for (step, kind, number, ino) in steps {
                let (key, value) = row(kind, number, ino);
                let value = (step != 0).then_some(value);
                match step {
                    0 | 1 => drop((rows.set(key.clone(), value.clone()), model.insert(key, value))),
                    2 => drop((rows.forget(&key), model.remove(&key))),
                    3 => {
                        rows.add(key.clone(), value.clone());
                        if kind == 1 && !model.contains_key(&key) {
                            let (key, link) = row(0, number, ino);
                            model.entry(key).or_insert(Some(link));
                        }
                        model.entry(key).or_insert(value);
                    }
                    _ => {
                        rows.keep_names(number.into());
                        let is_kept = |key| (0..2 * number + 2).any(|at| row(at % 2, at / 2, 0).0 == key);
                        model.retain(|key, value| value.is_some() && is_kept(key.clone()));
                    }
                }
                let inode = model.get(&record::inode_key(7)).and_then(|value| Inode::decode(value.as_deref()?).ok());
                let summary = inode.as_ref().map(InodeSummary::of);
                prop_assert_eq!(rows.summary(), summary.as_ref());
                for key in &keys {
                    prop_assert_eq!(rows.get(key).map(|value| value.map(Cow::into_owned)), model.get(key).cloned());
                }
            }
            keys.iter().for_each(|key| rows.forget(key));
            prop_assert_eq!((rows.bytes(), rows.has_damaged_names()), (0, false));
            rows.add(record::listing_key(7, 9), Some(vec![0xff]));
            prop_assert!(rows.has_damaged_names());
        }
    }
}
