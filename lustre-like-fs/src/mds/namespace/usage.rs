//! The usage of each user, group and directory tree. It changes in the same batch as the inodes, so no crash makes it wrong.
//! Counting starts when it is first needed, with one walk over the inodes.

use super::Namespace;
use crate::error::Error;
use crate::mds::record::{self, Inode, QuotaRecord};
use crate::mds::store::{Batch, Store};
use crate::quota::{Subject, SubjectKind, Usage};
use crate::rpc::QuotaOwner;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};

/// Extended attributes up to this size count as a part of their inode.
const FREE_XATTR_BYTES: u64 = 4_096;

impl Inode {
    pub(crate) fn owner(&self) -> QuotaOwner {
        QuotaOwner { uid: self.uid, gid: self.gid, tree: self.tree }
    }

    pub(crate) fn usage(&self) -> Usage {
        // A file in the trash counts only while it can still grow. What snapshots keep is counted apart.
        if self.is_for_snapshots() || (self.nlink == 0 && self.is_wanted() && self.writers == 0) {
            return Usage::default();
        }
        Usage { bytes: self.data_bytes() + self.xattr_bytes.saturating_sub(FREE_XATTR_BYTES), inodes: 1 }
    }
}

fn own_subjects(QuotaOwner { uid, gid, tree }: QuotaOwner) -> impl Iterator<Item = Subject> {
    let tree = (tree != 0).then(|| Subject::new(SubjectKind::Directory, tree));
    [Subject::new(SubjectKind::User, uid), Subject::new(SubjectKind::Group, gid)].into_iter().chain(tree)
}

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
                    let total = totals.entry(subject).or_insert_with(|| self.own_usage(subject));
                    *total = apply(*total, inode.usage());
                }
            }
            if let Some(root) = old.filter(|old| old.tree == old.ino && new.is_none_or(|new| new.nlink == 0))
            {
                batch.insert(
                    record::subject_key(record::QUOTAS, Subject::new(SubjectKind::Directory, root.ino)),
                    None,
                );
            }
        }
        for (subject, total) in
            totals.into_iter().filter(|(subject, total)| *total != self.own_usage(*subject))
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

    fn own_usage(&self, subject: Subject) -> Usage {
        self.index.usage.get(&subject).copied().unwrap_or_default()
    }

    /// The usage according to the inodes, which lack the writes to open files.
    pub(crate) fn recorded_usage(&self, subject: Subject) -> Usage {
        if subject.kind() != SubjectKind::Directory {
            return self.own_usage(subject);
        }
        let trees =
            self.index.quotas.range(Subject::new(SubjectKind::Directory, 0u64)..).map(|(tree, _)| *tree);
        let inner = trees.filter(|tree| self.trees_from(tree.id).any(|outer| outer == subject));
        inner.fold(Usage { bytes: self.kept_bytes(subject), inodes: 0 }, |sum, tree| {
            sum.plus(self.own_usage(tree))
        })
    }

    /// A tree and those that contain it.
    pub(crate) fn trees_from(&self, tree: u64) -> impl Iterator<Item = Subject> {
        let existing = |tree: u64| {
            Some(Subject::new(SubjectKind::Directory, tree))
                .filter(|tree| self.index.quotas.contains_key(tree))
        };
        std::iter::successors(existing(tree), move |tree| existing(self.index.quotas[tree].outer))
            .take(self.index.quotas.len())
    }

    /// The quota subjects that a file of this owner is charged to.
    pub(crate) fn subjects_of(&self, owner: QuotaOwner) -> Vec<Subject> {
        own_subjects(QuotaOwner { tree: 0, ..owner }).chain(self.trees_from(owner.tree)).collect()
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
            if let Some(inode) = inode.filter(|inode| self.subjects_of(inode.owner()).contains(&subject)) {
                total = total.plus(inode.usage());
            }
        }
        Ok(total)
    }

    pub(crate) fn put_quota(&mut self, subject: Subject, quota: Option<QuotaRecord>) -> Result<(), Error> {
        let row = (record::subject_key(record::QUOTAS, subject), quota.map(|quota| quota.encode_to_vec()));
        self.commit(Batch::from([row]))
    }
}
