//! Short runs in which an oracle that sees every disk judges each of the filesystem's own steps.
//!
//! There is no budget of faults: they may destroy every copy of a block, but the filesystem never may. Each seed
//! switches on a random subset of the events.

mod ending;
mod events;
pub mod keepers;
mod oracle;
mod programs;
pub mod stories;

use super::disk::DurableImage;
use super::faults::{await_health, within};
use super::workload::Model;
use super::world::World;
use crate::Client;
use crate::rpc::Settings;
use crate::rpc::admin::{Call, Request};
use base::NodeId;
use events::EVENTS;
use oracle::Oracle;
use parking_lot::Mutex;
use programs::{FILES, FileState, Habit};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const EVENTS_PER_RUN: usize = 14;

struct CopiesRun {
    world: Arc<World>,
    client: Client,
    oracle: Arc<Oracle>,
    /// The files that exist in this run. Most runs have one, so that their faults meet.
    habits: Vec<Habit>,
    /// One program at a time uses a file.
    files: [tokio::sync::Mutex<FileState>; FILES.len()],
    /// The nodes on which a fault is in progress.
    busy: Mutex<BTreeSet<NodeId>>,
    /// What each disk is rolled back to.
    images: Mutex<BTreeMap<NodeId, DurableImage>>,
}

fn world(seed: u64) -> Arc<World> {
    World::with_single_disks(seed, Model::new(false))
}

/// Returns the hash of the trace.
pub async fn run(seed: u64) -> u64 {
    let world = world(seed);
    let habits = if world.below(10) == 0 { FILES.into() } else { vec![pick(&world, &FILES)] };
    let mut kinds = Vec::from_iter(EVENTS.into_iter().filter(|_| world.below(5) < 2));
    kinds.push(pick(&world, &EVENTS));
    let (copies, delay_s) = (pick(&world, &[1, 2, 2, 2, 2, 3]), pick(&world, &[1, 1, 600]));
    tracing::info!(copies, delay_s, ?habits, ?kinds);
    let run = within("setting up", CopiesRun::start(world.clone(), habits, copies, delay_s)).await;
    if world.below(2) == 0 {
        run.delay_orders();
    }
    let mut running = Vec::new();
    for _ in 0..EVENTS_PER_RUN {
        run.take_images();
        running.push(tokio::spawn(run.clone().happen(run.pick(&kinds))));
        sleep(run.time_below(&[40, 500, 2_500])).await;
    }
    within("the events", futures_util::future::join_all(running)).await;
    within("the end", run.end()).await;
    world.network.trace()
}

fn pick<T: Copy>(world: &World, among: &[T]) -> T {
    among[world.below(among.len() as u64) as usize]
}

impl CopiesRun {
    async fn start(world: Arc<World>, habits: Vec<Habit>, copies: u32, delay_s: u32) -> Arc<CopiesRun> {
        let (files, busy, images) = Default::default();
        let (client, oracle) = (world.observer(), Oracle::watch(&world));
        let run = Arc::new(CopiesRun { world, client, oracle, habits, files, busy, images });
        run.configure(copies, delay_s).await;
        await_health(&run.client, |_| false).await;
        run.create_files().await;
        run
    }

    async fn configure(&self, copies: u32, delay_s: u32) {
        let settings =
            Settings { copies: Some(copies), rebuild_delay_s: Some(delay_s), ..Settings::default() };
        self.client.administer(Request { call: Some(Call::Configure(settings)) }).await.unwrap();
    }

    fn pick<T: Copy>(&self, among: &[T]) -> T {
        pick(&self.world, among)
    }

    fn time_below(&self, milliseconds: &[u64]) -> Duration {
        Duration::from_millis(self.world.below(self.pick(milliseconds)))
    }
}
