//! The usage of each user, group and directory tree. It changes in the same batch as the inodes, so no crash makes it wrong.
//! Counting starts when it is first needed, with one walk over the inodes.

use super::accounting::{own_subjects, tree_subject};
use super::{Batch, Namespace, Store};
use crate::model::record::former_tree_key;
use crate::model::{Error, FormerTree, Inode, QuotaRecord, SnapshotId, Subject, SubjectKind, Usage, record};
use crate::rpc::CUTS_FORMAT;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};

const FORMER_TREES_PER_BATCH: usize = 16_384;

impl<S: Store> Namespace<S> {
    /// Adds to a batch the changes of usage that follow from its inodes, each given before and after.
    pub(super) fn account<'a>(
        &self,
        changes: impl Iterator<Item = [Option<&'a Inode>; 2]>,
        batch: &mut Batch,
    ) {
        let mut totals: BTreeMap<Subject, Usage> = BTreeMap::new();
        for [old, new] in changes {
            for (inode, apply) in [(old, Usage::minus as fn(_, _) -> _), (new, Usage::plus)] {
                for (inode, subject) in inode
                    .iter()
                    .flat_map(|inode| own_subjects(inode.owner()).map(move |subject| (inode, subject)))
                {
                    let total = totals.entry(subject).or_insert_with(|| self.index.own_usage(subject));
                    *total = apply(*total, inode.usage());
                }
            }
            if let Some(root) = old.filter(|old| old.tree == old.ino && new.is_none_or(|new| new.nlink == 0))
            {
                batch.extend(self.quota_rows(tree_subject(root.ino), None, new.is_some()));
            }
        }
        for (subject, total) in
            totals.into_iter().filter(|(subject, total)| *total != self.index.own_usage(*subject))
        {
            batch.insert(
                record::subject_key(record::USAGE, subject),
                (total.inodes > 0).then(|| total.encode_to_vec()),
            );
        }
    }

    /// Counts some more inodes. True once all are.
    pub(crate) fn count_usage(&mut self) -> Result<bool, Error> {
        if self.index.counted < u64::MAX {
            let inodes = self.inodes_from(self.index.counted)?;
            let next = inodes.last().map_or(u64::MAX, |last| last.ino + 1);
            let mut batch = Batch::from([(record::COUNTED.to_vec(), Some(next.encode_to_vec()))]);
            self.account(inodes.iter().map(|inode| [None, Some(inode)]), &mut batch);
            self.commit(batch)?;
        }
        Ok(self.index.counted == u64::MAX)
    }

    /// Whether a file has no name, and no client has it open.
    pub(crate) fn is_abandoned(&self, inode: &Inode) -> bool {
        inode.nlink == 0 && self.index.handles_of(inode.ino).next().is_none()
    }

    /// The share of a subject's recorded usage that is in files which are only kept because a rename has just replaced them.
    pub(crate) fn replaced_usage(&self, subject: Subject) -> Result<Usage, Error> {
        let mut total = Usage::default();
        for ino in self.index.replaced.iter().map(|(_, ino)| *ino).collect::<BTreeSet<_>>() {
            let inode = self.inode(ino)?.filter(|inode| self.is_abandoned(inode));
            if let Some(inode) =
                inode.filter(|inode| self.index.subjects_of(inode.owner()).contains(&subject))
            {
                total = total.plus(inode.usage());
            }
        }
        Ok(total)
    }

    pub(crate) fn put_quota(&mut self, subject: Subject, quota: Option<QuotaRecord>) -> Result<(), Error> {
        self.commit(self.quota_rows(subject, quota, false))
    }

    /// A tree that goes leaves a record of where it was, for the files and the saved records that still name it.
    fn quota_rows(&self, subject: Subject, quota: Option<QuotaRecord>, may_return: bool) -> Batch {
        let (index, value) = (&self.index, quota.map(|quota| quota.encode_to_vec()));
        let mut rows = Batch::from([(record::subject_key(record::QUOTAS, subject), value)]);
        if subject.kind() == SubjectKind::Directory && index.format >= CUTS_FORMAT {
            match (index.quotas.get(&subject), quota) {
                (Some(&QuotaRecord { outer, limits, is_removed, .. }), None) => {
                    let limits = (may_return && !is_removed).then_some(limits);
                    let former = FormerTree { outer, epoch: index.snapshots.epoch.0, limits };
                    rows.insert(former_tree_key(subject.id), Some(former.encode_to_vec()));
                }
                (None, None) if !may_return => {
                    rows.extend(index.former_trees.get(&subject.id).map(|former| {
                        (
                            former_tree_key(subject.id),
                            Some(FormerTree { limits: None, ..*former }.encode_to_vec()),
                        )
                    }))
                }
                (None, Some(_)) => _ = rows.insert(former_tree_key(subject.id), None),
                _ => {}
            }
        }
        rows
    }

    /// Drops the records of former trees that nothing depends on any more.
    pub(crate) fn forget_former_trees(&mut self) -> Result<(), Error> {
        let index = &self.index;
        let oldest = index.snapshots.all.keys().next();
        let outers = index.former_trees.values().map(|former| former.outer);
        let outers: BTreeSet<u64> = outers.chain(index.quotas.values().map(|quota| quota.outer)).collect();
        let unused = index.former_trees.iter().filter(|(tree, former)| {
            oldest.is_none_or(|oldest| *oldest > SnapshotId(former.epoch))
                && !index.usage.contains_key(&tree_subject(**tree))
                && former.limits.is_none()
                && !outers.contains(tree)
        });
        self.commit(
            unused.take(FORMER_TREES_PER_BATCH).map(|(tree, _)| (former_tree_key(*tree), None)).collect(),
        )
    }
}
