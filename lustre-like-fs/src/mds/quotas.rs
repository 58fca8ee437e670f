//! Enforces quotas. Clients get credit from what the limits leave. When none is left the leader *settles*: it calls all credit
//! back and measures the files that are being written. Only then does it refuse.

mod ledger;
pub mod trees;

use super::leader::{FILES_PER_PAGE, Leader, is_answered};
use super::stores::Stores;
use crate::host::{now_ns, steady_now};
use crate::model::{Error, Limits, Quota, QuotaRecord, ROOT, Subject, SubjectKind, Usage};
use crate::namespace::Index;
use crate::rpc::{
    Callback, ClientId, ObjectCall, QuotaCall, QuotaResponse, ReserveCredit, Round, SETTLED_VALID, SetQuota,
    VERSIONS_FORMAT,
};
use futures_util::future::join_all;
use ledger::{Ledger, UsageBySubject};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;
use tokio::sync::{Mutex, Notify};
use tokio::time::{sleep, timeout};

/// A client that takes longer to give its credit back keeps it.
const ANSWER_WAIT: Duration = Duration::from_secs(5);
/// The least time between two settlements, since each makes all clients send what they buffer.
const SETTLE_PAUSE: Duration = Duration::from_millis(100);

/// How much more an owner may use within its limits.
struct QuotaHeadroom {
    subjects: Vec<Subject>,
    /// The upper bound, from the recorded usage alone.
    at_most: Usage,
    at_least: Usage,
}

pub struct Quotas {
    leader: Arc<Leader>,
    stores: Arc<Stores>,
    /// Locked throughout a settlement.
    ledger: Mutex<Ledger>,
    round: AtomicU64,
    /// A client has reported [`QuotaCall::Freed`] since the last settlement began.
    may_have_freed: AtomicBool,
    tree_changing: Notify,
    tree_finished: Notify,
}

impl Quotas {
    pub fn new(leader: Arc<Leader>, stores: Arc<Stores>) -> Quotas {
        let (ledger, round, may_have_freed, tree_changing, tree_finished) = Default::default();
        Quotas { leader, stores, ledger, round, may_have_freed, tree_changing, tree_finished }
    }

    pub async fn serve(&self, client: ClientId, call: QuotaCall) -> Result<QuotaResponse, Error> {
        let quotas = match call {
            QuotaCall::Reserve(reserve) => return self.reserve(client, reserve).await,
            QuotaCall::Set(set) => self.set_quota(set).await.map(|()| Vec::new())?,
            QuotaCall::List(wanted) => self.list_quotas(wanted.subjects).await?,
            QuotaCall::Freed(()) => {
                self.note_freed();
                Vec::new()
            }
            QuotaCall::Correct(corrections) => {
                self.leader.read(|namespace| namespace.correct_usage(&corrections)).await?;
                self.note_freed();
                Vec::new()
            }
            QuotaCall::Above(tree) => {
                let trees: Vec<Subject> = self.leader.index(|index| index.trees_from(tree).collect())?;
                trees.into_iter().map(|tree| self.recorded_quota(tree)).collect::<Result<_, _>>()?
            }
        };
        Ok(QuotaResponse { quotas, ..QuotaResponse::default() })
    }

    /// The usage may have fallen, so the next refusal needs a new settlement.
    pub fn note_freed(&self) {
        self.may_have_freed.store(true, SeqCst);
    }

    async fn reserve(&self, client: ClientId, reserve: ReserveCredit) -> Result<QuotaResponse, Error> {
        let (arrived, round) = (steady_now(), self.round.load(SeqCst));
        let (has_quotas, is_limited) = self.leader.namespace(|namespace| {
            let quotas = &namespace.index.quotas;
            let is_limited = |subject: &Subject| {
                quotas.get(subject).is_some_and(|quota| quota.limits != Limits::default())
            };
            Ok((!quotas.is_empty(), namespace.index.subjects_of(reserve.owner).iter().any(is_limited)))
        })?;
        if !is_limited {
            return Ok(QuotaResponse {
                credit: has_quotas.then_some(Usage::UNLIMITED),
                round,
                quotas: Vec::new(),
            });
        }
        let (mut ledger, mut has_settled) = (self.ledger.lock().await, false);
        loop {
            if let Some(settled_at) = ledger.settled_at {
                let (now, QuotaHeadroom { subjects, at_most, at_least }) =
                    (steady_now(), self.room(&ledger, reserve)?);
                if let Some(credit) = ledger.grant(now, client, &subjects, at_least, reserve.needed) {
                    let round = self.round.load(SeqCst);
                    return Ok(QuotaResponse { credit: Some(credit), round, quotas: Vec::new() });
                }
                let is_unused =
                    subjects.iter().all(|subject| ledger.pending(*subject) == ledger.unrecorded(*subject));
                let is_exact = has_settled || (settled_at >= arrived && is_unused);
                let is_recent = now < settled_at + SETTLED_VALID
                    && !self.may_have_freed.load(SeqCst)
                    && ledger.has_settled_with(&self.leader.live_clients()?);
                if is_exact || (is_recent && !at_most.covers(reserve.needed)) {
                    return Err(Errno::DQUOT.into());
                }
            }
            self.settle(&mut ledger).await?;
            has_settled = true;
        }
    }

    fn room(&self, ledger: &Ledger, reserve: ReserveCredit) -> Result<QuotaHeadroom, Error> {
        self.leader.namespace(|namespace| {
            let mut room =
                QuotaHeadroom { subjects: Vec::new(), at_most: Usage::UNLIMITED, at_least: Usage::UNLIMITED };
            for subject in namespace.index.subjects_of(reserve.owner) {
                let Some(QuotaRecord { limits, .. }) = namespace.index.quotas.get(&subject) else { continue };
                let mut recorded = namespace.index.recorded_usage(subject);
                // The files that are kept for some seconds after a rename has replaced them must not cause a refusal.
                if !limits.left(recorded.plus(ledger.pending(subject))).covers(reserve.needed) {
                    recorded = recorded.minus(namespace.replaced_usage(subject)?);
                }
                room.at_most = room.at_most.with(limits.left(recorded), u64::min);
                room.at_least =
                    room.at_least.with(limits.left(recorded.plus(ledger.pending(subject))), u64::min);
                room.subjects.push(subject);
            }
            Ok(room)
        })
    }

    async fn settle(&self, ledger: &mut Ledger) -> Result<(), Error> {
        if let Some(last) = ledger.settled_at {
            sleep((last + SETTLE_PAUSE).saturating_sub(steady_now())).await;
        }
        let (began, round): (_, Round) = (steady_now(), now_ns().unsigned_abs());
        self.round.store(round, SeqCst);
        self.may_have_freed.store(false, SeqCst);
        let mut clients: BTreeSet<ClientId> = self.leader.live_clients()?.into_iter().collect();
        clients.extend(ledger.clients());
        let ask = |client: ClientId| async move {
            let call = self.leader.peers.callback(client, Callback::Settle(round));
            let has_answered = is_answered(ANSWER_WAIT, call).await;
            if !has_answered {
                tracing::warn!("node {} has not given its quota credit back", client.node);
            }
            has_answered.then_some(client)
        };
        let answered: Vec<ClientId> =
            join_all(clients.into_iter().map(ask)).await.into_iter().flatten().collect();
        ledger.settle(began, &answered, self.measure_open_files().await?);
        Ok(())
    }

    /// What the files that are being written have beyond their recorded sizes.
    async fn measure_open_files(&self) -> Result<UsageBySubject, Error> {
        let mut measured = Vec::new();
        for inos in self.leader.index(|index| index.unsynced.all())?.chunks(FILES_PER_PAGE) {
            let mut inodes = self.leader.load(inos).await?;
            inodes.retain(|inode| inode.objects.as_ref().is_some_and(|map| map.stale));
            let answers = self.stores.ask(&inodes, ObjectCall::Stat).await?;
            for mut inode in inodes {
                let seen = inode.placed_objects().filter_map(|(object, nodes)| {
                    let stats = nodes.into_iter().filter_map(|node| answers.get(object.into(), node));
                    stats.map(|seen| seen.stat).max_by_key(|stat| stat.blocks)
                });
                let stats: Vec<_> = seen.collect();
                inode.objects.iter_mut().for_each(|map| _ = map.update(&stats));
                measured.push((inode.ino, inode.usage()));
            }
        }
        // A file that was closed meanwhile may have its size recorded by now.
        self.leader.namespace(|namespace| {
            let mut totals = UsageBySubject::new();
            for (ino, usage) in measured {
                let Some(inode) = namespace.inode(ino)?.filter(|inode| !namespace.is_abandoned(inode)) else {
                    continue;
                };
                for subject in namespace.index.subjects_of(inode.owner()) {
                    let total = totals.entry(subject).or_default();
                    *total = total.plus(usage.minus(inode.usage()));
                }
            }
            Ok(totals)
        })
    }

    /// Returns when the usage of all inodes is known. An older build would not keep it right.
    async fn count_usage(&self) -> Result<(), Error> {
        self.leader.require_format(VERSIONS_FORMAT)?;
        while !self.leader.read(|namespace| namespace.count_usage()).await? {
            self.leader.sync().await?;
        }
        Ok(())
    }

    async fn set_quota(&self, SetQuota { subject, change }: SetQuota) -> Result<(), Error> {
        self.count_usage().await?;
        let is_tree =
            SubjectKind::try_from(subject.kind).map_err(|_| Errno::INVAL)? == SubjectKind::Directory;
        let mut outer = 0;
        if is_tree && subject.id != ROOT {
            let above =
                self.leader.run(|change| Ok(change.inode(change.directory(subject.id)?.parent)?.tree));
            outer = above.await?;
        }
        self.leader.namespace(|namespace| {
            // Its snapshots know their files by the tree.
            let needs_tree = is_tree && subject.id != ROOT && namespace.index.snapshots.has_any(subject.id);
            if change.is_none() && needs_tree {
                return Err(Errno::BUSY.into());
            }
            let old = namespace.index.quotas.get(&subject).copied();
            namespace.put_quota(subject, changed(old, change, is_tree.then_some(outer)))
        })?;
        self.tree_changing.notify_one();
        self.until_walked(|tree| *tree == subject).await?;
        self.announce_limits().await
    }

    /// Returns when no client has credit from before a change of the limits.
    pub async fn announce_limits(&self) -> Result<(), Error> {
        self.settle(&mut *self.ledger.lock().await).await
    }

    /// Returns when the walks of these trees have ended. Until then their usage is partial.
    pub async fn until_walked(&self, is_wanted: impl Fn(&Subject) -> bool) -> Result<(), Error> {
        loop {
            let finished = self.tree_finished.notified();
            if !self.leader.index(|index| is_walking(index, &is_wanted))? {
                return Ok(());
            }
            // Wait with a timeout: this leader may have stopped.
            let _ = timeout(ANSWER_WAIT, finished).await;
        }
    }

    async fn list_quotas(&self, wanted: Vec<Subject>) -> Result<Vec<Quota>, Error> {
        self.count_usage().await?;
        let is_wanted = |tree: &Subject| wanted.is_empty() || wanted.contains(tree);
        let (ledger, subjects) = loop {
            self.until_walked(is_wanted).await?;
            let mut ledger = self.ledger.lock().await;
            self.settle(&mut ledger).await?;
            let subjects = self.leader.namespace(|namespace| {
                let (index, mut subjects) = (&namespace.index, wanted.clone());
                if subjects.is_empty() {
                    subjects.extend(index.usage.keys().chain(index.quotas.keys()).collect::<BTreeSet<_>>());
                }
                subjects.retain(|subject| {
                    subject.kind() != SubjectKind::Directory || index.quotas.contains_key(subject)
                });
                // A walk may have begun during the wait for the ledger.
                Ok((!is_walking(index, is_wanted)).then_some(subjects))
            })?;
            if let Some(subjects) = subjects {
                break (ledger, subjects);
            }
        };
        let exact = |subject: Subject| {
            let mut quota = self.recorded_quota(subject)?;
            quota.usage = quota.usage.plus(ledger.unrecorded(subject));
            if subject.kind() == SubjectKind::Directory {
                let path =
                    self.leader.namespace(|namespace| namespace.change(0, |change| change.path(subject.id)));
                quota.path = path.unwrap_or_default().data;
            }
            Ok(quota)
        };
        subjects.into_iter().map(exact).collect()
    }

    fn recorded_quota(&self, subject: Subject) -> Result<Quota, Error> {
        self.leader.namespace(|namespace| {
            let limits = namespace.index.quotas.get(&subject).map(|quota| quota.limits).unwrap_or_default();
            Ok(Quota { subject, usage: namespace.index.recorded_usage(subject), limits, path: Vec::new() })
        })
    }
}

fn is_walking(index: &Index, is_wanted: impl Fn(&Subject) -> bool) -> bool {
    index.quotas.iter().any(|(tree, quota)| quota.is_changing && is_wanted(tree))
}

/// A quota's record after a `change`, or after its removal. `outer` is the tree above a directory.
fn changed(old: Option<QuotaRecord>, change: Option<Limits>, outer: Option<u64>) -> Option<QuotaRecord> {
    let kept = old.filter(|old| !old.is_removed);
    let limits = kept.unwrap_or_default().limits.changed_by(change.unwrap_or_default());
    match (change, outer) {
        (Some(_), Some(outer)) => Some(QuotaRecord {
            limits,
            ..kept.unwrap_or(QuotaRecord { outer, is_changing: true, ..QuotaRecord::default() })
        }),
        (None, Some(_)) => old.map(|old| QuotaRecord {
            limits: Limits::default(),
            is_changing: true,
            is_removed: true,
            ..old
        }),
        (Some(_), None) if limits != Limits::default() => {
            Some(QuotaRecord { limits, ..QuotaRecord::default() })
        }
        (_, None) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_directory_keeps_a_record_without_limits_and_until_its_walk() {
        assert_eq!(changed(None, Some(Limits::default()), None), None);
        let added = changed(None, Some(Limits::default()), Some(9)).unwrap();
        assert_eq!(added, QuotaRecord { outer: 9, is_changing: true, ..QuotaRecord::default() });
        let removed = changed(Some(QuotaRecord { is_changing: false, ..added }), None, Some(9));
        assert_eq!(removed, Some(QuotaRecord { is_removed: true, ..added }));
        assert_eq!(changed(removed, Some(Limits::default()), Some(9)), Some(added));
    }
}
