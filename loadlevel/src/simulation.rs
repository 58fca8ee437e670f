//! The levelling policy on 1,000 nodes that decide at the same time from stale, partial gossip.

use crate::Sample;
use crate::policy::tests::{node, process};
use crate::policy::{decide, gain, with, without};
use base::Prng;
use std::collections::VecDeque;

const NODES: usize = 1_000;
/// Each node has samples of this many other nodes. The samples are `STALE_ROUNDS` rounds old.
const KNOWN: usize = 32;
const STALE_ROUNDS: usize = 4;
const MOVES_PER_ROUND: usize = 4;

/// Runs until ten rounds pass without a move. Returns the loads in cores, the moves, and the highest load that an idle node reached.
fn level(seed: u64, mut nodes: Vec<Sample>, targets_check: bool) -> (Vec<u64>, u64, u64) {
    let (mut prng, candidates) = (Prng::new(seed), [process(1, 1 << 20, 30)]);
    let was_idle: Vec<bool> = nodes.iter().map(|node| node.demand_millicores == 0).collect();
    let mut history = VecDeque::from(vec![nodes.clone(); STALE_ROUNDS]);
    let (mut moves, mut peak, mut quiet) = (0, 0, 0);
    for _ in 0..300 {
        let (gossip, before) = (history.pop_front().unwrap(), moves);
        for source in 0..NODES {
            let mut others: Vec<Sample> =
                (0..KNOWN).map(|_| gossip[prng.below(NODES as u64) as usize]).collect();
            others.retain(|other| other.node as usize != source);
            for _ in 0..MOVES_PER_ROUND.min(nodes[source].demand_millicores as usize / 1_000) {
                let Some(decision) = decide(&nodes[source], &others, &candidates, &mut prng) else { break };
                let target = decision.target.0 as usize;
                others.retain(|other| other.node as usize != target);
                if !targets_check || gain(&nodes[source], &nodes[target], &candidates[0]).is_some() {
                    (nodes[source], nodes[target]) =
                        (without(&nodes[source], &candidates[0]), with(&nodes[target], &candidates[0]));
                    moves += 1;
                    peak = peak.max(u64::from(was_idle[target]) * nodes[target].demand_millicores / 1_000);
                }
            }
        }
        history.push_back(nodes.clone());
        quiet = if moves == before { quiet + 1 } else { 0 };
        if quiet == 10 {
            break;
        }
    }
    (nodes.iter().map(|node| node.demand_millicores / 1_000).collect(), moves, peak)
}

#[test]
fn work_from_a_few_nodes_spreads_and_then_stays() {
    let nodes = (0..NODES as u32).map(|id| node(id, 1, if id < 100 { 20 } else { 0 }, 0)).collect();
    let (loads, moves, _) = level(28, nodes, true);
    assert_eq!(loads.iter().sum::<u64>(), 2_000);
    assert!(loads.iter().all(|load| (1..=3).contains(load)), "{loads:?}");
    // Balancing takes at least 1,800 moves. Each node knows the load of only a few others, so some processes move twice.
    assert!(moves < 2_700, "{moves} moves");
}

#[test]
fn busy_nodes_do_not_herd_onto_one_idle_node() {
    let nodes = || (0..NODES as u32).map(|id| node(id, 1, if id == 0 { 0 } else { 4 }, 0)).collect();
    let (_, moves, peak) = level(28, nodes(), true);
    assert_eq!((moves, peak), (3, 3));
    assert!(level(28, nodes(), false).2 > 20, "the target's check is what prevents it");
}
