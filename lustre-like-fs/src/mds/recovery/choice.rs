//! The operator's part: what `ssi fs check` offers, and `ssi fs use-copy`.

use super::{FoundCopy, Reason, Records, Recovery};
use crate::model::{Error, ObjectHistory, ObjectId, StoreNumber};
use crate::namespace::Namespace;
use futures_util::future::join_all;
use std::time::{Duration, UNIX_EPOCH};

pub fn describe_conflict(other: StoreNumber, current: StoreNumber) -> String {
    format!(
        "the copies on node {current} and node {other} are in conflict, and nothing tells which is newer, so both are \
         kept; choose one with `ssi fs use-copy {current} FILE` or `ssi fs use-copy {other} FILE`"
    )
}

fn describe(copy: &FoundCopy) -> String {
    let stat = copy.seen.stat;
    let time = humantime::format_rfc3339_seconds(
        UNIX_EPOCH + Duration::from_nanos(stat.mtime.max(0).unsigned_abs()),
    );
    format!("node {} has a copy of {} bytes that was last written at {time}", copy.store, stat.length)
}

impl Records {
    fn conflicting(&self) -> Vec<StoreNumber> {
        self.history.stores_with(|note| note.is_conflicting)
    }
}

impl Recovery {
    /// Asks all stores for copies of which there is no record, as a rollback leaves them, and marks those stale.
    /// Repairs can then take blocks from them. True if there was one. The caller holds the lock of the copies.
    pub async fn find_strays(&self, object: ObjectId) -> Result<bool, Error> {
        let Some(Records { copies, marked, history, .. }) = self.records(object).await? else {
            return Ok(false);
        };
        let mut unknown = Vec::from_iter(self.stores.latest().runs.keys().copied());
        self.renew_checksums(object, &history, &unknown).await;
        unknown.retain(|store| !copies.listed.contains(store) && !marked.contains(store));
        let strays = Vec::from_iter(self.look_at_all(object, unknown).await.iter().map(|copy| copy.store));
        Ok(!strays.is_empty() && self.placements.mark_stale(object, &strays).await?)
    }

    /// Opens the copies so that one which has lost its checksum file gets a new one. It then has no version, so it can
    /// be offered to the operator, and serves only by that choice.
    async fn renew_checksums(&self, object: ObjectId, history: &ObjectHistory, stores: &[StoreNumber]) {
        let needs_version = |store: &&StoreNumber| {
            let note = history.note(**store);
            history.former_version.unwrap_or(history.version) > 0
                && note.fork.is_none()
                && note.intact.is_none_or(|intact| intact.version > 0)
        };
        join_all(stores.iter().filter(needs_version).map(|store| self.look(object.into(), *store))).await;
    }

    /// Keeps current copies that differ from the primary for the operator, so that all nodes read the same bytes. The
    /// file was closed when the comparison began, and had this `history`.
    pub async fn set_apart(
        &self,
        object: ObjectId,
        history: &ObjectHistory,
        stores: Vec<StoreNumber>,
    ) -> Result<(), Error> {
        let note = |namespace: &mut Namespace<_>| {
            let is_due = namespace.keeps_notes()
                && namespace.has_damage(object)
                && !namespace.index.unsynced.contains(object.ino)
                && namespace.history(object)? == *history;
            let noted = namespace.update_history(object, |history| {
                stores.iter().for_each(|store| history.edit(*store, |note| note.is_conflicting |= is_due))
            });
            noted.map(|()| is_due)
        };
        if !stores.is_empty()
            && self.leader.namespace(note)?
            && self.placements.mark_stale(object, &stores).await?
        {
            self.leader.run(|change| change.forget_size(object.ino)).await?;
        }
        Ok(())
    }

    /// The copies to choose from, the best last. `None` if a current copy serves and none is in conflict with it.
    async fn candidates(&self, object: ObjectId) -> Result<Option<(Records, Vec<FoundCopy>)>, Error> {
        let Some(records) = self.records(object).await? else { return Ok(None) };
        let mut found =
            self.look_at_all(object, [&records.copies.current[..], &records.marked].concat()).await;
        found.sort_by_key(|FoundCopy { seen, .. }| {
            (seen.stamp.version != 0, seen.stamp.sequence, seen.stat.blocks)
        });
        let is_settled = found.iter().any(|copy| records.serves(copy)) && records.conflicting().is_empty();
        Ok((!is_settled).then_some((records, found)))
    }

    /// Tells the operator which choice there is, if any.
    pub async fn offer(&self, object: ObjectId) -> Result<Option<String>, Error> {
        let Some((records, found)) = self.candidates(object).await? else { return Ok(None) };
        let (primary, conflicting) = (records.copies.current[0], records.conflicting());
        if found.iter().any(|copy| records.serves(copy)) {
            let other = conflicting.iter().copied().find(|store| *store != primary).unwrap_or(primary);
            let details = found.iter().filter(|copy| [primary, other].contains(&copy.store)).map(describe);
            return Ok(Some(format!(
                "{} ({})",
                describe_conflict(other, primary),
                Vec::from_iter(details).join("; ")
            )));
        }
        Ok(found.last().map(|copy| {
            let lacks = match copy.seen.stamp.version {
                0 => "may be incomplete, with zeros in place of what it lacks",
                _ if records.history.note(copy.store).born != 0 => {
                    "may lack later changes, or have only some of them"
                }
                _ => "may lack later changes",
            };
            format!(
                "{}, and {lacks}; to go on with it, run `ssi fs use-copy {} FILE`",
                describe(copy),
                copy.store
            )
        }))
    }

    /// Makes the best copy on these stores the current one, if there is a choice. Returns its store.
    pub async fn choose(
        &self,
        object: ObjectId,
        among: &[StoreNumber],
    ) -> Result<Option<StoreNumber>, Error> {
        let _turn = self.placements.lock_copies(object).await;
        let Some((records, found)) = self.candidates(object).await? else { return Ok(None) };
        let (conflicting, is_served) = (records.conflicting(), found.iter().any(|copy| records.serves(copy)));
        let is_offered =
            |copy: &FoundCopy| !is_served || records.serves(copy) || conflicting.contains(&copy.store);
        let Some(copy) = found.iter().rfind(|copy| among.contains(&copy.store) && is_offered(copy)) else {
            return Ok(None);
        };
        let mut rejected =
            Vec::from_iter(found.iter().map(|copy| copy.store).chain(conflicting.iter().copied()));
        if conflicting.contains(&copy.store) && is_served {
            rejected.extend(&records.copies.current);
        }
        self.switch(&records, *copy, Reason::Chosen(&rejected)).await.map(|()| Some(copy.store))
    }
}
