//! Takes, reads and removes snapshots among the faults. None may ever change, and nothing may be left of them in the
//! end.

use super::{FaultRun, until, within};
use crate::Error;
use crate::client::paths::User;
use crate::model::{Inode, ROOT, SnapshotId, record};
use crate::namespace::Store;
use crate::rpc::local::RestoreOrder;
use crate::rpc::{SnapshotCall, TrashCall};
use crate::sim::workload::{Phase, PossibleValues, read_units};
use futures_util::future::join_all;
use parking_lot::Mutex;
use prost::Message;
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const ROOT_USER: User = User { uid: 0, gid: 0 };
const SNAPSHOTS_MAX: usize = 4;
/// Long enough for a writer to keep the old data and overwrite it.
const READER_STALL: Duration = Duration::from_secs(3);

pub struct Taken {
    id: SnapshotId,
    name: String,
    /// The first read of a unit leaves only the value that it has found.
    values: Mutex<PossibleValues>,
}

impl FaultRun {
    /// Runs as long as the writers do, and returns the snapshots that are left.
    pub(super) async fn use_snapshots(self: Arc<Self>) -> Vec<Taken> {
        let (world, mut all) = (&self.world, Vec::new());
        for number in (0..).take_while(|_| *world.model.phase.borrow() == Phase::Running) {
            if all.len() == SNAPSHOTS_MAX || (!all.is_empty() && world.below(3) == 0) {
                self.remove_snapshot(all.remove(world.below(all.len() as u64) as usize)).await;
            } else if let Some(taken) = self.take_snapshot(format!("s{number}")).await {
                if world.below(2) == 0 {
                    self.read_with_stalls(&taken).await;
                }
                all.push(taken);
            }
            sleep(Duration::from_millis(world.below(10_000))).await;
            if let Some(taken) = all.get(world.below(SNAPSHOTS_MAX as u64) as usize) {
                let result = self.check_snapshot(taken).await;
                assert!(
                    result.is_ok() || !world.model.is_strict,
                    "snapshot {} fails: {result:?}",
                    taken.name
                );
            }
        }
        all
    }

    async fn take_snapshot(&self, name: String) -> Option<Taken> {
        self.world.model.begin_snapshot();
        let response = self.client.create_snapshot(ROOT_USER, b"", name.clone()).await;
        let values = self.world.model.end_snapshot();
        tracing::info!(?response, "snapshot {name}");
        let id = SnapshotId(response.ok()?.snapshots.first()?.id);
        Some(Taken { id, name, values: Mutex::new(values) })
    }

    async fn remove_snapshot(&self, Taken { name, .. }: Taken) {
        self.client.remove_snapshot(ROOT_USER, b"", &name).await.unwrap();
        tracing::info!("snapshot {name} is removed");
    }

    /// Each reader stops at some point, which may be between asking where the data is and reading it.
    async fn read_with_stalls(&self, taken: &Taken) {
        let read = async |index| {
            let mut check = pin!(self.check_half(taken, index, 0));
            if timeout(Duration::from_millis(self.world.below(12)), &mut check).await.is_err() {
                sleep(READER_STALL).await;
                let _ = check.await;
            }
        };
        join_all([0, 0, 0, 1, 1, 1].map(read)).await;
    }

    async fn check_half(&self, taken: &Taken, index: usize, half: u64) -> Result<(), Error> {
        let ino = self.program(index).ino;
        for (unit, value) in read_units(&self.client, taken.id.number_of(ino)?, half).await? {
            let allowed = &mut taken.values.lock()[index][unit];
            let name = &taken.name;
            assert!(
                allowed.contains(&value),
                "snapshot {name} changes: unit {unit} of inode {ino} has {value}, not {allowed:?}"
            );
            *allowed = BTreeSet::from([value]);
        }
        Ok(())
    }

    async fn check_snapshot(&self, taken: &Taken) -> Result<(), Error> {
        let check = |(index, half)| self.check_half(taken, index, half);
        let files = taken.values.lock().len();
        join_all((0..files).flat_map(|index| [(index, 0), (index, 1)]).map(check)).await.into_iter().collect()
    }

    pub(super) async fn check_snapshots(&self, all: &[Taken]) {
        for taken in all {
            let result = within("a read of a snapshot", self.check_snapshot(taken)).await;
            assert!(
                result.is_ok() || self.may_have_lost(),
                "snapshot {} is left damaged: {result:?}",
                taken.name
            );
        }
    }

    /// The files go to the trash, come back and go for good. The snapshots outlast all that, and then go one by one.
    pub(super) async fn remove_files_and_snapshots(&self, mut all: Vec<Taken>) {
        let (client, report) = (&self.client, Mutex::default());
        client.call_trash(TrashCall::SetRetention(3_600)).await.unwrap();
        self.unlink_files().await;
        client
            .restore(ROOT_USER, &RestoreOrder { path: b"/".into(), ..RestoreOrder::default() }, &report)
            .await
            .unwrap();
        assert_eq!(report.lock().restored, self.world.model.files.lock().len() as u64);
        self.check_the_end().await;
        client.call_trash(TrashCall::SetRetention(5)).await.unwrap();
        self.unlink_files().await;
        sleep(Duration::from_secs(10)).await;
        while !all.is_empty() {
            self.check_snapshots(&all).await;
            self.remove_snapshot(all.remove(self.world.below(all.len() as u64) as usize)).await;
        }
        // A snapshot whose request has failed must not exist.
        let listed =
            async || client.call_snapshots(SnapshotCall::List(0)).await.unwrap().snapshots.is_empty();
        within("the sweep", until(listed)).await;
        sleep(Duration::from_secs(60)).await;
        let prefixes = [
            record::SAVED,
            record::SAVED_BY_SNAPSHOT,
            record::KEPT_BYTES,
            record::UNUSED_CHUNKS,
            record::SNAPSHOTS,
            record::TRASH,
            record::TRASH_NAMES,
            record::OPENS,
        ];
        let rows = Vec::from_iter(
            prefixes.iter().flat_map(|prefix| self.world.group.scan(prefix, prefix, 1).unwrap()),
        );
        let inodes = Vec::from_iter(self.inodes().into_iter().filter(|inode| inode.ino != ROOT));
        assert!(rows.is_empty() && inodes.is_empty(), "space leaks: inodes {inodes:?}, rows {rows:?}");
        let root = client.resolve("", 0, 0).await.unwrap().attr.unwrap();
        assert_eq!(
            client.getattr(SnapshotId(1).number_of(root.ino).unwrap()).await.err().map(|error| error.errno()),
            Some(Errno::STALE)
        );
    }

    pub(super) fn inodes(&self) -> Vec<Inode> {
        let rows = self.world.group.scan(record::INODES, record::INODES, usize::MAX).unwrap();
        rows.iter().map(|(_, value)| Inode::decode(&value[..]).unwrap()).collect()
    }
}
