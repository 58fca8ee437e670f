//! Corrects the sizes on disk that format 4 has recorded, once. On XFS they included speculative preallocation.

use super::leader::{FILES_PER_BATCH, Leader, Work};
use super::stores::Stores;
use crate::model::record::BLOCK_COUNTS;
use crate::model::{BLOCK, Error, Inode, ObjectStat, ObjectState, decode};
use crate::namespace::{MetadataTransaction, Store};
use crate::rpc::{CUTS_FORMAT, ObjectCall};
use std::time::Duration;
use tokio::time::sleep;

const FORMAT_POLL: Duration = Duration::from_secs(1);
/// The longest pause before the files whose stores did not answer are tried again. The first are short, because the
/// stores may only be starting.
const RETRY_PAUSE: Duration = Duration::from_secs(600);

/// Returns when all files have been looked at. A new leader goes on.
pub async fn run(leader: &Leader, stores: &Stores) {
    let worker = leader.worker(Work::Blocks);
    while worker.note(leader.format()) < CUTS_FORMAT {
        sleep(FORMAT_POLL).await;
    }
    let mut pause = FORMAT_POLL;
    while !worker.step(walk(leader, stores)).await {
        sleep(pause).await;
        pause = RETRY_PAUSE.min(pause * 2);
    }
}

/// A file that is being written gets its sizes anyway, and an object whose blocks just cover its length has no others.
fn is_doubtful(inode: &Inode) -> bool {
    let is_odd = |stat: &ObjectStat| stat.blocks * 512 != stat.length.next_multiple_of(BLOCK);
    inode
        .objects
        .as_ref()
        .is_some_and(|map| !map.stale && map.objects.iter().any(|object| is_odd(&object.stat)))
}

/// False if some files are left.
async fn walk(leader: &Leader, stores: &Stores) -> Result<bool, Error> {
    let stored = leader.read(|namespace| namespace.store().read(BLOCK_COUNTS)).await?;
    let (mut next, mut is_complete): (u64, _) = (decode(BLOCK_COUNTS, &stored.unwrap_or_default())?, true);
    let record = |next: u64| leader.namespace(|namespace| namespace.put(BLOCK_COUNTS, &next));
    if next == u64::MAX {
        return Ok(true);
    }
    while let Some(inodes) = leader.next_inodes(&mut next).await? {
        let inos = Vec::from_iter(inodes.iter().filter(|inode| is_doubtful(inode)).map(|inode| inode.ino));
        for inos in inos.chunks(FILES_PER_BATCH) {
            is_complete &= correct(leader, stores, &leader.load(inos).await?).await?;
        }
        if is_complete {
            record(next)?;
        }
    }
    if is_complete { record(u64::MAX).map(|()| true) } else { Ok(false) }
}

/// False if no store has answered for one of the objects.
async fn correct(leader: &Leader, stores: &Stores, inodes: &[Inode]) -> Result<bool, Error> {
    let (answers, mut stats, mut is_complete) =
        (stores.ask(inodes, ObjectCall::Stat).await?, Vec::new(), true);
    for (object, stores) in inodes.iter().flat_map(Inode::placed_objects) {
        let seen = stores.iter().find_map(|store| answers.get(object.into(), *store));
        is_complete &= seen.is_some();
        stats.extend(seen.map(|seen| (object.ino, seen.stat)));
    }
    leader.run(|change| stats.iter().try_for_each(|(ino, stat)| change.lower_blocks(*ino, stat))).await?;
    Ok(is_complete)
}

impl<S: Store> MetadataTransaction<'_, S> {
    /// Does nothing if the object has changed since it was recorded, or since it was seen.
    fn lower_blocks(&mut self, ino: u64, seen: &ObjectStat) -> Result<(), Error> {
        let Some(mut inode) = self.stored_inode(ino)? else { return Ok(()) };
        let object = inode.objects.as_mut().filter(|map| !map.stale).and_then(|map| map.get_mut(seen.stripe));
        if let Some(ObjectStat { length, mtime, blocks, .. }) = object.map(|object| &mut object.stat)
            && (seen.state(), seen.length, seen.mtime) == (ObjectState::Present, *length, *mtime)
            && seen.blocks < *blocks
        {
            *blocks = seen.blocks;
            self.put(&inode);
        }
        Ok(())
    }
}
