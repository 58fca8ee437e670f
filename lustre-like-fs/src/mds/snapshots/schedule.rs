//! Takes and removes the snapshots of directories that have a schedule.

use super::Snapshots;
use crate::host::now_ns;
use crate::mds::leader::Work;
use crate::model::{Error, SnapshotId};
use crate::rpc::{Snapshot, SnapshotPolicy};
use std::collections::HashMap;
use std::time::{Duration, UNIX_EPOCH};
use tokio::time::{Instant, sleep};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// An attempt holds up all writers, so one that has failed is not repeated sooner.
const RETRY_PAUSE: Duration = Duration::from_secs(60);

/// Follows the schedules until it is dropped.
pub async fn run(snapshots: &Snapshots) {
    let worker = snapshots.leader.worker(Work::Schedules);
    let mut failures: HashMap<u64, Instant> = HashMap::new();
    loop {
        sleep(CHECK_INTERVAL).await;
        failures.retain(|_, failed| failed.elapsed() < RETRY_PAUSE);
        for policy in worker.note(policies(snapshots)) {
            if !failures.contains_key(&policy.root) && !worker.step(follow(snapshots, &policy)).await {
                failures.insert(policy.root, Instant::now());
            }
        }
    }
}

/// The policies that have a schedule. One whose directory or quota has gone is dropped.
fn policies(snapshots: &Snapshots) -> Result<Vec<SnapshotPolicy>, Error> {
    snapshots.leader.namespace(|namespace| {
        let all = namespace.index.snapshots.policies.values().cloned();
        let (mut valid, gone): (Vec<_>, Vec<_>) =
            all.partition(|policy| namespace.is_snapshot_root(policy.root));
        gone.iter().try_for_each(|policy| namespace.put_policy(policy.root, None))?;
        valid.retain(|policy| policy.every_s() > 0);
        Ok(valid)
    })
}

/// The name of the snapshot to take, unless the `latest` one is of the present period.
fn due_name(every_s: u64, latest: Option<i64>, now: i64) -> Option<String> {
    let period = |nanos: i64| Duration::from_nanos(nanos.unsigned_abs()).as_secs() / every_s;
    let time = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_nanos(now.unsigned_abs()));
    // tar and rsync would take a name with a colon for a host.
    (latest.map(period) != Some(period(now))).then(|| format!("auto-{time}").replace(':', ""))
}

/// False if a snapshot is due and could not be taken. Old ones are removed only after a new one has been taken.
async fn follow(snapshots: &Snapshots, policy: &SnapshotPolicy) -> Result<bool, Error> {
    let scheduled = || {
        snapshots.leader.index(|index| {
            let all = index.snapshots.ready_in(policy.root).rev().filter(|snapshot| snapshot.is_scheduled);
            Vec::from_iter(all.map(|snapshot| (SnapshotId(snapshot.id), snapshot.created)))
        })
    };
    let latest = scheduled()?.first().map(|(_, created)| *created);
    let Some(name) = due_name(policy.every_s(), latest, now_ns()) else { return Ok(true) };
    let taken = snapshots
        .take_snapshot(Snapshot { root: policy.root, name, is_scheduled: true, ..Snapshot::default() })
        .await?;
    if !taken.failure.is_empty() {
        return Ok(false);
    }
    scheduled()?
        .into_iter()
        .skip(policy.keep() as usize)
        .try_for_each(|(id, _)| snapshots.remove_snapshot(id))
        .map(|()| true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_period_gets_one_snapshot_even_after_the_clock_was_set_back() {
        const SECOND: i64 = 1_000_000_000;
        let due = |latest: Option<i64>| due_name(3_600, latest.map(|at| at * SECOND), 3_661 * SECOND);
        assert_eq!([due(Some(3_600)), due(Some(7_199))], [None, None]);
        for latest in [None, Some(3_599), Some(7_200)] {
            assert_eq!(due(latest).unwrap(), "auto-1970-01-01T010101Z");
        }
    }
}
