//! Admits an object store, and finds out what it may have lost since it last served.
//!
//! A closed file's copies are synced and have their versions. So only the files that were being written need a look, unless
//! the store is new or has been rolled back.

use super::leader::{FILES_PER_PAGE, Leader, ListWalk};
use super::placements::Placements;
use super::stores::{StoreReplies, Stores};
use crate::host::now_ns;
use crate::model::{Error, Fork, NodeRecord, ObjectHistory, ObjectId, StoreNumber};
use crate::namespace::ObjectCopies;
use crate::rpc::{ClientId, ObjectCall, Registration, RegistrationStatus};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

/// What has happened to a store since it last served.
#[derive(Clone, Copy)]
struct StoreRestart {
    store: StoreNumber,
    /// The `run` of the store's new registration.
    run: u64,
    is_running: bool,
    /// Synced writes may be gone.
    is_rolled_back: bool,
    /// Unsynced writes may be gone.
    has_lost_writes: bool,
    /// The store had synced everything when it stopped.
    is_clean: bool,
    /// Its node has a new incarnation.
    has_restarted: bool,
    was_dirty: bool,
    is_replaced: bool,
}

impl StoreRestart {
    fn of(from: ClientId, old: &NodeRecord, new: &Registration, is_rolled_back: bool) -> StoreRestart {
        let (store, has_restarted) = (new.store_on(from.node), old.registered != from.incarnation);
        let is_replaced = ![0, old.store].contains(&new.store);
        // A server that reports no format or no store may have lost anything.
        let was_dirty = new.was_dirty || new.format == 0 || new.store == 0;
        let is_exchanged = !has_restarted && old.location != 0 && ![0, old.location].contains(&new.location);
        let has_lost_writes = (has_restarted && was_dirty)
            || is_exchanged
            || new.has_lost_writes
            || old.has_lost_writes
            || is_replaced
            || is_rolled_back;
        StoreRestart {
            store,
            run: new.run,
            is_running: new.run != 0 && !new.has_failed,
            is_rolled_back,
            has_lost_writes,
            is_clean: !has_lost_writes && !old.has_failed,
            has_restarted,
            was_dirty,
            is_replaced,
        }
    }
}

pub struct Registrar {
    leader: Arc<Leader>,
    stores: Arc<Stores>,
    placements: Arc<Placements>,
    registering: tokio::sync::Mutex<()>,
}

impl Registrar {
    pub fn new(leader: Arc<Leader>, stores: Arc<Stores>, placements: Arc<Placements>) -> Registrar {
        Registrar { leader, stores, placements, registering: Default::default() }
    }

    pub async fn register(&self, from: ClientId, new: Registration) -> Result<RegistrationStatus, Error> {
        self.leader.require_alive(from)?;
        let (store, format) = (new.store_on(from.node), self.leader.format()?);
        if new.store != 0 && new.format.max(2) < format {
            tracing::error!(node = %from.node, "its object store is refused: the filesystem has format {format}; upgrade that node");
            return Err(Errno::PROTO.into());
        }
        self.leader.require_format_for(store)?;
        let record = || self.leader.store_record(store);
        let is_quick = new.has_failed && record()?.registered == from.incarnation;
        // Marking the copies of a large disk takes long, and should not hold up other stores. The review checks it
        // again.
        let known = record()?;
        if known.store != 0 && ![0, known.store].contains(&new.store) && new.run >= known.run {
            self.mark_all_on(store, true).await?;
        }
        // Registrations are serialized, so that of two restarted servers the second sees the first as running.
        let turn = if is_quick { None } else { Some(self.registering.lock().await) };
        let old = record()?;
        // A smaller run means that this request was overtaken, or that the node's clock was set back.
        if new.run < old.run
            && new.run != 0
            && self.identify(store).await?.is_none_or(|now| now.run != new.run)
        {
            return Err(Errno::AGAIN.into());
        }
        let is_repeated = new.run != 0
            && (old.run, old.registered, old.has_failed) == (new.run, from.incarnation, new.has_failed);
        let is_rolled_back =
            !is_repeated && !new.has_failed && new.store == old.store && new.generation < old.generation;
        if !is_repeated && !is_quick && old.store != 0 {
            self.review(from, &old, &new, is_rolled_back).await?;
        }
        self.leader.require_alive(from)?;
        self.leader.namespace(|namespace| {
            let old = namespace.store_record(store);
            if old.registered != from.incarnation || old.has_failed || is_rolled_back {
                // The store's copies of unsynced files may have become shorter than their recorded sizes.
                namespace.index.closed.extend(namespace.index.unsynced.all());
            }
            namespace.put_store_record(store, registered(old, &new, from, is_rolled_back))
        })?;
        drop(turn);
        if !new.knows_delegations {
            self.leader.recall_file_locks()?;
        }
        if !is_repeated {
            self.leader.adopt_format()?;
            self.leader.due.servers_changed.notify_one();
            self.leader.due.repairs.add_all();
            self.leader.suspect_damaged_objects()?;
            self.stores.apply_view()?;
        }
        self.stores.standing(from, store, new.run)
    }

    async fn review(
        &self,
        from: ClientId,
        old: &NodeRecord,
        new: &Registration,
        is_rolled_back: bool,
    ) -> Result<(), Error> {
        let absence = StoreRestart::of(from, old, new, is_rolled_back);
        let StoreRestart { store, is_clean, has_restarted, was_dirty, is_replaced, .. } = absence;
        if is_clean && !has_restarted {
            if was_dirty && new.format != 0 {
                self.note_interrupted(store).await?;
            }
            return self.review_unsynced(absence).await;
        }
        self.placements.cancel_rebuilds_on(store);
        if is_rolled_back {
            tracing::error!(%store, "its object store has returned with older contents; the copies that are out of date serve nothing");
        }
        // Copies from format 2 have no versions that could show a rollback.
        if is_replaced || (is_rolled_back && new.generation == 0) {
            self.mark_all_on(store, is_replaced).await?;
        }
        if (old.rolled_back_from..old.rolled_back_at).contains(&new.generation) {
            self.trust_again(store)?;
        }
        self.review_unsynced(absence).await
    }

    /// Reviews the store's copies of unsynced objects. Even if only its daemon has restarted, the store may have been
    /// rolled back in place, by too little for its generation to show it.
    async fn review_unsynced(&self, absence: StoreRestart) -> Result<(), Error> {
        let (inos, mut running) = (self.leader.index(|index| index.unsynced.all())?, BTreeMap::new());
        running.insert(absence.store, absence.is_running);
        for inos in inos.chunks(FILES_PER_PAGE) {
            let objects = self.leader.copies_on(absence.store, &self.leader.load(inos).await?)?;
            let answers = self.look_at(&objects, absence, &mut running).await?;
            for mut copies in objects {
                self.retire_older(&mut copies, absence, &answers).await?;
                self.review_object(&copies, absence, &answers).await?;
            }
            self.leader.sync().await?;
        }
        Ok(())
    }

    /// Asks about all current copies whose servers run.
    async fn look_at(
        &self,
        objects: &[ObjectCopies],
        absence: StoreRestart,
        running: &mut BTreeMap<StoreNumber, bool>,
    ) -> Result<StoreReplies, Error> {
        let mut asked = Vec::new();
        for copies in objects {
            for &store in &copies.current {
                if let Entry::Vacant(unknown) = running.entry(store) {
                    unknown.insert(self.runs_as_registered(store).await?);
                }
                asked.extend(running[&store].then_some((store, copies.object)));
            }
        }
        self.stores.ask_stores(asked, Some((absence.store, absence.run)), ObjectCall::Stat).await
    }

    /// Marks the copies stale that have gone on serving without a synced change which the returning one has. The note
    /// of the fork has their stamp, so they need not answer.
    async fn retire_older(
        &self,
        copies: &mut ObjectCopies,
        absence: StoreRestart,
        answers: &StoreReplies,
    ) -> Result<(), Error> {
        let (object, store) = (ObjectId::from(copies.object), absence.store);
        let history = self.leader.history(object)?;
        let fork = history.note(store).fork.filter(|fork| !fork.is_chosen && !absence.is_rolled_back);
        let Some((fork, own)) = fork.zip(answers.stamp(object, store)) else { return Ok(()) };
        let (unseen, older): (Vec<_>, Vec<_>) =
            copies.current.iter().partition(|store| history.note(**store).fork.is_some());
        if own.is_unreadable || !fork.is_behind(own) || older.is_empty() {
            return Ok(());
        }
        if self.placements.mark_stale_distrusting(object, &older, &older).await? {
            copies.current = unseen;
        }
        Ok(())
    }

    /// Decides whether a returning store's copy stays current. Every copy has all synced data, so it stays if no other
    /// copy's server runs; those are checked when they return.
    async fn review_object(
        &self,
        copies: &ObjectCopies,
        absence: StoreRestart,
        answers: &StoreReplies,
    ) -> Result<(), Error> {
        let (object, store) = (ObjectId::from(copies.object), absence.store);
        let history = self.leader.history(object)?;
        let sequence = |store| answers.get(object, store).map(|seen| seen.stamp.sequence);
        let mut others = copies.current.clone();
        others.retain(|other| *other != store && answers.has(object, *other));
        let own = sequence(store).filter(|_| answers.has(object, store));
        let best = others.iter().copied().filter_map(sequence).max();
        let stamp = |store| answers.stamp(object, store);
        let lacks_sync_of = |store, other| {
            stamp(store)
                .zip(stamp(other))
                .is_some_and(|(own, other)| !other.is_unreadable && Fork::at(own, 0).is_behind(other))
        };
        // No copy that lacks a synced change may serve again, although it was current.
        let mut behind = copies.current.clone();
        behind.retain(|store| copies.current.iter().any(|other| lacks_sync_of(*store, *other)));
        // The store has all its writes, and any other that has returned meanwhile has been compared with it.
        let is_unbroken = absence.is_clean && !absence.has_restarted && !history.is_contested;
        let is_equal = absence.is_clean && !history.is_contested && own == best && best != Some(0);
        let is_behind = behind.contains(&store);
        #[cfg(test)]
        let is_behind = is_behind && !crate::sim::has(crate::sim::CanaryBug::OverwritesNewerCopy);
        let yields = match best {
            _ if absence.is_rolled_back => true,
            None => false,
            // Keep the newer copy: the other stores have restarted too, and one of them may have been rolled back by a few seconds.
            Some(_) if history.is_contested && own > best => {
                !self.placements.mark_stale_distrusting(object, &others, &behind).await?
            }
            Some(_) if is_equal || (is_unbroken && own.is_some() && !is_behind) => {
                let clear = |history: &mut ObjectHistory| history.edit(store, |note| note.fork = None);
                return self.leader.namespace(|namespace| namespace.update_history(object, clear));
            }
            Some(_) => true,
        };
        // The store may have been rolled back by too little for its generation to show it.
        let fork = stamp(store);
        // A holder that has not answered here may still serve clients. With the old count of losses in its placement,
        // it would confirm an fsync of writes that this copy lacks.
        let holders = || self.live_holders(copies, store);
        let _placement =
            match !yields && (absence.has_lost_writes || fork.is_some()) && !holders()?.is_empty() {
                true => Some(self.placements.lock_placement(object).await?),
                false => None,
            };
        // Such a holder does not register again, so no later review would compare the copies.
        let is_unreviewed = !yields && holders()?.iter().any(|holder| !holder.has_failed);
        self.leader.namespace(|namespace| {
            let note = |history: &mut ObjectHistory| {
                if absence.is_rolled_back {
                    history.note_exchange(store);
                }
                history.distrust(&behind)
            };
            if yields && namespace.mark_stale_noting(object, &[store], &note)? {
                return Ok(());
            }
            namespace.update_history(object, |history| history.distrust(&behind))?;
            if let Some(fork) = fork.filter(|_| !absence.is_rolled_back) {
                namespace.note_fork(object, store, fork, now_ns())?;
            }
            if is_unbroken {
                return Ok(());
            }
            let is_shared = namespace.copies_of(object)?.is_some_and(|copies| copies.current.len() > 1);
            namespace.update_history(object, |history| {
                history.losses += u64::from(absence.has_lost_writes);
                history.is_contested = is_shared;
                history.doubt_if(is_shared && is_unreviewed);
                // A rolled-back copy may lack writes that were synced after its version was set. Raise the object's version,
                // so that the copy cannot serve even if it is the last one.
                if absence.is_rolled_back {
                    history.former_version = history.former_version.or(Some(history.version));
                    history.version = (history.version + 1).max(now_ns().unsigned_abs());
                }
            })?;
            if absence.is_rolled_back {
                namespace.set_damage(object, 0..0, "its only copy has been rolled back")
            } else {
                Ok(())
            }
        })
    }

    /// The stores with a current copy, other than `returning`, that may have the object's placement.
    fn live_holders(&self, copies: &ObjectCopies, returning: StoreNumber) -> Result<Vec<NodeRecord>, Error> {
        let mut holders = Vec::new();
        for &store in copies.current.iter().filter(|store| **store != returning) {
            let record = self.leader.store_record(store)?;
            let client = ClientId { node: store.node(), incarnation: record.registered };
            holders.extend(self.leader.require_alive(client).is_ok().then_some(record));
        }
        Ok(holders)
    }

    /// Undoes a rollback's effects when the original store, which an older snapshot had replaced, is back.
    fn trust_again(&self, store: StoreNumber) -> Result<(), Error> {
        self.leader.namespace(|namespace| {
            for object in namespace.index.damaged.keys().copied().collect::<Vec<_>>() {
                if namespace.copies_of(object)?.is_some_and(|copies| copies.current == [store]) {
                    let restore = |history: &mut ObjectHistory| {
                        history.version = history.former_version.take().unwrap_or(history.version)
                    };
                    namespace.update_history(object, restore)?;
                }
            }
            Ok(())
        })
    }

    /// Records that the copies of unsynced objects on `store` may differ: its daemon died during changes, which may
    /// have reached only some copies, and whose client may not be there to resend them.
    async fn note_interrupted(&self, store: StoreNumber) -> Result<(), Error> {
        for inos in self.leader.index(|index| index.unsynced.all())?.chunks(FILES_PER_PAGE) {
            for copies in self.leader.copies_on(store, &self.leader.load(inos).await?)? {
                let note = |history: &mut ObjectHistory| history.doubt_if(copies.current.len() > 1);
                self.leader.namespace(|namespace| namespace.update_history(copies.object.into(), note))?;
            }
            self.leader.sync().await?;
        }
        Ok(())
    }

    /// Marks all copies on `store` stale, without invalidating placements: the store has none yet, and one that names
    /// too many copies does the other stores no harm.
    async fn mark_all_on(&self, store: StoreNumber, is_empty: bool) -> Result<(), Error> {
        let mut walk = ListWalk::on_stores([store], 0);
        while let Some(inodes) = self.leader.next_files(&mut walk).await? {
            for object in
                self.leader.copies_on(store, &inodes)?.into_iter().map(|copies| copies.object.into())
            {
                self.leader.namespace(|namespace| match is_empty {
                    true => namespace.mark_emptied(object, store),
                    false => namespace.mark_stale(object, &[store]).map(drop),
                })?;
            }
        }
        self.leader.sync().await
    }

    /// Whether the node still runs the store that it registered. Asks the node, because after a power cut the view shows
    /// nodes as UP that are not.
    async fn runs_as_registered(&self, store: StoreNumber) -> Result<bool, Error> {
        let Some(found) = self.identify(store).await? else { return Ok(false) };
        let record = self.leader.store_record(store)?;
        Ok((found.incarnation, found.store) == (record.registered, record.store)
            && !found.has_failed
            && !record.has_lost_writes)
    }

    async fn identify(&self, store: StoreNumber) -> Result<Option<Registration>, Error> {
        match self.leader.peers.store(store, ObjectCall::Identify(())).await {
            Err(Error::Down { .. } | Error::Unreachable { .. } | Error::Directory { .. }) => Ok(None),
            response => Ok(response?.registration),
        }
    }
}

/// A store's record after its registration.
fn registered(old: NodeRecord, new: &Registration, from: ClientId, is_rolled_back: bool) -> NodeRecord {
    let is_replaced = ![0, old.store].contains(&new.store);
    let is_first_rollback =
        is_rolled_back && !(old.rolled_back_from..old.rolled_back_at).contains(&new.generation);
    NodeRecord {
        accepts_objects: new.accepts_objects,
        has_failed: new.has_failed,
        is_stalled: new.is_stalled,
        has_lost_writes: new.has_failed && (old.has_lost_writes || new.has_lost_writes),
        store: if new.store == 0 { old.store } else { new.store },
        registered: from.incarnation,
        format: new.format,
        knows_delegations: new.knows_delegations,
        is_unlisted: new.is_unlisted,
        location: if new.has_failed && old.registered == from.incarnation {
            old.location
        } else {
            new.location
        },
        run: new.run,
        generation: if is_replaced { new.generation } else { old.generation.max(new.generation) },
        is_unverified: old.is_unverified || is_rolled_back,
        rollbacks: old.rollbacks + u64::from(is_rolled_back),
        rolled_back_from: if is_first_rollback { old.generation } else { old.rolled_back_from },
        rolled_back_at: if is_first_rollback { now_ns().unsigned_abs() } else { old.rolled_back_at },
        ..old
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dirty_store_loses_writes_with_its_node_but_not_with_its_daemon() {
        let old = NodeRecord { store: 7, registered: 1, ..NodeRecord::default() };
        let loses = |incarnation, store, was_dirty| {
            let new = Registration { store, was_dirty, format: 5, ..Registration::default() };
            StoreRestart::of(ClientId { node: base::NodeId(1), incarnation }, &old, &new, false)
                .has_lost_writes
        };
        assert!(loses(2, 7, true) && !loses(1, 7, true) && !loses(2, 7, false));
        assert!(loses(1, 8, false), "the store has been replaced");
    }

    #[test]
    fn a_store_loses_writes_if_it_is_exchanged_while_its_node_runs() {
        let old = NodeRecord { store: 7, registered: 1, location: 3, ..NodeRecord::default() };
        let loses = |incarnation, location| {
            let new = Registration { store: 7, location, format: 6, ..Registration::default() };
            StoreRestart::of(ClientId { node: base::NodeId(1), incarnation }, &old, &new, false)
                .has_lost_writes
        };
        assert!(loses(1, 4) && !loses(1, 3) && !loses(1, 0) && !loses(2, 4));
    }
}
