//! Records that a file's objects are durable without taking the file from its users, who would lose its pages.
//!
//! The holder of an exclusive lock is asked to make the record itself.
//!
//! A reader can do without that record: it notices a missing object by its recorded length, and the stores by its
//! version. But it must not write its old copy of the inode back, so its lock is revoked instead of being converted.

use super::Coordinator;
use crate::model::{Error, Inode, record};
use crate::namespace::{Batch, Store};
use crate::rpc::{ClientId, Confirmation, Confirmations};
use dlm::Mode;
use prost::Message;
use std::collections::BTreeMap;

/// The inode without the record of a sync. A new count of blocks shows in `stat`, so readers have to see that.
fn unconfirmed(mut inode: Inode) -> Inode {
    for object in inode.objects.iter_mut().flat_map(|map| &mut map.objects) {
        object.durable = false;
    }
    inode
}

impl<S: Store> Coordinator<S> {
    /// Those of the confirmations whose files a client owns, by that client.
    pub fn for_owners(&self, files: &[Confirmation]) -> BTreeMap<ClientId, Confirmations> {
        let mut owned = BTreeMap::<ClientId, Confirmations>::new();
        for file in files {
            if let [held] = self.table.holders().of(file.ino)
                && held.mode == Mode::EX
                && !held.is_being_revoked
            {
                owned
                    .entry(held.client)
                    .or_default()
                    .files
                    .push(Confirmation { number: held.number, ..file.clone() });
            }
        }
        owned
    }

    /// The inodes in which `writes` change nothing that a reader needs.
    pub(super) fn merely_confirmed(&self, writes: &Batch) -> Result<Vec<u64>, Error> {
        let mut inos = Vec::new();
        for value in writes
            .iter()
            .filter(|(key, _)| key.starts_with(record::INODES))
            .filter_map(|(_, value)| value.as_deref())
        {
            let Ok(new) = Inode::decode(value) else { continue };
            let (ino, mut has_versions) = (new.ino, new.writers == 0);
            for (object, _) in new.placed_objects() {
                has_versions &= self.namespace.history(object.into())?.version > 0;
            }
            if has_versions
                && let Some(old) = self.namespace.inode(ino)?
                && unconfirmed(old) == unconfirmed(new)
            {
                inos.push(ino);
            }
        }
        Ok(inos)
    }
}
