//! Runs [`duty`] on three nodes that share a disk, with outdated records and views, late commits, partitions, fencing, restarts and
//! moves. No two machines may have the disk mounted, and one must have once the faults end.

use super::*;
use crate::Definition;
use base::Prng;

const NODES: usize = 3;
const STEPS: usize = 600;

#[derive(Clone, Copy, Default)]
struct Machine {
    incarnation: u64,
    /// Indices into the histories.
    record: usize,
    view: usize,
    has_mounted: bool,
    is_off: bool,
}

struct World {
    records: Vec<Entry>,
    views: Vec<View>,
    machines: [Machine; NODES],
    /// With the record that each one replaces.
    commits: Vec<(usize, Ownership)>,
}

impl World {
    fn new(kind: Kind) -> World {
        let nodes = (1..=NODES as u32).map(|id| Node { id, incarnation: 1, ..Node::default() }).collect();
        let definition = Definition { kind: kind.into(), ..Definition::default() };
        World {
            records: vec![Entry {
                definition,
                owner: Ownership { node: 1, ..Default::default() },
                ..Default::default()
            }],
            views: vec![View { nodes, ..View::default() }],
            machines: [Machine { incarnation: 1, ..Machine::default() }; NODES],
            commits: Vec::new(),
        }
    }

    fn declare(&mut self, at: usize, state: NodeState) {
        let mut view = self.views.last().unwrap().clone();
        view.nodes[at].set_state(state);
        view.nodes[at].incarnation = self.machines[at].incarnation;
        self.views.push(view);
    }

    fn restart(&mut self, at: usize) {
        let old = self.machines[at];
        self.machines[at] =
            Machine { incarnation: old.incarnation + 1, has_mounted: false, is_off: false, ..old };
        self.declare(at, NodeState::Up);
    }

    fn act(&mut self, at: usize, declines: bool) {
        let machine = &mut self.machines[at];
        let me = Candidate {
            node: NodeId(at as u32 + 1),
            incarnation: Incarnation(machine.incarnation),
            declines,
        };
        match duty(&self.records[machine.record], &self.views[machine.view], me) {
            _ if machine.is_off => {}
            Duty::None => {}
            Duty::Serve => machine.has_mounted = true,
            Duty::Propose { owner, .. } => self.commits.push((machine.record, owner)),
            Duty::HandOver(owner) => {
                machine.has_mounted = false;
                self.commits.push((machine.record, owner));
            }
        }
    }

    fn commit(&mut self, (seen, owner): (usize, Ownership)) {
        if seen + 1 == self.records.len() {
            self.records.push(Entry { owner, ..self.records[seen].clone() });
        }
    }

    fn mounts(&self) -> usize {
        self.machines.iter().filter(|machine| machine.has_mounted).count()
    }
}

/// False if two machines had the disk mounted.
fn is_safe(seed: u64, kind: Kind) -> bool {
    let (mut world, mut chance) = (World::new(kind), Prng::new(seed));
    for _ in 0..STEPS {
        let (at, latest) = (chance.below(NODES as u64) as usize, world.records.len() - 1);
        match chance.below(60) {
            0 => world.declare(at, NodeState::Down),
            1 => {
                (world.machines[at].is_off, world.machines[at].has_mounted) = (true, false);
                world.declare(at, NodeState::Fenced);
            }
            2..=3 => world.restart(at),
            4..=5 => world.commit((latest, world.records[latest].owner.moved_to(at as u32 + 1))),
            6..=17 => world.machines[at].record = latest,
            18..=23 => world.machines[at].view = world.views.len() - 1,
            24..=40 if !world.commits.is_empty() => {
                let commit = world.commits.swap_remove(chance.below(world.commits.len() as u64) as usize);
                world.commit(commit);
            }
            _ => world.act(at, chance.one_in(8)),
        }
        if world.mounts() > 1 {
            return false;
        }
    }
    for at in (0..NODES).cycle().take(5 * NODES) {
        if !world.views.last().unwrap().nodes[at].is_alive() {
            world.restart(at);
        }
        (world.machines[at].record, world.machines[at].view) =
            (world.records.len() - 1, world.views.len() - 1);
        world.act(at, false);
        std::mem::take(&mut world.commits).into_iter().for_each(|commit| world.commit(commit));
    }
    assert_ne!(world.mounts(), 0, "nobody serves the export");
    world.mounts() == 1
}

#[test]
fn a_shared_disk_is_mounted_on_one_machine() {
    for seed in simkit::seeds::sweep("EXPORTS", 0, 500) {
        assert!(is_safe(seed, Kind::Device));
    }
}

#[test]
fn canary_taking_over_without_fencing_is_caught() {
    assert!((0..100).any(|seed| !is_safe(seed, Kind::Volume)));
}
