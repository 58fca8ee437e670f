//! Destroys the objects of removed files. The queue is in the records, so a new leader goes on.

use super::leader::{FILES_PER_PAGE, Leader, Work};
use super::removals::Removals;
use super::stores::Stores;
use crate::model::retention::{CopyFacts, may_give_up};
use crate::model::{Error, ObjectId};
use crate::namespace::read_all;
use crate::rpc::ObjectCall;
use std::time::Duration;
use tokio::time::sleep;

/// The rows about this many copies fit into one Raft log entry.
const COPIES_PER_BATCH: usize = 8_192;
/// The pause in which work gathers into batches. A purge costs a sync.
const PURGE_PAUSE: Duration = Duration::from_millis(100);
/// Destroys the objects of removed files.
pub async fn purge(leader: &Leader, stores: &Stores, removals: &Removals) {
    let worker = leader.worker(Work::Purges);
    loop {
        while worker.step(purge_round(leader, stores, removals)).await == FILES_PER_PAGE {}
        sleep(PURGE_PAUSE).await;
        leader.due.files_removed.notified().await;
    }
}

/// Returns when the objects of all files that have been removed so far are destroyed, as far as their stores serve.
pub(super) async fn await_purges(leader: &Leader, stores: &Stores, removals: &Removals) -> Result<(), Error> {
    let mut left = leader.index(|index| index.purges.all())?;
    while !left.is_empty() {
        if purge_round(leader, stores, removals).await? == 0 {
            sleep(PURGE_PAUSE / 10).await;
        }
        leader.index(|index| left.retain(|ino| index.purges.contains(*ino)))?;
    }
    Ok(())
}

async fn purge_round(leader: &Leader, stores: &Stores, removals: &Removals) -> Result<usize, Error> {
    let inos = leader.index(|index| index.purges.take(FILES_PER_PAGE))?;
    if inos.is_empty() {
        return Ok(0);
    }
    let files = leader.read(|namespace| namespace.purges_of(&inos)).await?;
    let (states, mut permits) = (stores.latest(), Vec::new());
    for (ino, purge) in &files {
        let copies = purge.copies().filter(|(_, store)| {
            states.health.contains_key(store) || !leader.worker(Work::Purges).note(stores.is_removed(*store))
        });
        let facts = copies.map(|(stripe, store)| CopyFacts::of_unused(ObjectId { ino: *ino, stripe }, store));
        permits.extend(facts.flat_map(|facts| may_give_up(&facts)));
    }
    // The queue is in memory, so a file does not wait there for a store that is out of service.
    let left = removals.remove(&permits, ObjectCall::Destroy).await?;
    let (mut start, mut rows) = (0, 0);
    for (at, (ino, purge)) in files.iter().enumerate() {
        rows += purge.copies().count();
        if rows >= COPIES_PER_BATCH || at + 1 == files.len() {
            let own = left.iter().filter(|(object, _)| (inos[start]..=*ino).contains(&object.ino));
            let left = Vec::from_iter(own.copied());
            leader.read(|namespace| namespace.purged_except(&inos[start..=at], &left)).await?;
            (start, rows) = (at + 1, 0);
        }
    }
    let marks = leader.read(|namespace| read_all(inos.iter().map(|ino| namespace.marks_of(*ino)))).await?;
    marks
        .iter()
        .filter_map(|marks| marks.keys().next())
        .for_each(|(object, _)| leader.due.repairs.add(object.ino));
    Ok(files.len())
}
