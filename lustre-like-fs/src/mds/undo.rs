//! The leader's part in undo records: the anchors, the steps of a recovery, and the sweep after an anchor's removal.

mod giving_way;
mod old_data;

pub use giving_way::{give_way, unsealed_anchors};

use super::leader::{FILES_PER_BATCH, Leader};
use crate::model::undo::{AnchorState, ChangedFile, Region, RowKind, anchor_key, undoing_key};
use crate::model::{Error, decode};
use crate::namespace::{Batch, Index, Row, read_all};
use crate::rpc::undo::{InodeList, UNDO_FORMAT, UndoCall, UndoRequest, UndoResponse};
use rustix::io::Errno;

pub async fn serve(
    leader: &Leader,
    UndoRequest { anchor, call }: UndoRequest,
) -> Result<UndoResponse, Error> {
    leader.require_format(UNDO_FORMAT)?;
    let mut response = UndoResponse::default();
    match call.ok_or(Errno::NOSYS)? {
        UndoCall::Begin(()) => begin(leader, anchor).await?,
        UndoCall::OpenKeeper(chunks) => {
            leader.namespace(|namespace| namespace.provide_inos())?;
            return leader.read(|namespace| namespace.open_undo_keeper(anchor, &chunks)).await;
        }
        UndoCall::Kept(chunks) => {
            response.region =
                Some(leader.read(|namespace| namespace.record_old_chunks(anchor, &chunks)).await?)
        }
        UndoCall::GiveUp(ino) => leader.read(|namespace| namespace.give_up_old_data(anchor, ino)).await?,
        UndoCall::Conflicts(from) => {
            let rows = page(leader, RowKind::Conflict, anchor, from).await?;
            response.files = read_all(rows.iter().map(|(key, value)| decode(key, value)))?;
            response.next = rows.last().map(|row| ino_of(row) + 1);
        }
        UndoCall::Seal(()) => response.is_undoing = seal(leader, anchor).await?,
        _ if leader.index(|index| index.anchors.get(&anchor) != Some(&AnchorState::Sealed))? => {
            return Err(Errno::IDRM.into());
        }
        UndoCall::Changes(from) => {
            let rows = page(leader, RowKind::Changed, anchor, from).await?;
            let files = leader
                .run(|change| read_all(rows.iter().map(|row| change.inspect_change(anchor, ino_of(row)))));
            response.files.extend(files.await?.into_iter().flatten());
            response.next = rows.last().map(|row| ino_of(row) + 1);
        }
        UndoCall::Claim(handle) => {
            response.files.extend(leader.run(|change| change.claim_contents(anchor, &handle)).await?);
            // After a power cut, only the claim tells that the file is half restored.
            leader.sync().await?;
        }
        UndoCall::NextRegion(from) => {
            return leader.read(|namespace| namespace.next_region(anchor, &from)).await;
        }
        UndoCall::Restored(file) => leader.run(|change| change.finish_contents(anchor, &file)).await?,
        UndoCall::Revert(InodeList { inos }) => {
            for ino in inos {
                response.files.extend(revert(leader, anchor, ino).await?);
            }
        }
        UndoCall::SetAside(InodeList { inos }) => {
            for ino in inos {
                leader.run(|change| change.set_aside(anchor, ino)).await?;
            }
        }
        UndoCall::Refuse(()) => leader.namespace(|namespace| match namespace.index.anchors.get(&anchor) {
            Some(AnchorState::Sealed) => namespace.put(&anchor_key(anchor), &i32::from(AnchorState::Refused)),
            _ => Ok(()),
        })?,
        UndoCall::Proceed(()) => proceed(leader, anchor).await?,
        UndoCall::Forget(InodeList { inos }) => forget(leader, anchor, &inos).await?,
    }
    Ok(response)
}

/// The inode of a row that is no [`Region`].
fn ino_of((key, _): &Row) -> u64 {
    key.last_chunk().copied().map_or(0, u64::from_be_bytes)
}

async fn page(leader: &Leader, kind: RowKind, anchor: u64, from: u64) -> Result<Vec<Row>, Error> {
    leader.sync().await?;
    leader.scan(&kind.prefix(anchor), &kind.key(anchor, from), FILES_PER_BATCH).await
}

async fn begin(leader: &Leader, anchor: u64) -> Result<(), Error> {
    let begun = leader.run(|change| {
        let inode = change.inode(anchor)?;
        match change.read(&anchor_key(anchor))? {
            Some(state) if state == AnchorState::Open.value() => return Ok(()),
            None if inode.nlink > 0 => change.write(anchor_key(anchor), AnchorState::Open.value()),
            _ => return Err(Errno::IDRM.into()),
        }
        let copies = if inode.copies == 0 { change.copies } else { inode.copies };
        Ok((copies > 1).then_some(()).ok_or(Errno::MEDIUMTYPE)?)
    });
    begun.await
}

/// A member closes the anchor only after it has flushed its changes. The leader closes it for a node that is DOWN.
/// Returns true if an earlier recovery has proceeded.
async fn seal(leader: &Leader, anchor: u64) -> Result<bool, Error> {
    let sealed = leader.run(|change| {
        let members = change.inode(anchor)?.writers;
        #[cfg(test)]
        let members = if crate::sim::has(crate::sim::CanaryBug::RecoversBesideOldRun) { 0 } else { members };
        change
            .read(&anchor_key(anchor))?
            .filter(|state| *state != AnchorState::Removed.value())
            .ok_or(Errno::IDRM)?;
        change.write(anchor_key(anchor), AnchorState::Sealed.value());
        (members == 0).then_some(()).ok_or(Errno::AGAIN)?;
        Ok(change.read(&undoing_key(anchor))?.is_some())
    });
    sealed.await
}

async fn proceed(leader: &Leader, anchor: u64) -> Result<(), Error> {
    let noted = leader.run(|change| {
        change
            .read(&anchor_key(anchor))?
            .filter(|state| *state == AnchorState::Sealed.value())
            .ok_or(Errno::IDRM)?;
        change.write(undoing_key(anchor), Vec::new());
        Ok(())
    });
    noted.await?;
    // The stores must not get ahead of the note.
    leader.sync().await.map(drop)
}

/// Returns what is left if a name or a directory is in the way.
async fn revert(leader: &Leader, anchor: u64, ino: u64) -> Result<Option<ChangedFile>, Error> {
    loop {
        match leader.run(|change| change.revert_step(anchor, ino)).await {
            Ok(true) => return Ok(None),
            Ok(false) => {}
            Err(Error::Errno(Errno::EXIST | Errno::NOTEMPTY | Errno::NOENT | Errno::INVAL | Errno::XDEV)) => {
                return leader.run(|change| change.inspect_change(anchor, ino)).await;
            }
            Err(error) => return Err(error),
        }
    }
}

async fn forget(leader: &Leader, anchor: u64, inos: &[u64]) -> Result<(), Error> {
    leader.run(|change| read_all(inos.iter().map(|ino| change.forget_change(anchor, *ino)))).await.map(drop)
}

/// The anchors that are removed and have no member left, so that they get no further records.
pub fn removed_anchors(index: &Index) -> Vec<u64> {
    let removed = index.anchors.iter().filter(|(_, state)| **state == AnchorState::Removed);
    removed
        .map(|(anchor, _)| *anchor)
        .filter(|anchor| index.handles_of(*anchor).all(|(_, writes)| !writes))
        .collect()
}

/// Drops all that belongs to one of the [`removed_anchors`].
pub async fn sweep(leader: &Leader, anchor: u64) -> Result<(), Error> {
    // Taking the records off revokes the locks under which clients could add conflicts, so it comes first.
    for kind in [RowKind::Changed, RowKind::Conflict] {
        let mut from = 0;
        while let inos = Vec::from_iter(page(leader, kind, anchor, from).await?.iter().map(ino_of))
            && let Some(last) = inos.last()
        {
            forget(leader, anchor, &inos).await?;
            from = last + 1;
        }
    }
    let prefix = RowKind::Region.prefix(anchor);
    let mut from = prefix.clone();
    while let rows = leader.scan(&prefix, &from, FILES_PER_BATCH).await?
        && let Some((last, _)) = rows.last()
    {
        #[cfg(test)]
        if crate::sim::has(crate::sim::CanaryBug::LeaksOldData) {
            break;
        }
        let freed = leader.run(|change| {
            read_all(rows.iter().map(|(key, value)| {
                change.erase(key.clone());
                let keeper = change.stored_inode(decode::<Region>(key, value)?.keeper)?;
                keeper
                    .map_or(Ok(()), |keeper| change.put_if_used(&crate::model::Inode { keeps: 0, ..keeper }))
            }))
        });
        freed.await?;
        from = [last, &[0][..]].concat();
    }
    leader.namespace(|namespace| {
        namespace.commit(Batch::from([(anchor_key(anchor), None), (undoing_key(anchor), None)]))
    })
}
