//! One simulation run: cuts nodes off, and measures how soon all other nodes have the view that declares them DOWN.

use super::world::World;
use base::{NodeId, Time};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// A world, and the nodes that were cut off in it.
pub struct ScaleScenario {
    name: &'static str,
    seed: u64,
    /// The cluster, already past its start-up.
    pub world: World,
    /// The number of nodes, including the master.
    pub size: u32,
    began: Instant,
    /// When nodes were last cut off.
    pub cut_at: Time,
    /// The nodes that are expected to be declared DOWN.
    pub victims: BTreeSet<NodeId>,
}

impl ScaleScenario {
    /// Starts a cluster of `size` nodes. `name` labels the printed measurements.
    pub fn new(name: &'static str, seed: u64, size: u32) -> ScaleScenario {
        let began = Instant::now();
        let world = World::new(seed, size);
        ScaleScenario { name, seed, cut_at: world.now, world, size, began, victims: BTreeSet::new() }
    }

    /// Cuts `count` more nodes off, both ways.
    pub fn cut(&mut self, count: usize) {
        self.cut_at = self.world.now;
        let before = self.victims.len();
        for node in self.world.choose(count + before) {
            if self.victims.len() == before + count || !self.victims.insert(node) {
                continue;
            }
            let machine = self.world.machine(node);
            (machine.mute, machine.deaf) = (true, true);
        }
    }

    /// All nodes declared DOWN so far.
    pub fn down(&self) -> BTreeSet<NodeId> {
        self.world.decisions.iter().flat_map(|(_, down)| down.iter().copied()).collect()
    }

    /// The time from the partition until the last reachable live node had the newest view.
    pub fn spread(&self) -> Duration {
        let live = (2..=self.size).filter(|id| !self.victims.contains(&NodeId(*id)));
        let machines = live.map(|id| &self.world.machines[id as usize]).filter(|machine| !machine.deaf);
        let newest = self.world.roster.epoch.0;
        machines
            .map(
                |machine| {
                    if machine.epoch == newest { machine.since.since(self.cut_at) } else { Duration::MAX }
                },
            )
            .max()
            .unwrap_or_default()
    }

    /// The number of live nodes whose lease lapsed.
    pub fn lapsed(&self) -> usize {
        let live = (2..=self.size).filter(|id| !self.victims.contains(&NodeId(*id)));
        live.filter(|id| self.world.machines[*id as usize].lapsed > 0).count()
    }

    /// Prints the measurements in one line.
    pub fn print(&self) {
        let worst = self.world.traffic.worst(2);
        println!(
            "{}: {} nodes, seed {}: {} decisions {:?}, all live nodes have the view {:?} after the cut; messages a second of a member at \
             most {} {:?}, on average {:.1}, of the master at most {}; {} leases lapsed; {} events in {:.1?}",
            self.name,
            self.size,
            self.seed,
            self.world.decisions.len(),
            self.world
                .decisions
                .iter()
                .map(|(at, down)| (down.len(), at.since(self.cut_at)))
                .collect::<Vec<_>>(),
            self.spread(),
            worst.most(),
            worst.busiest,
            worst.mean,
            worst.master,
            self.lapsed(),
            self.world.events(),
            self.began.elapsed(),
        );
    }

    /// Prints the measurements, and asserts that no invariant was violated and that only `victims` were declared DOWN.
    pub fn check(&self) {
        self.print();
        assert!(self.world.faults.is_empty(), "seed {}: {:?}", self.seed, self.world.faults);
        let wrong: Vec<_> = self.down().difference(&self.victims).copied().collect();
        assert!(wrong.is_empty(), "seed {}: {wrong:?} live and are declared DOWN", self.seed);
    }
}
