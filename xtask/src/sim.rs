//! `cargo xtask sim`: runs the deterministic simulations over a range of seeds, or replays one seed.
//!
//! Invariant: a simulation whose filter matches no test fails. After a failure, the last line gives the seed and the replay
//! command.

use std::time::{Duration, Instant};

use crate::error::Error;
use crate::paths::{self, cargo};
use crate::summary::TestSummary;

/// The timeout of one crate's simulations.
const TIMEOUT: Duration = Duration::from_secs(6 * 3600);
/// The default number of seeds for each simulation.
const SEEDS: u32 = 2_000;

/// The simulation tests of one crate.
struct Simulation {
    /// The name on the command line.
    name: &'static str,
    package: &'static str,
    /// The arguments of `cargo test` that select the tests.
    selector: &'static str,
    /// The prefix of its environment variables: `_SEED` is one seed, and `_SEEDS` their number.
    prefix: &'static str,
    /// The large-cluster variant. Raft has none, since a log has at most seven voters.
    large: Option<ScaleTest>,
    /// If the ordinary simulation takes a node count (`_NODES`), its maximum.
    nodes_max: Option<u32>,
}

/// The largest simulation of whole nodes, with membership, Raft, locks and programs.
const WHOLE_NODES_MAX: u32 = 100;

/// A simulation of a large cluster, which runs one seed at a time.
struct ScaleTest {
    /// The arguments of `cargo test` that select the test.
    selector: &'static str,
    /// The names of the environment variables for the node count and the seed.
    nodes: &'static str,
    seed: &'static str,
    /// A larger node count is reduced to this.
    nodes_max: u32,
}

/// Selects the simulations among a crate's unit tests.
const UNIT_TESTS: &str = "--lib sim::";

const ALL: [Simulation; 10] = [
    Simulation {
        name: "replog",
        package: "replog",
        selector: UNIT_TESTS,
        prefix: "REPLOG",
        large: None,
        nodes_max: None,
    },
    Simulation {
        name: "membership",
        package: "membership",
        selector: UNIT_TESTS,
        prefix: "MEMBERSHIP",
        large: Some(ScaleTest {
            selector: "--test scale",
            nodes: "SCALE_NODES",
            seed: "SCALE_SEED",
            nodes_max: 10_000,
        }),
        nodes_max: None,
    },
    Simulation {
        name: "dlm",
        package: "dlm",
        selector: UNIT_TESTS,
        prefix: "DLM",
        large: Some(ScaleTest {
            selector: "--lib sim::a_large_cluster",
            nodes: "DLM_NODES",
            seed: "DLM_SEED",
            nodes_max: 1_000,
        }),
        nodes_max: None,
    },
    Simulation {
        name: "cluster",
        package: "ssi-sim",
        selector: "--lib",
        prefix: "CLUSTER",
        large: None,
        nodes_max: Some(WHOLE_NODES_MAX),
    },
    Simulation {
        name: "fs",
        package: "lustre-like-fs",
        selector: UNIT_TESTS,
        prefix: "FS",
        large: None,
        nodes_max: None,
    },
    Simulation {
        name: "services",
        package: "keepalive",
        selector: UNIT_TESTS,
        prefix: "KEEPALIVE",
        large: None,
        nodes_max: None,
    },
    Simulation {
        name: "address",
        package: "address",
        selector: UNIT_TESTS,
        prefix: "ADDRESS",
        large: None,
        nodes_max: None,
    },
    Simulation {
        name: "exports",
        package: "exports",
        selector: UNIT_TESTS,
        prefix: "EXPORTS",
        large: None,
        nodes_max: None,
    },
    Simulation {
        name: "loans",
        package: "forwarder",
        selector: UNIT_TESTS,
        prefix: "LOANS",
        large: None,
        nodes_max: None,
    },
    Simulation {
        name: "shared-disk",
        package: "shared-disk",
        selector: UNIT_TESTS,
        prefix: "SHARED_DISK",
        large: None,
        nodes_max: None,
    },
];

/// One invocation of `cargo test`.
struct SimRun {
    /// The arguments that select the tests.
    selector: &'static str,
    variables: Vec<(String, u32)>,
    /// The description in the result line.
    description: String,
    /// The flags that repeat this run. `None` for a sweep, which is replayed by its failing seed.
    replay_flags: Option<String>,
    /// The flags that a replay needs besides the seed.
    extra_flags: String,
}

#[derive(Debug, clap::Args)]
pub struct Options {
    /// replog, membership, dlm, cluster (whole nodes), fs, services, address, exports, loans, shared-disk, or all [default: all]
    #[arg(value_name = "SIMULATION")]
    simulations: Vec<String>,
    /// The number of seeds for each simulation [default: 2000; with --nodes: 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    seeds: Option<u32>,
    /// Simulate clusters of M nodes: up to 10,000 for membership's failure detector, 1,000 for dlm and 100 for cluster; the
    /// others ignore it
    #[arg(long, value_name = "M", value_parser = clap::value_parser!(u32).range(3..=100_000))]
    nodes: Option<u32>,
    /// Replay one seed
    #[arg(long, value_name = "S")]
    seed: Option<u32>,
}

/// Runs `cargo xtask sim`.
pub fn command(options: &Options) -> Result<(), Error> {
    let crates = chosen(&options.simulations)?;
    let mut failed = false;
    for simulation in crates {
        for run in simulation.runs(options.seeds, options.nodes, options.seed) {
            failed |= !simulate(simulation, &run)?;
        }
    }
    if failed { Err(Error::TestsFailed) } else { Ok(()) }
}

impl Simulation {
    /// Plans the runs: one for each seed of a large cluster (by default one seed), otherwise a single run for all seeds.
    fn runs(&self, seeds: Option<u32>, nodes: Option<u32>, seed: Option<u32>) -> Vec<SimRun> {
        match (&self.large, nodes) {
            (Some(large), Some(nodes)) => {
                let first = seed.unwrap_or(1);
                let seeds = if seed.is_some() { 1 } else { seeds.unwrap_or(1) };
                (first..first.saturating_add(seeds)).map(|seed| large.run(nodes, seed)).collect()
            }
            _ => {
                vec![self.small(seeds, nodes.zip(self.nodes_max).map(|(nodes, most)| nodes.min(most)), seed)]
            }
        }
    }

    fn small(&self, seeds: Option<u32>, nodes: Option<u32>, seed: Option<u32>) -> SimRun {
        let seeds = seeds.unwrap_or(if nodes.is_some() { 1 } else { SEEDS });
        let (end, number) = seed.map_or(("SEEDS", seeds), |seed| ("SEED", seed));
        let mut variables = vec![(format!("{}_{end}", self.prefix), number)];
        variables.extend(nodes.map(|nodes| (format!("{}_NODES", self.prefix), nodes)));
        let size = nodes.map(|nodes| format!("{nodes} nodes, ")).unwrap_or_default();
        let description =
            seed.map_or(format!("{size}{seeds} seeds of each"), |seed| format!("{size}seed {seed}"));
        let extra_flags = nodes.map(|nodes| format!(" --nodes {nodes}")).unwrap_or_default();
        SimRun { selector: self.selector, variables, description, replay_flags: None, extra_flags }
    }
}

impl ScaleTest {
    fn run(&self, nodes: u32, seed: u32) -> SimRun {
        let most = nodes.min(self.nodes_max);
        let variables = vec![(self.nodes.to_owned(), most), (self.seed.to_owned(), seed)];
        let limit = if most < nodes { " (its most)" } else { "" };
        let description = format!("{most} nodes{limit}, seed {seed}");
        let replay_flags = Some(format!("--nodes {most} --seed {seed}"));
        SimRun { selector: self.selector, variables, description, replay_flags, extra_flags: String::new() }
    }
}

fn chosen(args: &[String]) -> Result<Vec<&'static Simulation>, Error> {
    let names: Vec<&str> = args.iter().map(String::as_str).collect();
    if names.is_empty() || names == ["all"] {
        return Ok(ALL.iter().collect());
    }
    let find = |name: &&str| {
        let known = || {
            format!(
                "no simulation `{name}`; there are replog, membership, dlm, cluster, fs, services, address, exports, loans, shared-disk, and all"
            )
        };
        ALL.iter().find(|simulation| simulation.name == *name).ok_or_else(|| Error::Usage(known()))
    };
    names.iter().map(find).collect()
}

/// Executes a run and prints one line, with details if it fails. Returns true on success.
fn simulate(simulation: &Simulation, run: &SimRun) -> Result<bool, Error> {
    let Simulation { name, package, .. } = simulation;
    let test = format!("test --release --package {package} {}", run.selector);
    paths::build(&format!("{test} --no-run"))?;
    let begin = Instant::now();
    // Some tests plant a bug and fail on purpose, so a sweep shows only the output of failed tests.
    let shown = if run.replay_flags.is_some() { "--nocapture" } else { "" };
    let command = cargo(&format!("{test} --quiet -- --include-ignored {shown}")).timeout(TIMEOUT);
    let set =
        run.variables.iter().fold(command, |command, (name, value)| command.env(name, value.to_string()));
    let output = set.output()?;
    let text = output.all();
    let summary = TestSummary::from_libtest(&text).unwrap_or_else(|| TestSummary::failure(name, &text));
    let is_good = summary.failed == 0 && summary.passed > 0;
    let word = if is_good { "ok" } else { "FAILED" };
    let took = begin.elapsed().as_secs_f32();
    println!(
        "{name:<12} {word}: {} simulations, {}, {took:.1} s",
        summary.passed + summary.failed,
        run.description
    );
    if !is_good {
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(60)..].iter().for_each(|line| println!("    {line}"));
        println!("    {}", replay(simulation, run, &text));
    } else if run.replay_flags.is_some() {
        text.lines().filter(|line| line.contains(" nodes")).for_each(|line| println!("    {line}"));
    }
    Ok(is_good)
}

/// The line that gives the command to reproduce a failure.
fn replay(simulation: &Simulation, run: &SimRun, text: &str) -> String {
    let Simulation { name, prefix, .. } = simulation;
    if let Some(replay_flags) = &run.replay_flags {
        return format!("again: cargo xtask sim {name} {replay_flags}");
    }
    let seed = text.lines().find_map(|line| line.strip_prefix("failing seed: "));
    match seed {
        Some(seed) => {
            let extra_flags = &run.extra_flags;
            format!(
                "seed {seed}; again: cargo xtask sim {name}{extra_flags} --seed {seed} ({prefix}_SEED={seed})"
            )
        }
        None => format!("the failure depends on no seed of the sweep; again: cargo xtask sim {name}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crates_are_named_or_all() {
        let names = |line: &str| {
            let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
            chosen(&words).map(|found| found.iter().map(|one| one.name).collect::<Vec<_>>())
        };
        assert_eq!(
            names("").unwrap(),
            [
                "replog",
                "membership",
                "dlm",
                "cluster",
                "fs",
                "services",
                "address",
                "exports",
                "loans",
                "shared-disk"
            ]
        );
        assert_eq!(
            names("all").unwrap(),
            [
                "replog",
                "membership",
                "dlm",
                "cluster",
                "fs",
                "services",
                "address",
                "exports",
                "loans",
                "shared-disk"
            ]
        );
        assert_eq!(names("dlm").unwrap(), ["dlm"]);
        assert!(names("fuse").unwrap_err().to_string().contains("`fuse`"));
    }

    #[test]
    fn a_failure_says_how_to_see_it_again() {
        let text = "SomeCanary: seed 132: two leaders\ntwo masters\nfailing seed: 17";
        let dlm = &ALL[2];
        let small = &dlm.runs(Some(20), None, None)[0];
        assert!(replay(dlm, small, text).contains("cargo xtask sim dlm --seed 17"));
        assert!(replay(dlm, small, "panicked").contains("no seed"));
        let large = &dlm.runs(None, Some(500), Some(3))[0];
        assert!(replay(dlm, large, text).ends_with("cargo xtask sim dlm --nodes 500 --seed 3"));
        let cluster = &ALL[3];
        let sized = &cluster.runs(Some(20), Some(7), None)[0];
        assert!(replay(cluster, sized, text).contains("cargo xtask sim cluster --nodes 7 --seed 17"));
    }

    #[test]
    fn seeds_and_nodes_are_for_all() {
        let runs = |seeds, nodes, seed| -> Vec<String> {
            ALL.iter().flat_map(|all| all.runs(seeds, nodes, seed)).map(|run| run.description).collect()
        };
        assert_eq!(runs(None, None, None), ["2000 seeds of each"; 10]);
        assert_eq!(runs(Some(5), None, Some(9)), ["seed 9"; 10]);
        let large = [
            "2 seeds of each",
            "10000 nodes, seed 1",
            "10000 nodes, seed 2",
            "1000 nodes (its most), seed 1",
            "1000 nodes (its most), seed 2",
            "100 nodes, 2 seeds of each",
            "2 seeds of each",
            "2 seeds of each",
            "2 seeds of each",
            "2 seeds of each",
            "2 seeds of each",
            "2 seeds of each",
        ];
        assert_eq!(runs(Some(2), Some(10_000), None), large);
    }
}
