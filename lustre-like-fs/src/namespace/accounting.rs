//! The rule that says who pays for each block. Pure.
//!
//! | a block is | it counts for |
//! |---|---|
//! | in a file that has a name, or can still grow | the file's user and group, its tree, and the trees around that |
//! | in the trash | nobody |
//! | kept only by snapshots | the file's tree and those around it, from the innermost whose own snapshots need it |
//!
//! A *tree* is a directory with a quota. One that is gone stands for the tree that was around it. Where the records do not
//! tell which that was, nobody pays.

use super::index::Index;
use super::snapshots::Interval;
use crate::model::{Inode, SnapshotId, Subject, SubjectKind, Usage};
use crate::rpc::QuotaOwner;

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

pub(super) fn tree_subject(tree: u64) -> Subject {
    Subject::new(SubjectKind::Directory, tree)
}

/// The subjects whose counters have an inode of this owner.
pub(super) fn own_subjects(QuotaOwner { uid, gid, tree }: QuotaOwner) -> impl Iterator<Item = Subject> {
    let tree = (tree != 0).then(|| tree_subject(tree));
    [Subject::new(SubjectKind::User, uid), Subject::new(SubjectKind::Group, gid)].into_iter().chain(tree)
}

impl Index {
    /// The tree around a present or former one; 0 at the top, and `None` if that is not known.
    fn outer_of(&self, tree: u64) -> Option<u64> {
        let former = || self.former_trees.get(&tree).map(|former| former.outer);
        self.quotas.get(&tree_subject(tree)).map(|quota| quota.outer).or_else(former)
    }

    fn lineage(&self, tree: u64) -> impl Iterator<Item = u64> {
        std::iter::successors(Some(tree), |tree| self.outer_of(*tree))
            .take_while(|tree| *tree != 0)
            .take(self.quotas.len() + self.former_trees.len() + 1)
    }

    /// Whether [`Index::trees_from`] has all that lie around a tree.
    pub(super) fn knows_trees_around(&self, tree: u64) -> bool {
        self.lineage(tree).last().is_none_or(|outermost| self.outer_of(outermost) == Some(0))
    }

    /// A tree and those that contain it, as far as they exist.
    pub(crate) fn trees_from(&self, tree: u64) -> impl Iterator<Item = Subject> {
        self.lineage(tree).map(tree_subject).filter(|tree| self.quotas.contains_key(tree))
    }

    /// The quota subjects that a file of this owner is charged to.
    pub(crate) fn subjects_of(&self, owner: QuotaOwner) -> Vec<Subject> {
        own_subjects(QuotaOwner { tree: 0, ..owner }).chain(self.trees_from(owner.tree)).collect()
    }

    /// The trees that pay for the data of the saved records in an interval.
    fn payers(&self, interval: &Interval) -> impl Iterator<Item = Subject> {
        let needs = move |tree: &Subject| {
            interval.needed_by(|up_to| self.snapshots.latest_of([tree.id], up_to)).next().is_some()
        };
        self.trees_from(interval.scope.tree()).skip_while(move |tree| !needs(tree))
    }

    /// How much more old data the quotas allow the snapshots to keep of a file in this tree.
    pub(crate) fn room_for_old_data(&self, tree: u64) -> u64 {
        self.least_room(self.trees_from(tree).skip_while(|tree| !self.snapshots.has_any(tree.id)))
    }

    /// As [`Self::room_for_old_data`], in only the trees that pay for what this snapshot needs.
    pub(crate) fn room_for_snapshot(&self, tree: u64, snapshot: SnapshotId) -> u64 {
        let is_its_own = |tree: &Subject| self.snapshots.latest_of([tree.id], snapshot) == Some(snapshot);
        self.least_room(self.trees_from(tree).skip_while(|tree| !is_its_own(tree)))
    }

    fn least_room(&self, paying: impl Iterator<Item = Subject>) -> u64 {
        let left =
            |tree| Some(self.quotas[&tree].limits.bytes?.saturating_sub(self.recorded_usage(tree).bytes));
        paying.filter_map(left).min().unwrap_or(u64::MAX)
    }

    pub(super) fn own_usage(&self, subject: Subject) -> Usage {
        self.usage.get(&subject).copied().unwrap_or_default()
    }

    /// The usage according to the records, which lack the writes to open files.
    pub(crate) fn recorded_usage(&self, subject: Subject) -> Usage {
        if subject.kind() != SubjectKind::Directory {
            return self.own_usage(subject);
        }
        let kept = self.snapshots.kept_bytes.iter();
        let kept = kept.filter(|(interval, _)| self.payers(interval).any(|payer| payer == subject));
        let kept = Usage { bytes: kept.map(|(_, bytes)| bytes).sum(), inodes: 0 };
        let trees = self.usage.range(tree_subject(0)..);
        let inner = trees.filter(|(tree, _)| self.trees_from(tree.id).any(|outer| outer == subject));
        inner.fold(kept, |sum, (_, usage)| sum.plus(*usage))
    }
}
