//! Sequences of faults that a random schedule almost never produces. They strike at the end of a run, when all files are closed.

use super::{FaultRun, until};
use crate::Client;
use crate::StripePattern;
use crate::model::{EntryName, ROOT, StoreNumber, record};
use crate::namespace::Store;
use crate::rpc::health::HealthProblemKind;
use crate::rpc::{MetadataCall, NamespaceOp};
use crate::sim::disk::{DiskCondition, DurableImage};
use crate::sim::world::STORAGE_NODES;
use base::NodeId;
use bytes::Bytes;
use futures_util::future::join_all;
use std::time::Duration;
use tokio::time::sleep;

/// Enough for a store to go out of service, and for a closed file to get its last version.
const SETTLE: Duration = Duration::from_secs(40);

impl FaultRun {
    /// While the other nodes' disks are dead, a store is started from an old snapshot, and then with its newer contents
    /// again. Those must serve, except for a file that was written in between.
    pub(super) async fn roll_back_by_mistake(&self) {
        let (world, objects) = (&self.world, self.objects());
        let store = objects[world.below(objects.len() as u64) as usize].2[0];
        let Some((snapshot, _)) = self.snapshots.lock().get(&store).cloned() else { return };
        let node = store.node();
        let files = world.model.files.lock().len();
        let written = (world.below(2) == 0).then(|| world.below(files as u64) as usize);
        tracing::info!(?written, "fault: store {store} is rolled back by mistake");

        self.set_other_disks(store, DiskCondition::Dead).await;
        let newer = self.switch_off(node);
        let mut older = newer.clone();
        older[usize::from(store.disk().0)] = snapshot;
        self.switch_on(node, &older).await;
        let mut images = self.switch_off(node);
        images[usize::from(store.disk().0)] = newer[usize::from(store.disk().0)].clone();
        if let Some(index) = written {
            self.set_other_disks(store, DiskCondition::Good).await;
            self.overwrite(index).await;
            self.set_other_disks(store, DiskCondition::Dead).await;
        }
        self.switch_on(node, &images).await;

        let objects = self.objects_listed_on(store);
        for index in 0..files {
            let program = self.program(index);
            let is_whole = written != Some(index)
                && objects.iter().all(|(ino, is_listed)| *ino != program.ino || *is_listed);
            for half in 0..2 {
                let result = program.read(half, true).await;
                assert!(
                    result.is_ok() || !is_whole,
                    "file {index} is not served by its only good copy: {result:?}"
                );
            }
        }
        self.set_other_disks(store, DiskCondition::Good).await;
        self.check_the_end().await;
    }

    /// A daemon dies with one handle of its own and one of a program. The next must close the first, and only that.
    pub(super) async fn crash_with_own_handle(&self) {
        let (world, node, ino) = (&self.world, NodeId(1), self.program(0).ino);
        let client = world.machine(node).daemon.as_ref().unwrap().client.clone();
        let [own, of_program] =
            [client.handle_number(client.caller(0, 0)), 3].map(|number| client.handle(ino, number));
        for handle in [&own, &of_program] {
            client.call(MetadataCall::OpenForWriting(handle.clone())).await.unwrap();
        }
        sleep(Duration::from_secs(1)).await;
        world.restart_daemon(node);
        let is_open = |handle| world.group.read(&record::open_key(handle)).unwrap().is_some();
        until(async || !is_open(&own)).await;
        assert!(is_open(&of_program), "a program's file is closed under it");
        self.client.call(MetadataCall::Close(of_program.clone())).await.unwrap();
    }

    /// The primary loses power when an object's first write has reached no other copy, and the writer dies with it.
    /// Another node must be able to write the file meanwhile.
    pub(super) async fn cut_power_during_first_write(&self) {
        let (world, client, name) = (&self.world, &self.client, "first");
        let primary = NodeId(1 + world.below(STORAGE_NODES.into()) as u32);
        client
            .setstripe(name, StripePattern { stripe_size: 64 << 10, stripe_count: 1, start: primary.0 }, 0, 0)
            .await
            .unwrap();
        let ino = client.resolve(name, 0, 0).await.unwrap().attr.unwrap().ino;
        let others = (1..=STORAGE_NODES).map(NodeId).filter(|other| *other != primary);
        world.network.0.lock().broken.extend(others.map(|other| ((primary, other), true)));
        let bytes = Bytes::from(vec![7; 64 << 10]);
        let write = |client: Client| {
            let (handle, payload) = (client.handle(ino, 3), bytes.clone().into());
            async move {
                client.call(MetadataCall::OpenForWriting(handle.clone())).await?;
                client.write_open(ino, 0, &payload).await?;
                client.call(MetadataCall::Close(handle)).await.map(drop)
            }
        };
        if let Some(daemon) = &world.machine(primary).daemon {
            let first = write(daemon.client.clone());
            daemon.link.spawn(async { drop(first.await) });
        }
        sleep(Duration::from_millis(world.below(10_000))).await;
        let image = self.switch_off(primary);
        world.network.0.lock().broken.clear();
        sleep(SETTLE).await;
        let written = write(client.clone()).await;
        assert!(written.is_ok(), "the first write fails: {written:?}");
        self.switch_on(primary, &image).await;
        super::await_health(&self.client, |_| false).await;
        assert!(client.read(ino, 0, 64 << 10).await.unwrap().concat() == bytes, "wrong data in the new file");
        let unlink = NamespaceOp::Unlink(EntryName { parent: ROOT, name: name.into() });
        client.change(client.caller(0, 0), unlink).await.unwrap();
    }

    /// All stores lose power just after a write. The writer then writes more files than its table of unsynced writes holds,
    /// and only then syncs the first, which it has kept open or has closed long ago.
    pub(super) async fn lose_write_beyond_table(&self) {
        let (world, client, names) = (&self.world, &self.client, ["lost", "a", "b", "c"]);
        let mut inos = Vec::new();
        for name in names {
            let pattern = StripePattern { stripe_size: 64 << 10, stripe_count: 1, start: 0 };
            client.setstripe(name, pattern, 0, 0).await.unwrap();
            inos.push(client.resolve(name, 0, 0).await.unwrap().attr.unwrap().ino);
        }
        let (ino, handle, bytes) = (inos[0], client.handle(inos[0], 3), Bytes::from(vec![7; 64 << 10]));
        client.call(MetadataCall::OpenForWriting(handle.clone())).await.unwrap();
        // The lost write is an overwrite, or the object's first.
        if world.below(2) == 0 {
            client.write_open(ino, 0, &Bytes::from(vec![1; bytes.len()]).into()).await.unwrap();
            client.sync(ino).await.unwrap();
        }
        client.write_open(ino, 0, &bytes.clone().into()).await.unwrap();
        let images: Vec<_> =
            (1..=STORAGE_NODES).map(NodeId).map(|node| (node, self.switch_off(node))).collect();
        join_all(images.iter().map(|(node, image)| self.switch_on(*node, image))).await;
        if world.below(2) == 0 {
            client.call(MetadataCall::Close(handle.clone())).await.unwrap();
            sleep(SETTLE).await;
        }
        for other in &inos[1..] {
            client.write(*other, 0, bytes.clone()).await.unwrap();
        }
        sleep(SETTLE).await;

        let is_synced = client.sync(ino).await.is_ok();
        let is_intact = client.read(ino, 0, 64 << 10).await.is_ok_and(|read| read.concat() == bytes);
        assert!(is_intact || !is_synced, "fsync succeeds after other writes, but a write was lost");
        for other in &inos[1..] {
            client.sync(*other).await.expect("a file that has lost nothing is synced");
        }
        client.call(MetadataCall::Close(handle)).await.unwrap();
        for name in names {
            let unlink = NamespaceOp::Unlink(EntryName { parent: ROOT, name: name.into() });
            client.change(client.caller(0, 0), unlink).await.unwrap();
        }
    }

    /// For each object, its inode number and whether `store` has a copy, stale or not.
    fn objects_listed_on(&self, store: StoreNumber) -> Vec<(u64, bool)> {
        let namespace = crate::namespace::Namespace::open(self.world.group.clone(), 0).unwrap();
        let is_listed = |object| namespace.copies_of(object).unwrap().unwrap().listed.contains(&store);
        self.objects().into_iter().map(|(_, object, _)| (object.ino, is_listed(object))).collect()
    }

    async fn set_other_disks(&self, store: StoreNumber, condition: DiskCondition) {
        for other in self.world.stores().into_iter().filter(|other| other.node() != store.node()) {
            self.world.disk(other).0.lock().condition = condition;
        }
        sleep(SETTLE).await;
        if condition == DiskCondition::Good {
            let is_out = |cause: &crate::rpc::health::HealthProblem| {
                cause.kind() == HealthProblemKind::StoreOut && cause.node != store.node().0
            };
            until(async || !super::health(&self.client).await.causes.iter().any(is_out)).await;
        }
    }

    /// Powers the node off, and returns what is left on its disks.
    fn switch_off(&self, node: NodeId) -> Vec<DurableImage> {
        self.world.kill_daemon(node);
        self.world.silence(node);
        self.world.declare_down(node);
        self.world.machine(node).disks.iter().map(|disk| disk.snapshot()).collect()
    }

    async fn switch_on(&self, node: NodeId, images: &[DurableImage]) {
        self.world.machine(node).disks.iter().zip(images).for_each(|(disk, image)| disk.restore(image));
        self.world.boot(node);
        sleep(SETTLE).await;
    }

    async fn overwrite(&self, index: usize) {
        let program = self.program(index);
        let handle = self.client.handle(program.ino, 3);
        self.client.call(MetadataCall::OpenForWriting(handle.clone())).await.unwrap();
        program.write(0..2).await;
        program.sync().await;
        self.client.call(MetadataCall::Close(handle)).await.unwrap();
        // With a short wait the file is still unsynced, and has its old version.
        if self.world.below(2) == 0 {
            sleep(SETTLE).await;
        }
    }
}
