//! Compares metadata that was restored from a dump with the object stores, which are newer. Until that is done nothing
//! is served, repaired or destroyed.
//!
//! Since the dump, copies may have been moved or have missed writes, and files may have been written, created or
//! removed. So the audit finds all copies, and makes the newest current. It records a file that has changed as damaged,
//! because its inode and its inline data are older than its objects. Objects that no inode knows are set aside, not
//! destroyed.

use super::leader::{Leader, Work};
use super::removals::Removals;
use super::stores::{StoreReplies, Stores};
use crate::host::now_ns;
use crate::model::retention::{CopyFacts, may_give_up};
use crate::model::{DamageRecord, Error, Inode, ObjectId, ObjectState, StoreNumber, record};
use crate::namespace::{Batch, Namespace, ObjectCopies, Store};
use crate::rpc::{MetadataCall, ObjectCall, StoreState};
use prost::Message;
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

const RETRY_PAUSE: Duration = Duration::from_secs(1);
const OBJECTS_PER_PAGE: usize = 256;
const WRITTEN: &str = "it was written after the dump that the metadata was restored from, so parts of it may be older \
    than others; remove it, and copy it from a backup";
const GONE: &str = "it was removed or truncated after the dump that the metadata was restored from";

/// Returns when no audit is due. A new leader starts one over, which does no harm.
pub async fn run(audit: &Audit) {
    let worker = audit.leader.worker(Work::Audit);
    while audit.is_due() {
        match worker.step(audit.audit()).await {
            true => audit.is_due.store(false, Relaxed),
            false => tokio::time::sleep(RETRY_PAUSE).await,
        }
    }
}

/// Whether a call is answered before the audit has ended. These let the stores register, and the operator see and
/// replace them.
pub fn admits(call: &MetadataCall) -> bool {
    use crate::rpc::admin::{Call, Request, SurveyDepth};
    use MetadataCall::{Admin, Health, Leave, Path, Register, RegisterDisk, Report, ReportDisk, Stores};
    match call {
        Admin(Request { call: Some(Call::Survey(survey)) }) => survey.depth() == SurveyDepth::Count,
        Register(_) | RegisterDisk(_) | Report(_) | ReportDisk(_) | Leave(()) => true,
        Admin(_) | Health(()) | Stores(_) | Path(_) | MetadataCall::MayRemove(_) => true,
        _ => false,
    }
}

pub struct Audit {
    leader: Arc<Leader>,
    stores: Arc<Stores>,
    removals: Arc<Removals>,
    is_due: AtomicBool,
}

impl Audit {
    pub fn new(leader: Arc<Leader>, stores: Arc<Stores>, removals: Arc<Removals>) -> Result<Audit, Error> {
        let is_due = leader.index(|index| index.needs_audit.into())?;
        Ok(Audit { leader, stores, removals, is_due })
    }

    pub fn is_due(&self) -> bool {
        self.is_due.load(Relaxed)
    }

    /// False if it has to wait for a store.
    async fn audit(&self) -> Result<bool, Error> {
        let mut stores = Vec::new();
        for status in self.stores.store_statuses()? {
            if status.state() == StoreState::Up {
                stores.push(status.store());
            } else if !self.stores.is_removed(status.store()).unwrap_or(false) {
                return Ok(false);
            }
        }
        tracing::info!("comparing the restored metadata with the object stores");
        for part in 0..=u8::MAX {
            for &store in &stores {
                let found = self.leader.peers.store(store, ObjectCall::Inventory(part.into())).await?.objects;
                for objects in found.chunks(OBJECTS_PER_PAGE) {
                    self.place_found(store, objects.iter().map(|object| ObjectId::from(*object)).collect())
                        .await?;
                }
            }
        }
        let mut next = 0;
        while let Some(inodes) = self.leader.next_inodes(&mut next).await? {
            let listed = inodes
                .iter()
                .flat_map(Inode::placed_objects)
                .flat_map(|(object, listed)| listed.into_iter().map(move |store| (store, object)));
            let asked: Vec<_> = listed.filter(|(store, _)| stores.contains(store)).collect();
            let answers = self.stores.stat(asked.clone()).await?;
            if !asked.iter().all(|(store, object)| answers.get((*object).into(), *store).is_some()) {
                return Ok(false);
            }
            self.leader.namespace(|namespace| {
                inodes.iter().try_for_each(|inode| namespace.audit_file(inode, &answers))
            })?;
            self.leader.sync().await?;
        }
        self.leader.namespace(|namespace| namespace.commit(Batch::from([(record::AUDIT.to_vec(), None)])))?;
        tracing::info!("the restored metadata agrees with the object stores, and is served");
        Ok(true)
    }

    /// Lists the copies that a store has, as stale ones if they were not listed. Sets aside those of unknown objects.
    async fn place_found(&self, store: StoreNumber, objects: Vec<ObjectId>) -> Result<(), Error> {
        let inodes = self.leader.load(&Vec::from_iter(objects.iter().map(|object| object.ino))).await?;
        let (inodes, mut unknown) =
            (BTreeMap::from_iter(inodes.iter().map(|inode| (inode.ino, inode))), Vec::new());
        for object in objects {
            match inodes.get(&object.ino).and_then(|inode| inode.placed_object(object.stripe)) {
                Some((_, listed)) if listed.contains(&store) => {}
                Some(_) => self.leader.namespace(|namespace| {
                    namespace.commit(Batch::from([(record::stale_key(object, store), Some(Vec::new()))]))?;
                    namespace.change(now_ns(), |change| change.relist(object, Some(store), &[]))
                })?,
                None => unknown.extend(may_give_up(&CopyFacts::of_unused(object, store))),
            }
        }
        let left = self.removals.remove(&unknown, ObjectCall::SetAside).await?;
        Ok(left.is_empty().then_some(()).ok_or(Errno::AGAIN)?)
    }
}

impl<S: Store> Namespace<S> {
    fn audit_file(&mut self, inode: &Inode, answers: &StoreReplies) -> Result<(), Error> {
        let (Some(map), mut rows, mut has_changed) = (&inode.objects, Batch::new(), false) else {
            return Ok(());
        };
        for ObjectCopies { object, listed, current, .. } in self.copies_in(inode)? {
            let (object, recorded) = (ObjectId::from(object), map.get(object.stripe).ok_or(Errno::IO)?.stat);
            // The notes tell how the copies compared at the time of the dump.
            self.update_history(object, |history| {
                (history.notes, history.unchanged_on) = Default::default()
            })?;
            let seen = |store: &StoreNumber| {
                answers.get(object, *store).filter(|seen| seen.stat.state() == ObjectState::Present)
            };
            let age = |store: &StoreNumber| seen(store).map(|seen| (seen.stamp.version, seen.stamp.sequence));
            let newest = listed.iter().map(age).max().flatten();
            // A copy that was stale may have been rebuilt only in part, so it is taken only if it is newer than all
            // others.
            let candidates =
                if current.iter().any(|store| age(store) == newest) { &current } else { &listed };
            let best: Vec<_> = candidates.iter().copied().filter(|store| age(store) == newest).collect();
            for store in listed.iter().filter(|store| best.contains(store) != current.contains(store)) {
                rows.insert(record::stale_key(object, *store), (!best.contains(store)).then(Vec::new));
            }
            let what = match best.first().and_then(seen).map(|seen| seen.stat) {
                Some(stat) if (stat.length, stat.mtime) == (recorded.length, recorded.mtime) => continue,
                Some(_) => WRITTEN,
                None if recorded.length == 0 && !map.stale => continue,
                None => GONE,
            };
            // A scrub never reaches this offset, so it does not take the damage for repaired.
            let damage = DamageRecord {
                offset: u64::MAX,
                end: u64::MAX,
                what: what.into(),
                lost_before: self.index.snapshots.epoch.0 + 1,
            };
            rows.extend(
                (!inode.is_spare())
                    .then(|| (record::object_key(record::DAMAGE, object), Some(damage.encode_to_vec()))),
            );
            has_changed |= what == WRITTEN;
        }
        self.commit(rows)?;
        if has_changed { self.change(now_ns(), |change| change.forget_size(inode.ino)) } else { Ok(()) }
    }
}
