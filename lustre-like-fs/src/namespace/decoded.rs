//! Spares decoding an inode again and again, as the steps of a repair and the attempts at a grant would.
//!
//! The record is still read each time, and compared with the one that was decoded. So nothing has to be invalidated.

use super::{Namespace, Store};
use crate::model::{Error, Inode, record};
use std::sync::{Arc, Mutex, PoisonError};

/// A prime, because clients take their inode numbers in blocks of a power of two.
const SLOTS: usize = 8_191;
const RECORD_BYTES_MAX: usize = 512;

struct DecodedInode {
    record: Vec<u8>,
    inode: Arc<Inode>,
}

#[derive(Default)]
pub(super) struct DecodedInodes(Mutex<Vec<Option<DecodedInode>>>);

impl<S: Store> Namespace<S> {
    /// As [`Namespace::inode`], for one that is likely to be read again soon.
    pub(crate) fn shared_inode(&self, ino: u64) -> Result<Option<Arc<Inode>>, Error> {
        self.store.read(&record::inode_key(ino))?.map(|record| self.decode_inode(ino, &record)).transpose()
    }

    pub(crate) fn decode_inode(&self, ino: u64, record: &[u8]) -> Result<Arc<Inode>, Error> {
        let mut slots = self.decoded.0.lock().unwrap_or_else(PoisonError::into_inner);
        slots.resize_with(SLOTS, || None);
        let slot = &mut slots[(ino % SLOTS as u64) as usize];
        if let Some(known) = slot.as_ref().filter(|known| known.record == record) {
            return Ok(known.inode.clone());
        }
        let inode = Arc::new(record::decode::<Inode>(&record::inode_key(ino), record)?);
        if record.len() <= RECORD_BYTES_MAX {
            *slot = Some(DecodedInode { record: record.into(), inode: inode.clone() });
        }
        Ok(inode)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::MemoryStore;

    #[test]
    fn an_inode_is_shared_until_it_changes_or_another_takes_its_slot() {
        let mut namespace = Namespace::open(MemoryStore::default(), 0).unwrap();
        for (ino, uid) in [(7, 1), (7, 2), (7 + SLOTS as u64, 2), (7, 2)] {
            namespace.put(&record::inode_key(ino), &Inode { ino, uid, ..Inode::default() }).unwrap();
            let [first, second] = [(); 2].map(|()| namespace.shared_inode(ino).unwrap().unwrap());
            assert!((first.ino, first.uid) == (ino, uid) && Arc::ptr_eq(&first, &second));
        }
    }
}
