//! `ssi fabric test`: has pairs of nodes test their paths, and prints the results.

mod row;

use crate::cli::commands::{CommandResult, find_node, print_json, print_table};
use crate::error::ClusterError;
use crate::path_test::wire::{DURATION_MAX, NodeReport, PairReport, PairRequest};
use crate::{Error, note, say};
use admin::SocketPaths;
use admin::wire::{Node, NodeState, View};
use clap::Args;
use row::{Outcome, Row};
use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::path::Path;
use std::time::Duration;

/// The most pairs that are tested at once.
const CONCURRENT_PAIRS_MAX: usize = 64;

/// Check and measure each path between nodes.
#[derive(Debug, Args)]
#[command(after_help = "Exit code: 0 if no path failed, 1 if one did, 2 on a usage error.")]
pub struct Test {
    /// Test from each of these nodes to each other one. A single node is paired with this one [default: all nodes that
    /// are UP].
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    /// How long each of a path's three measurements runs, up to 10s.
    #[arg(long, value_name = "TIME", default_value = "200ms", value_parser = parse_duration)]
    duration: Duration,
    /// Print JSON, with each node's kernel, ports and settings, as a bug report needs them.
    #[arg(long)]
    json: bool,
}

fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if duration > DURATION_MAX { Err(format!("the maximum is {DURATION_MAX:?}")) } else { Ok(duration) }
}

impl Test {
    /// Runs the tests and prints their results.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let sockets = SocketPaths::find(dir)?;
        let (view, local) = crate::client::view(&sockets)?;
        // A node that a broken path has taken DOWN must not pass for one whose paths work.
        let skipped = view.nodes.iter().filter(|node| self.nodes.is_empty() && node.state() != NodeState::Up);
        let skipped = Vec::from_iter(skipped);
        for node in &skipped {
            note!("ssi: warning: {} is {}, so its paths are not tested", node.name, node.state_name());
        }
        let nodes = self.chosen(&view, local)?;
        let reports = self.test_all(&sockets, &nodes)?;
        let rows: Vec<Row> = reports
            .iter()
            .flat_map(|((from, to), report)| row::rows(&nodes[*from].name, &nodes[*to].name, report))
            .collect();
        if self.json {
            let ends =
                reports.iter().flat_map(|((from, to), report)| [(from, &report.from), (to, &report.to)]);
            let described: BTreeMap<&str, &NodeReport> =
                ends.filter_map(|(at, node)| Some((nodes[*at].name.as_str(), node.as_ref()?))).collect();
            let duration_ms = self.duration.as_millis() as u64;
            let skipped = BTreeMap::from_iter(skipped.iter().map(|node| (&node.name, node.state_name())));
            print_json(&serde_json::json!({
                "duration_ms": duration_ms, "nodes": described, "paths": rows, "skipped": skipped,
            }))?;
        } else {
            print_table(&Row::HEAD, &Vec::from_iter(rows.iter().map(Row::cells)))?;
            rows.iter().filter_map(Row::explanation).try_for_each(|line| say!("{line}"))?;
        }
        Ok(rows.iter().any(|row| row.result == Outcome::Failed).into())
    }

    fn chosen<'a>(&self, view: &'a View, local: u32) -> Result<Vec<&'a Node>, Error> {
        let mut nodes = self.nodes.iter().map(|name| find_node(view, name)).collect::<Result<Vec<_>, _>>()?;
        match nodes.len() {
            0 => nodes.extend(view.nodes.iter().filter(|node| node.state() == NodeState::Up)),
            1 => nodes.extend(view.nodes.iter().filter(|node| node.id == local)),
            _ => {}
        }
        nodes.sort_by_key(|node| node.id);
        nodes.dedup_by_key(|node| node.id);
        if nodes.len() < 2 { Err(ClusterError::NoPair.into()) } else { Ok(nodes) }
    }

    /// The report of each pair, by the indexes of its nodes.
    fn test_all(
        &self,
        sockets: &SocketPaths,
        nodes: &[&Node],
    ) -> Result<BTreeMap<(usize, usize), PairReport>, Error> {
        let test = |(from, to): (usize, usize)| {
            let duration_ms = self.duration.as_millis() as u32;
            ask(sockets, PairRequest { from: nodes[from].id, to: nodes[to].id, duration_ms })
        };
        let (mut reports, total) = (BTreeMap::new(), nodes.len() * (nodes.len() - 1));
        for round in rounds(nodes.len()) {
            for pairs in round.chunks(CONCURRENT_PAIRS_MAX) {
                let results: Vec<_> = std::thread::scope(|scope| {
                    let threads = Vec::from_iter(pairs.iter().map(|pair| scope.spawn(|| test(*pair))));
                    threads.into_iter().map(|thread| thread.join().expect("a test does not panic")).collect()
                });
                for (pair, result) in pairs.iter().zip(results) {
                    reports.insert(*pair, result?);
                }
                if std::io::stderr().is_terminal() && reports.len() < total {
                    note!("tested {} of {total} pairs", reports.len());
                }
            }
        }
        Ok(reports)
    }
}

fn ask(sockets: &SocketPaths, request: PairRequest) -> Result<PairReport, Error> {
    let exchange = || {
        let mut client = base::Client::open(&sockets.data_socket(), crate::path_test::SERVICE)?;
        client.set_timeout(Some(request.timeout() + request.path_timeout()))?;
        client.call::<PairReport>(&request)
    };
    let report = exchange().map_err(Error::step("ask this node's data daemon"))?;
    if report.refusal.is_empty() { Ok(report) } else { Err(refusal(report.refusal).into()) }
}

fn refusal(reason: String) -> ClusterError {
    if crate::compat::is_unknown_service(&reason) {
        ClusterError::NoPathTests
    } else {
        ClusterError::Refused(reason)
    }
}

/// All ordered pairs of `count` nodes, as the rounds of a tournament: no node is in two pairs of one round.
fn rounds(count: usize) -> impl Iterator<Item = Vec<(usize, usize)>> {
    // The circle method: an odd number of seats turns, and the one whose turn it is meets the fixed last seat.
    let circle = (count - 1) | 1;
    (0..circle).flat_map(move |turn| {
        let across = (1..=circle / 2).map(|step| ((turn + step) % circle, (turn + circle - step) % circle));
        let pairs = Vec::from_iter(across.chain((circle < count).then_some((turn, circle))));
        let back = pairs.iter().map(|(from, to)| (*to, *from)).collect();
        [pairs, back]
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn the_refusal_of_an_older_daemon_gets_a_remedy() {
        let shown = |reason: &str| refusal(reason.into()).to_string();
        assert!(shown("no service \"fabric-test\" here").contains("ssi node reload"));
        assert_eq!(shown("only root may"), "only root may");
    }

    #[test]
    fn every_ordered_pair_is_tested_once_and_no_node_twice_in_a_round() {
        for count in 2..12 {
            let all: Vec<_> = rounds(count).flatten().collect();
            assert_eq!([all.len(), BTreeSet::from_iter(&all).len()], [count * (count - 1); 2]);
            for round in rounds(count) {
                let nodes = BTreeSet::from_iter(round.iter().flat_map(|(from, to)| [*from, *to]));
                assert!(nodes.len() == 2 * round.len() && nodes.last() < Some(&count), "{round:?}");
            }
        }
    }
}
