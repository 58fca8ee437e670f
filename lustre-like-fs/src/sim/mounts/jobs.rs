//! A job with undo records on the production mounts. Two ranks change a small tree at random, and are saved twice.
//!
//! The seed chooses the request at which a node dies, so a sweep has a death at every step. The recovery begins while
//! the other rank still runs, and meets a fault of its own. In some runs another writer gets in the way.

mod process;

use super::{Fault, MountRun};
use crate::Client;
use crate::model::{DIRECTORY, EntryName, Inode, REGULAR, ROOT, decode, record};
use crate::mount::jobs::Command;
use crate::namespace::Store;
use crate::rpc::admin::{Call, Request};
use crate::rpc::{NamespaceOp, Readdir, Settings, TrashCall};
use crate::sim::faults::{await_health, within};
use crate::sim::workload::Model;
use crate::sim::world::{STORAGE_NODES, World};
use base::NodeId;
use parking_lot::Mutex;
use process::{Open, Process, Rank};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

/// An undisturbed job makes fewer requests than this.
const STEPS: u64 = 401;
const RUN: &str = "77";
/// What the other writer writes. The job's bytes are all below 128.
const MARK: [u8; 8] = [0xff; 8];

#[derive(Clone, Debug, PartialEq)]
struct Entry {
    ino: u64,
    mode: u32,
    attribute: Option<Vec<u8>>,
    /// Of a regular file: its links, and the length and hash of its data without the [`MARK`].
    data: Option<(u32, usize, u64)>,
    mtime: Option<i64>,
    is_marked: bool,
}

type Tree = BTreeMap<String, Entry>;

async fn read_tree(client: &Client, top: u64) -> Tree {
    let (mut tree, mut directories) = (Tree::new(), vec![(top, String::new())]);
    while let Some((ino, path)) = directories.pop() {
        let names =
            client.ask(NamespaceOp::Readdir(Readdir { ino, after: 0, limit: 100 })).await.unwrap().entries;
        let below = names.iter().filter(|name| name.kind == DIRECTORY).count();
        assert_eq!(client.getattr(ino).await.unwrap().nlink as usize, 2 + below, "the links of {path}");
        for name in names {
            let (path, attr) =
                (format!("{path}/{}", name.name.escape_ascii()), client.getattr(name.ino).await.unwrap());
            let attribute = client
                .ask(NamespaceOp::Getxattr(EntryName { parent: attr.ino, name: "user.a".into() }))
                .await;
            let attribute = attribute.ok().map(|reply| reply.data);
            let mut entry = Entry {
                ino: attr.ino,
                mode: attr.mode,
                attribute,
                data: None,
                mtime: None,
                is_marked: false,
            };
            if name.kind == REGULAR {
                let all = client.read(attr.ino, 0, attr.size as u32 + 1).await.unwrap().concat();
                let own = all.strip_suffix(&MARK).unwrap_or(&all);
                entry.data = Some((attr.nlink, own.len(), crc_fast::crc32_iscsi(own).into()));
                (entry.mtime, entry.is_marked) = (Some(attr.mtime), own.len() < all.len());
            } else {
                directories.push((attr.ino, path.clone()));
            }
            tree.insert(path, entry);
        }
    }
    tree
}

fn assert_same(found: &Tree, wanted: &Tree, what: &str) {
    for path in found.keys().chain(wanted.keys()) {
        assert_eq!(found.get(path), wanted.get(path), "{what}: {path}");
    }
}

/// The launcher's record: the inode of the anchor, and the files at that save.
type Save = (u64, Tree);

/// What the launcher tells the ranks.
#[derive(Clone, Copy, PartialEq)]
enum Order {
    RunUnder(u64),
    End,
}

/// A container. It reports each anchor under which it has worked and synced.
async fn container(mut rank: Rank, mut orders: watch::Receiver<Order>, done: watch::Sender<u64>) {
    let (keeper, mut joined) = (Process { pid: process::KEEPER, ..rank.process.clone() }, None::<Open>);
    while let Order::RunUnder(ino) = { *orders.borrow_and_update() } {
        let Ok(anchor) = keeper.open(ino, libc::O_WRONLY).await else { break };
        let has_joined = keeper.command(anchor, Command::JoinAsContainer, &[RUN.into()]).await.is_ok();
        if let Some(unused) = if has_joined { joined.replace(anchor) } else { Some(anchor) } {
            keeper.close(unused).await;
        }
        if !has_joined {
            break;
        }
        rank.work(12).await;
        if keeper.sync().await.is_ok() {
            done.send_replace(ino);
        }
        orders.changed().await.unwrap();
    }
    if let Some(anchor) = joined {
        // The ranks outlive the launcher for a while, and their keeper for a moment.
        sleep(Duration::from_millis(keeper.world.below(3_000))).await;
        rank.work(3).await;
        tokio::join!(keeper.close(anchor), rank.work(3));
    }
    rank.exit().await;
}

struct JobRun {
    mounts: MountRun,
    top: u64,
    steps: watch::Sender<u64>,
    is_recovered: Arc<Mutex<bool>>,
}

/// Returns the hash of the trace.
pub async fn run(seed: u64) -> u64 {
    let (world, (oracle, kernels, running)) =
        (World::with_single_disks(seed, Model::new(true)), Default::default());
    let mounts =
        MountRun { world: world.clone(), oracle, kernels, running, processes: Some(process::procfs()) };
    let mut run = JobRun { mounts, top: 0, steps: watch::Sender::new(0), is_recovered: Arc::default() };
    within("setting up", run.set_up()).await;
    let save = within("the job", run.run_until(seed * 97 % STEPS)).await;
    match world.below(3) {
        _ if seed.is_multiple_of(4) => within("two recoveries", run.recover_twice_at_once(save)).await,
        0 => within("the recovery beside another writer", run.recover_beside_writer(save)).await,
        _ => within("the recovery", run.recover_exactly(save)).await,
    }
    within("the sweep", run.sweep()).await;
    world.network.trace()
}

impl JobRun {
    fn process(&self, node: u32, pid: u32) -> Process {
        let (world, kernel) = (self.mounts.world.clone(), self.mounts.kernels[&NodeId(node)].clone());
        Process { world, kernel, pid, steps: self.steps.clone(), is_recovered: self.is_recovered.clone() }
    }

    async fn tree(&self) -> Tree {
        read_tree(&self.mounts.world.observer(), self.top).await
    }

    async fn set_up(&mut self) {
        let (client, settings) =
            (self.mounts.world.observer(), Settings { copies: Some(2), ..Settings::default() });
        client.administer(Request { call: Some(Call::Configure(settings)) }).await.unwrap();
        await_health(&client, |_| false).await;
        client
            .call_trash(TrashCall::SetRetention([0, 0, 1, 1_000][self.mounts.world.below(4) as usize]))
            .await
            .unwrap();
        (1..=STORAGE_NODES).for_each(|node| self.mounts.mount(NodeId(node)));
        let user = self.process(3, 0);
        self.top = user.mkdir(ROOT, "job").await.unwrap();
        let mut earlier = Rank::new(user.clone(), self.top);
        earlier.work(30).await;
        earlier.exit().await;
        user.sync().await.unwrap();
    }

    async fn new_save(&self, number: u32) -> Save {
        let launcher = self.process(3, 0);
        let anchor =
            launcher.create(ROOT, &format!("anchor{number}"), libc::O_WRONLY | libc::O_EXCL).await.unwrap();
        launcher.command(anchor, Command::Begin, &[]).await.unwrap();
        launcher.close(anchor).await;
        (anchor.ino, self.tree().await)
    }

    /// Returns the last save, after a fault at this step.
    async fn run_until(&mut self, step: u64) -> Save {
        let (world, mut save) = (self.mounts.world.clone(), self.new_save(0).await);
        let (orders, mut reports) = (watch::Sender::new(Order::RunUnder(save.0)), Vec::new());
        self.steps.send_replace(0);
        for node in [1, 2] {
            let (rank, (done, report)) =
                (Rank::new(self.process(node, process::RANK), self.top), watch::channel(0));
            self.mounts.running.push((NodeId(node), tokio::spawn(container(rank, orders.subscribe(), done))));
            reports.push(report);
        }
        let mut steps = self.steps.subscribe();
        'saves: for number in 1..=3 {
            for report in &mut reports {
                tokio::select! {
                    biased;
                    _ = steps.wait_for(|steps| *steps >= step) => break 'saves,
                    done = report.wait_for(|done| *done == save.0) => drop(done.unwrap()),
                }
            }
            if number < 3 {
                let next = self.new_save(number).await;
                if *steps.borrow() >= step {
                    break;
                }
                save = next;
                orders.send_replace(Order::RunUnder(save.0));
                self.process(3, 0).unlink(ROOT, &format!("anchor{}", number - 1)).await.unwrap();
            }
        }
        sleep(Duration::from_millis(world.below(4))).await;
        let fault =
            [Fault::PowerCut, Fault::PowerCut, Fault::LongIsolation, Fault::DaemonCrash, Fault::Election];
        self.mounts.strike(fault[world.below(5) as usize], NodeId(1 + world.below(2) as u32)).await;
        orders.send_replace(Order::End);
        save
    }

    async fn await_old_run(&mut self) {
        futures_util::future::join_all(self.mounts.running.drain(..).map(|(_, container)| container)).await;
    }

    async fn recover_exactly(&mut self, (anchor, saved): Save) {
        let world = self.mounts.world.clone();
        let fault = [None, None, Some(Fault::PowerCut), Some(Fault::DaemonCrash), Some(Fault::Election)];
        if let Some(fault) = fault[world.below(5) as usize] {
            self.await_old_run().await;
            await_health(&world.observer(), |_| false).await;
            let first = self.process(4, 0).recover(anchor, Vec::new());
            self.mounts.running.push((NodeId(4), tokio::spawn(async { assert_eq!(first.await, [""; 0]) })));
            sleep(Duration::from_millis(world.below(600))).await;
            self.mounts.strike(fault, NodeId(4)).await;
            self.await_old_run().await;
        }
        assert_eq!(
            self.process(3, 0).recover(anchor, Vec::new()).await,
            [""; 0],
            "a refusal without another writer"
        );
        *self.is_recovered.lock() = true;
        self.await_old_run().await;
        assert_same(&self.tree().await, &saved, "not as at the save");
    }

    /// The first goes on although its launcher has been killed.
    async fn recover_twice_at_once(&mut self, (anchor, saved): Save) {
        self.await_old_run().await;
        let world = &self.mounts.world;
        await_health(&world.observer(), |_| false).await;
        let second = async {
            sleep(Duration::from_millis(world.below(300))).await;
            self.process(3, 0).recover(anchor, Vec::new()).await
        };
        let conflicts = tokio::join!(biased; self.process(4, 0).recover(anchor, Vec::new()), second);
        assert_eq!([conflicts.0, conflicts.1].concat(), [""; 0], "a refusal without another writer");
        assert_same(&self.tree().await, &saved, "not as at the save");
    }

    async fn recover_beside_writer(&mut self, (anchor, mut saved): Save) {
        self.await_old_run().await;
        await_health(&self.mounts.world.observer(), |_| false).await;
        let other = Rank::new(self.process(1 + self.mounts.world.below(4) as u32, 0), self.top);
        let earlier = self.tree().await;
        let Some(marked) = other.append_somewhere(&MARK).await else { return };
        let (before, mut kept) = (self.tree().await, Vec::new());
        while let conflicts = self.process(3, 0).recover(anchor, kept.clone()).await
            && !conflicts.is_empty()
        {
            assert_same(&self.tree().await, &before, "a refusal has changed something");
            kept.extend(conflicts.iter().map(|path| format!("{ROOT}{path}")));
            assert!(kept.len() < 100, "keeping the listed paths does not help: {conflicts:?}");
        }
        let mut after = self.tree().await;
        let own = |tree: &Tree| tree.values().find(|entry| entry.ino == marked).cloned();
        assert_eq!(own(&after), own(&before), "another writer's work is lost");
        for (path, entry) in before.iter().filter(|(path, _)| !earlier.contains_key(*path)) {
            assert_eq!(after.get(path), Some(entry), "another writer's work is lost: its name {path}");
        }
        if kept.is_empty() {
            [&mut after, &mut saved].into_iter().for_each(|tree| tree.retain(|_, entry| entry.ino != marked));
            assert_same(&after, &saved, "not as at the save");
        }
    }

    async fn sweep(&self) {
        for number in 0..3 {
            let removed = self.process(3, 0).unlink(ROOT, &format!("anchor{number}")).await;
            assert!(matches!(removed, Ok(()) | Err(Errno::NOENT)));
        }
        sleep(Duration::from_secs(15)).await;
        let group = &self.mounts.world.group;
        let rows = |prefix| group.scan(prefix, prefix, usize::MAX).unwrap();
        assert_eq!([rows(b"Z"), rows(b"z")].concat(), [], "a record outlives its anchor");
        for inode in rows(record::INODES).iter().map(|(key, value)| decode::<Inode>(key, value).unwrap()) {
            assert!(
                inode.undo.is_none() && inode.nlink + inode.trashed > 0,
                "a record outlives its anchor: {inode:?}"
            );
        }
        group.assert_counts_are_right();
    }
}
