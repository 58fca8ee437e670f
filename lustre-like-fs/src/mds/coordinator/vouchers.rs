//! Lets a client read a closed file without any store having to ask the leader for a placement.
//!
//! A voucher says that all listed copies were current and synced when the lock was granted. Nobody else can write while
//! the lock lasts, so a copy that is marked stale later has missed nothing. One that is rolled back or replaced lacks
//! the version. Only a rebuild changes such a copy, so it first revokes the locks that have vouchers.

use super::Coordinator;
use crate::host::RequestTime;
use crate::model::{Error, Inode, ObjectHistory};
use crate::namespace::{Store, read_all};
use crate::rpc::FileVoucher;

/// For a larger file the placements cost little beside its data.
const OBJECTS_MAX: usize = 8;

impl<S: Store> Coordinator<S> {
    pub(super) fn voucher(&self, inode: &Inode) -> Result<Option<FileVoucher>, Error> {
        let (namespace, Some(map)) = (&self.namespace, &inode.objects) else { return Ok(None) };
        let is_settled = (1..=OBJECTS_MAX).contains(&map.objects.len())
            && inode.writers == 0
            && !map.stale
            && !namespace.index.unsynced.contains(inode.ino)
            && inode.object_ids().all(|object| !namespace.index.damaged.contains_key(&object));
        if !is_settled {
            return Ok(None);
        }
        let marks = namespace.marks_of(inode.ino);
        let histories = read_all(inode.object_ids().map(|object| namespace.history(object)))?;
        let version = histories.first().map_or(0, |first| first.version);
        let is_plain = |history: &ObjectHistory| {
            (history.version, history.losses) == (version, 0) && !history.may_differ && !history.is_contested
        };
        let is_due = marks?.is_empty() && version > 0 && histories.iter().all(is_plain);
        Ok(is_due.then_some(FileVoucher { map_version: map.version, version }))
    }

    /// For a file with a stale copy, which gets no new vouchers. `None` until the old ones are gone.
    pub fn revoke_vouchers(&mut self, now: RequestTime, ino: u64) -> Option<()> {
        (!self.has_unknown_caches() && self.table.clear(now.steady, ino, |held| held.has_voucher))
            .then_some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{EntryName, ObjectId, REGULAR, ROOT, record};
    use crate::namespace::{MemoryStore, Namespace};
    use crate::rpc::{CacheRequest, ClientId, Create, NamespaceOp, idempotent};
    use base::NodeId;

    const NOW: RequestTime = RequestTime { wall: 1, steady: std::time::Duration::ZERO };

    #[test]
    fn only_a_synced_file_without_stale_copies_has_vouchers_and_its_rebuild_ends_them() {
        let mut server = Coordinator::new(Namespace::open(MemoryStore::default(), 0).unwrap(), 100);
        server.namespace.set_servers(vec![NodeId(1), NodeId(2)]);
        let place = EntryName { parent: ROOT, name: b"file".into() };
        let create = Create { place: Some(place.clone()), mode: REGULAR, ..Create::default() };
        let ino =
            server.namespace.change(1, |change| change.create(&create, None)).unwrap().attr.unwrap().ino;
        let (object, client) =
            (ObjectId { ino, stripe: 0 }, |node| ClientId { node: NodeId(node), incarnation: 1 });
        let version_for = |server: &mut Coordinator<_>, node| {
            let lookup = idempotent(NamespaceOp::Lookup(place.clone()));
            let response = server.serve(NOW, client(node), Some(&CacheRequest::default()), &lookup);
            response
                .unwrap()
                .unwrap()
                .cache
                .unwrap()
                .grants
                .iter()
                .find_map(|grant| Some(grant.voucher?.version))
        };
        server.namespace.change(1, |change| change.assign(ino, 0)).unwrap();
        server.namespace.update_history(object, |history| history.version = 7).unwrap();
        assert_eq!(version_for(&mut server, 1), None);
        let map = server.namespace.inode(ino).unwrap().unwrap().objects.unwrap();
        server.namespace.change(1, |change| change.record_stats(ino, map.version, &[], true)).unwrap();
        assert_eq!(version_for(&mut server, 2), Some(7));
        server.namespace.put(&record::stale_key(object, crate::model::StoreNumber(2)), &()).unwrap();
        assert_eq!(version_for(&mut server, 3), None);
        assert_eq!(server.revoke_vouchers(NOW, ino), None);
        let [(holder, callback)] = &server.take_callbacks()[..] else { panic!("not one callback") };
        server.confirmed(*holder, callback);
        assert_eq!((*holder, server.revoke_vouchers(NOW, ino)), (client(2), Some(())));
    }
}
