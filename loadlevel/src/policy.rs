//! Which process moves where: Mosix's opportunity cost as a pure function.
//!
//! Every node has a price that grows convexly with its processor demand and memory use. A process moves when the price that its node
//! sheds exceeds the price that the target gains. So every move lowers the sum of all prices, and no sequence of moves is a cycle.

use crate::Sample;
use base::{NodeId, Prng};
use std::time::Duration;

/// Memory is free up to this share of a node's; from there its price grows exponentially, and soon outweighs any processor load.
const MEMORY_PRESSURE_START: f64 = 0.8;
const MEMORY_STEEPNESS: f64 = 25.0;
/// No move fills a node's memory beyond this.
const MEMORY_FULL: f64 = 0.9;
/// The smallest gain worth a move, in processes running at full speed. It keeps measurement noise from causing moves.
const GAIN_MIN: f64 = 0.5;
/// The assumed cost of a move: a fixed time, and a transfer rate.
const MOVE_SECONDS: f64 = 0.1;
const MOVE_BYTES_PER_SECOND: f64 = 200e6;
/// Younger processes are not moved, because most processes end before this age.
const AGE_MIN: Duration = Duration::from_millis(500);
/// Targets within this share of the best gain are chosen at random, so that busy nodes do not all choose the same one.
const NEARLY_BEST: f64 = 0.9;

/// A process that may move.
#[derive(Clone, Debug, PartialEq)]
pub struct MigrationCandidate {
    pub pid: u32,
    pub demand_millicores: u64,
    pub memory_bytes: u64,
    /// How long the process has been on its node. It is expected to run as long again.
    pub age: Duration,
    /// The seconds that forwarding its node-local I/O would add to each second of its work.
    pub io_delay: f64,
    /// The nodes allocated to the process's batch job.
    pub allocation: Option<Vec<NodeId>>,
}

/// The overloaded resource that a move relieves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OverloadedResource {
    Memory,
    Processor,
}

/// A move that the policy has chosen.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct MigrationDecision {
    /// An index into the candidates.
    pub candidate: usize,
    pub target: NodeId,
    pub cause: OverloadedResource,
}

fn memory_share(node: &Sample) -> f64 {
    node.memory_used as f64 / node.memory_total.max(1) as f64
}

/// The summed slowdown of the node's processes, and the price of its memory.
fn price(node: &Sample) -> [f64; 2] {
    let (demand, cpus) = (node.demand_millicores as f64 / 1_000.0, f64::from(node.cpus.max(1)));
    let slowdown = (demand / cpus).max(1.0) * 100.0 / f64::from(node.speed.max(1));
    let pressure = (memory_share(node).min(2.0) - MEMORY_PRESSURE_START).max(0.0);
    [demand * slowdown, cpus * 4.0 * (pressure * MEMORY_STEEPNESS).exp_m1()]
}

/// The node's load after `process` has arrived.
pub fn with(node: &Sample, process: &MigrationCandidate) -> Sample {
    Sample {
        demand_millicores: node.demand_millicores.saturating_add(process.demand_millicores),
        memory_used: node.memory_used.saturating_add(process.memory_bytes),
        ..*node
    }
}

/// The node's load after `process` has left.
pub fn without(node: &Sample, process: &MigrationCandidate) -> Sample {
    Sample {
        demand_millicores: node.demand_millicores.saturating_sub(process.demand_millicores),
        memory_used: node.memory_used.saturating_sub(process.memory_bytes),
        ..*node
    }
}

pub fn move_time(process: &MigrationCandidate) -> Duration {
    Duration::from_secs_f64(MOVE_SECONDS + process.memory_bytes as f64 / MOVE_BYTES_PER_SECOND)
}

/// By how much a move lowers the sum of prices, if it is worth making. The target repeats this check with its exact load.
pub fn gain(
    source: &Sample,
    target: &Sample,
    process: &MigrationCandidate,
) -> Option<(f64, OverloadedResource)> {
    let after = with(target, process);
    if process.age < AGE_MIN || memory_share(&after) > MEMORY_FULL {
        return None;
    }
    let prices = [price(source), price(&without(source, process)), price(target), price(&after)];
    let [processor, memory] =
        [0, 1].map(|part| prices[0][part] - prices[1][part] + prices[2][part] - prices[3][part]);
    let gain = processor + memory - process.io_delay;
    let pays_off = process.age.as_secs_f64() * gain > move_time(process).as_secs_f64();
    let cause = if memory > GAIN_MIN { OverloadedResource::Memory } else { OverloadedResource::Processor };
    (gain >= GAIN_MIN && pays_off).then_some((gain, cause))
}

/// The best move from `source` to one of `others`: relief of memory first, then the greatest gain for the cost.
pub fn decide(
    source: &Sample,
    others: &[Sample],
    candidates: &[MigrationCandidate],
    prng: &mut Prng,
) -> Option<MigrationDecision> {
    let gains = |process: &MigrationCandidate| -> Vec<(NodeId, f64, OverloadedResource)> {
        let is_allowed =
            |node: &&Sample| process.allocation.as_ref().is_none_or(|nodes| nodes.contains(&node.node_id()));
        let rate =
            |node: &Sample| gain(source, node, process).map(|(gain, cause)| (node.node_id(), gain, cause));
        others.iter().filter(is_allowed).filter_map(rate).collect()
    };
    let best = |(index, process): (usize, &MigrationCandidate)| {
        let (_, gain, cause) = gains(process).into_iter().max_by(|one, other| one.1.total_cmp(&other.1))?;
        Some((cause == OverloadedResource::Memory, gain / move_time(process).as_secs_f64(), gain, index))
    };
    let rated = candidates.iter().enumerate().filter_map(best);
    let (_, _, best_gain, candidate) =
        rated.max_by(|one, other| one.0.cmp(&other.0).then(one.1.total_cmp(&other.1)))?;
    let mut targets = gains(&candidates[candidate]);
    targets.retain(|(_, gain, _)| *gain >= best_gain * NEARLY_BEST);
    let (target, _, cause) = targets[prng.below(targets.len() as u64) as usize];
    Some(MigrationDecision { candidate, target, cause })
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    pub fn node(node: u32, cpus: u32, running: u64, memory_gib: u64) -> Sample {
        let (demand_millicores, memory_used) = (running * 1_000, memory_gib * GIB);
        Sample {
            node,
            cpus,
            speed: 100,
            demand_millicores,
            memory_used,
            memory_total: 100 * GIB,
            ..Sample::default()
        }
    }

    pub fn process(cores: u64, memory_bytes: u64, age_s: u64) -> MigrationCandidate {
        MigrationCandidate {
            pid: 0,
            demand_millicores: cores * 1_000,
            memory_bytes,
            age: Duration::from_secs(age_s),
            io_delay: 0.0,
            allocation: None,
        }
    }

    fn decision(
        source: Sample,
        others: &[Sample],
        candidates: &[MigrationCandidate],
    ) -> Option<(usize, u32, OverloadedResource)> {
        decide(&source, others, candidates, &mut Prng::new(1))
            .map(|found| (found.candidate, found.target.0, found.cause))
    }

    #[test]
    fn a_process_moves_only_if_that_helps() {
        let busy = [process(1, 0, 5)];
        assert_eq!(
            decision(node(1, 1, 2, 0), &[node(2, 1, 1, 0), node(3, 1, 0, 0)], &busy),
            Some((0, 3, OverloadedResource::Processor))
        );
        assert_eq!(decision(node(1, 1, 2, 0), &[node(2, 1, 1, 0)], &busy), None);
        assert_eq!(decision(node(1, 4, 4, 0), &[node(2, 4, 0, 0)], &busy), None);
        assert_eq!(decision(node(1, 1, 9, 0), &[node(2, 1, 0, 0)], &[process(0, 0, 5)]), None);
    }

    #[test]
    fn a_large_process_must_be_old_enough_to_repay_its_move() {
        let decide = |age_s| decision(node(1, 1, 2, 20), &[node(2, 1, 0, 0)], &[process(1, 20 * GIB, age_s)]);
        assert_eq!((decide(10), decide(100)), (None, Some((0, 2, OverloadedResource::Processor))));
    }

    #[test]
    fn local_io_counts_against_a_move() {
        let writer = |io_delay| MigrationCandidate { io_delay, ..process(1, 0, 5) };
        let chosen = |candidates: &[_]| {
            decision(node(1, 1, 2, 0), &[node(2, 1, 0, 0)], candidates).map(|found| found.0)
        };
        assert_eq!((chosen(&[writer(3.0)]), chosen(&[writer(0.1), writer(1.0)])), (None, Some(0)));
    }

    #[test]
    fn memory_pressure_comes_first() {
        let candidates = [process(1, 0, 60), process(0, 10 * GIB, 60)];
        let others = [node(2, 1, 0, 85), node(3, 1, 6, 10)];
        assert_eq!(
            decision(node(1, 1, 4, 97), &others, &candidates),
            Some((1, 3, OverloadedResource::Memory))
        );
    }

    #[test]
    fn a_batch_job_stays_in_its_allocation() {
        let confined =
            [MigrationCandidate { allocation: Some(vec![NodeId(1), NodeId(3)]), ..process(1, 0, 5) }];
        assert_eq!(
            decision(node(1, 1, 6, 0), &[node(2, 1, 0, 0), node(3, 1, 3, 0)], &confined),
            Some((0, 3, OverloadedResource::Processor))
        );
    }
}
