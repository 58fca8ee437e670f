//! Once all stores are back, the status must be true, and whatever a disk still holds must be served with all its
//! copies.

use super::CopiesRun;
use super::programs::Habit;
use crate::model::SurveyCursor;
use crate::rpc::admin::SurveyRequest;
use crate::rpc::health::{Health, HealthProblemKind};
use crate::rpc::{StoresCall, StoresRequest, StoresSurvey};
use crate::sim::faults::health;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Longer than the longest pause before a failed repair is tried again.
const PATIENCE: Duration = Duration::from_secs(400);

impl CopiesRun {
    pub(super) async fn end(&self) {
        self.world.network.0.lock().delays = None;
        for &habit in &self.habits {
            self.set_open(habit, &mut *self.files[habit as usize].lock().await, false).await;
        }
        let started = Instant::now();
        loop {
            sleep(Duration::from_secs(1) + started.elapsed() / 2).await;
            let Err(complaint) = self.is_healed().await else { return };
            tracing::info!(complaint);
            assert!(started.elapsed() < PATIENCE, "it does not heal: {complaint}");
        }
    }

    async fn settled_health(&self) -> Result<Health, String> {
        use HealthProblemKind::{Damaged, Degraded, LowSpace};
        let health = health(&self.client).await;
        let is_settled =
            health.causes.iter().all(|cause| matches!(cause.kind(), Damaged | Degraded | LowSpace));
        let has_stale_copies = health.stores.iter().any(|store| store.stale_copies > 0);
        let has_copies = health.degraded <= health.damaged && (health.damaged > 0 || !has_stale_copies);
        if is_settled && has_copies && !health.is_counting { Ok(health) } else { Err(format!("{health:?}")) }
    }

    async fn is_healed(&self) -> Result<(), String> {
        if self.settled_health().await?.damaged == 0 {
            for (ino, store, page) in &self.oracle.expected.lock().reported {
                let is_left = self.rotten_pages(*ino, *store).iter().any(|other| Arc::ptr_eq(page, other));
                let is_current = self.oracle.current(*ino).contains(store);
                assert!(!(is_left && is_current), "the status forgets the damage of inode {ino} on {store}");
            }
        }
        let findings = self.repair().await;
        let offers = Vec::from_iter(findings.problems.iter().filter_map(|problem| {
            let words = problem.what.split("use-copy ").skip(1).filter_map(|rest| rest.split(' ').next());
            let stores = Vec::from_iter(words.map(|word| word.parse::<u32>().unwrap()));
            (!stores.is_empty()).then(|| (problem.ino, self.pick(&stores)))
        }));
        self.oracle.judge();
        let snapshot = self.files[Habit::IsOverwritten as usize].lock().await.snapshot;
        let (synced, in_snapshot) = {
            let expected = self.oracle.expected.lock();
            (expected.synced.clone(), expected.in_snapshot.clone())
        };
        let blocks = synced.iter().map(|block| (block, None));
        for ((&(habit, block), &id), snapshot) in
            blocks.chain(in_snapshot.iter().map(|block| (block, snapshot)))
        {
            let ino = self.oracle.ino(habit);
            let read = self.read(snapshot.map_or(Ok(ino), |id| id.number_of(ino)).unwrap(), block).await;
            let is_offered = offers.iter().any(|(other, _)| *other == ino || snapshot.is_some());
            // A snapshot reads a whole chunk from its keeper, even the blocks that the file still has.
            let has_lost_keeper = snapshot.is_some()
                && synced.get(&(habit, block)) == Some(&id)
                && findings.problems.iter().any(|problem| problem.ino != ino && !problem.repaired);
            let is_excused = (!self.oracle.is_held(id)
                || ((is_offered || has_lost_keeper) && self.may_be_in_doubt(habit)))
                && (read.is_err() || self.oracle.expected.lock().has_rolled_back);
            if !is_excused && read.as_ref().ok() != Some(&Some(id)) {
                return Err(format!(
                    "{id:?} is not served by inode {ino}: {read:?}, {:?}",
                    findings.problems
                ));
            }
        }
        if offers.is_empty() {
            let may_be_damaged = {
                let expected = self.oracle.expected.lock();
                expected.has_rolled_back || expected.has_wiped || expected.has_rotted
            };
            let health = self.settled_health().await?;
            return if !may_be_damaged && health.damaged > 0 { Err(format!("{health:?}")) } else { Ok(()) };
        }
        self.accept(&offers).await
    }

    /// The operator takes the copies that the check has offered, and with them the loss of what they lack.
    async fn accept(&self, offers: &[(u64, u32)]) -> Result<(), String> {
        (health(&self.client).await.damaged > 0).then_some(()).ok_or("the status hides a choice")?;
        for &(ino, store) in offers {
            self.oracle.excuse(|expected| {
                expected.synced.retain(|(habit, _), _| self.oracle.ino(*habit) != ino);
                expected.in_snapshot.clear();
                expected.reported.clear();
            });
            let request = SurveyRequest {
                from: SurveyCursor { ino, ..Default::default() },
                single: true,
                ..Default::default()
            };
            let call = Some(StoresCall::UseCopy(StoresSurvey { request, stores: vec![store] }));
            self.client.administer_stores(StoresRequest { call }).await.unwrap();
        }
        Err(format!("the operator has had to choose {offers:?}"))
    }

    /// Whether the leader may be unable to know that the copies which are left have missed nothing.
    fn may_be_in_doubt(&self, habit: Habit) -> bool {
        let (ino, expected) = (self.oracle.ino(habit), self.oracle.expected.lock());
        let has_original = expected.originals.iter().any(|(other, _)| *other == ino);
        (expected.has_rolled_back || expected.has_wiped) && !has_original
    }
}
