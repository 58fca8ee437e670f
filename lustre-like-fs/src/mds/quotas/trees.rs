//! Assigns the inodes below a directory to the right quota tree when the directory's quota is set or removed. A new leader resumes the work.

use super::Quotas;
use crate::mds::leader::{FILES_PER_BATCH, Leader, Work};
use crate::model::{Error, Inode, QuotaRecord, Subject, SubjectKind, record};
use crate::namespace::{MetadataTransaction, Store};
use crate::rpc::{Entry, Readdir};
use rustix::io::Errno;
use std::time::Duration;

const BATCHES_PER_COMMIT: u64 = 64;
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The tree that a walk expects to find in the inodes, and the one that it gives them.
#[derive(Clone, Copy)]
struct TreeChange {
    from: u64,
    to: u64,
}

/// Assigns inodes to directory trees whose quota is added or removed, until it is dropped.
pub async fn run(quotas: &Quotas) {
    let worker = quotas.leader.worker(Work::Quotas);
    loop {
        let changing = worker.note(quotas.leader.index(|index| {
            index.quotas.iter().find(|(_, quota)| quota.is_changing).map(|(tree, quota)| (*tree, *quota))
        }));
        match changing {
            Some((tree, quota))
                if !worker.step(async { finish(&quotas.leader, tree, quota).await.map(|()| true) }).await =>
            {
                tokio::time::sleep(RETRY_PAUSE).await
            }
            Some(_) => quotas.tree_finished.notify_waiters(),
            None => quotas.tree_changing.notified().await,
        }
    }
}

async fn finish(leader: &Leader, tree: Subject, quota: QuotaRecord) -> Result<(), Error> {
    // Repeat until a walk changes nothing, because a walk may miss inodes that are renamed meanwhile.
    let (from, to) = if quota.is_removed { (tree.id, quota.outer) } else { (quota.outer, tree.id) };
    while walk(leader, tree.id, TreeChange { from, to }).await? {}
    leader.namespace(|namespace| match namespace.index.quotas.get(&tree).copied() {
        Some(now) if (now.is_removed, now.outer) == (quota.is_removed, quota.outer) => {
            let stays = !now.is_removed && namespace.inode(tree.id)?.is_some();
            namespace.put_quota(tree, stays.then_some(QuotaRecord { is_changing: false, ..now }))
        }
        _ => Ok(()),
    })
}

/// Assigns `root` and the inodes below it to their tree, except directories with quotas of their own and their contents.
/// True if it has changed an inode. A directory comes before its entries, so that new files inherit the tree.
async fn walk(leader: &Leader, root: u64, tree: TreeChange) -> Result<bool, Error> {
    let (mut has_changed, mut directories) =
        (leader.run(|change| change.set_tree(&[root], tree)).await?, vec![root]);
    let mut batches = 0;
    while let Some(ino) = directories.pop() {
        let mut page = Readdir { ino, after: 0, limit: FILES_PER_BATCH as u32 };
        loop {
            let mut entries = match leader.run(|change| change.readdir(&page)).await {
                Err(Error::Errno(Errno::NOENT)) => break,
                listing => listing?.entries,
            };
            let Some(last) = entries.last() else { break };
            page.after = last.cookie;
            skip_inner_trees(leader, &mut entries, tree.to)?;
            let inos: Vec<u64> = entries.iter().map(|entry| entry.ino).collect();
            has_changed |= leader.run(|change| change.set_tree(&inos, tree)).await?;
            directories.extend(
                entries.iter().filter(|entry| entry.kind == record::DIRECTORY).map(|entry| entry.ino),
            );
            batches += 1;
            if batches % BATCHES_PER_COMMIT == 0 {
                leader.sync().await?;
            }
            tokio::task::yield_now().await;
        }
    }
    Ok(has_changed)
}

/// Directories with quotas of their own keep their tree, which lies in the `outer` one from now on.
fn skip_inner_trees(leader: &Leader, entries: &mut Vec<Entry>, outer: u64) -> Result<(), Error> {
    leader.namespace(|namespace| {
        for entry in std::mem::take(entries) {
            let inner = Subject::new(SubjectKind::Directory, entry.ino);
            match namespace.index.quotas.get(&inner).copied() {
                Some(quota) if quota.outer != outer => {
                    namespace.put_quota(inner, Some(QuotaRecord { outer, ..quota }))?
                }
                Some(_) => {}
                None => entries.push(entry),
            }
        }
        Ok(())
    })
}

impl<S: Store> MetadataTransaction<'_, S> {
    /// Assigns the inodes to their tree. True if one of them was in another tree.
    fn set_tree(&mut self, inos: &[u64], TreeChange { from, to: tree }: TreeChange) -> Result<bool, Error> {
        let mut has_changed = false;
        for &ino in inos {
            if let Some(inode) = self.stored_inode(ino)?.filter(|inode| inode.tree != tree) {
                // Of the two trees one lies in the other, so the snapshots that have any of its names still cover it.
                let is_elsewhere_too = !inode.is_directory() && inode.nlink > 1 && inode.tree != from;
                self.put(&Inode { tree, spans_trees: inode.spans_trees || is_elsewhere_too, ..inode });
                has_changed = true;
            }
        }
        Ok(has_changed)
    }
}
