//! Compares the copies of an object. The primary can rewrite bad blocks from any copy that has them, and has a copy that
//! cannot be read or rewritten marked stale, so that it is rebuilt.

use super::ObjectError;
use super::copies::ObjectReplicator;
use super::reconcile::{PIECE_BYTES, ReconcileOutcome, ReconcileTask};
use crate::model::{BLOCK, Extent, ObjectRef, StoreNumber};
use crate::rpc::{Damage, ObjectResponse, Scrub};

impl ObjectReplicator {
    pub async fn scrub(&self, object: ObjectRef, scrub: Scrub) -> Result<ObjectResponse, ObjectError> {
        // A store's registration marks its copies stale without telling the others, which may have become primaries.
        self.placements.invalidate(object.into());
        let (entry, mut response) = (self.placements.entry(object.into()), ObjectResponse::default());
        let mut left = (scrub.extent.length + scrub.extent.offset % BLOCK).next_multiple_of(BLOCK);
        response.offset = Some(scrub.extent.offset / BLOCK * BLOCK);
        while let Some(offset) = response.offset.filter(|_| left > 0) {
            let extent = Extent { offset, length: left.min(PIECE_BYTES) };
            let _lock = entry.lock(offset..offset + extent.length).await;
            let placement = &self.require_current(object).await?;
            // The order may be late, and the copies may differ for another reason by now.
            let primary_wins =
                scrub.primary_wins && self.peers.placement(object.into()).await?.primary_wins != Some(false);
            // Only the primary repairs: no other copy has the lock that orders writes.
            let repairs = scrub.repairs && placement.primary() == Some(self.peers.local_store());
            let task = ReconcileTask { object, placement, extent, repairs, primary_wins, target: None };
            let outcome = self.reconcile(&task).await?;
            (response.offset, left) = (outcome.next, left - extent.length);
            response.length += outcome.compared;
            response.omits_copy |= outcome.omits_copy;
            self.conclude_piece(&task, outcome, &mut response.damage).await?;
        }
        Ok(response)
    }

    /// Has the broken copies marked stale, and adds what is new to the `damage`.
    pub(super) async fn conclude_piece(
        &self,
        task: &ReconcileTask<'_>,
        outcome: ReconcileOutcome,
        damage: &mut Vec<Damage>,
    ) -> Result<(), ObjectError> {
        let holders: Vec<StoreNumber> = outcome.broken.iter().map(|(holder, _)| *holder).collect();
        let repaired = task.repairs
            && outcome.has_source
            && !holders.is_empty()
            && self.mark_stale(task.object, &holders).await?;
        let broken = outcome.broken.into_iter();
        let broken = broken.map(|(holder, fault)| Damage {
            store: holder.0,
            what: fault.to_string(),
            repaired,
            is_conflict: false,
        });
        let kind = |damage: &Damage| (damage.store, damage.repaired, damage.is_conflict);
        for new in outcome.damage.into_iter().chain(broken) {
            if !damage.iter().any(|known| kind(known) == kind(&new)) {
                tracing::warn!(
                    task.object.ino,
                    task.object.stripe,
                    store = %StoreNumber(new.store),
                    new.repaired,
                    "damaged copy: {}",
                    new.what
                );
                damage.push(new);
            }
        }
        Ok(())
    }
}
