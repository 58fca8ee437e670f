//! The operator's part in a run. A crash during an `fsync` can leave the same stamps as a rollback after it, and the
//! copies are then in conflict. Nothing else that these runs do may cause one.

use super::{FaultRun, await_health};
use crate::model::SurveyCursor;
use crate::rpc::admin::{SurveyDepth, SurveyRequest};
use crate::rpc::health::HealthProblemKind::{Damaged, Degraded};
use crate::rpc::{StoresCall, StoresRequest, StoresSurvey};

impl FaultRun {
    /// Goes on with the copies that have served. The last reads show whether they have all that was synced.
    pub(super) async fn settle_conflicts(&self) {
        if await_health(&self.client, |kind| matches!(kind, Damaged | Degraded)).await.damaged == 0 {
            return;
        }
        for problem in self.survey(SurveyDepth::Check).await.problems {
            let Some((_, choices)) = problem.what.split_once("choose one with `ssi fs use-copy ") else {
                continue;
            };
            let mut stores = self.world.stores().into_iter();
            let current = stores.find(|store| choices.starts_with(&format!("{store} "))).unwrap();
            let is_excused = {
                let files = self.world.model.files.lock();
                files.iter().any(|file| file.ino == problem.ino && file.interrupted_syncs > 0)
            };
            assert!(is_excused && !self.world.model.is_strict, "a conflict has no cause: {problem:?}");
            let from = SurveyCursor { ino: problem.ino, ..SurveyCursor::default() };
            let request = SurveyRequest { from, single: true, ..SurveyRequest::default() };
            let call = Some(StoresCall::UseCopy(StoresSurvey { request, stores: vec![current.0] }));
            self.client.administer_stores(StoresRequest { call }).await.unwrap();
        }
    }
}
