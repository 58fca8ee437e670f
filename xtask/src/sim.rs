//! The simulations: production cores in virtual time, each crate's own and all together, so many seeds of each, or one seed again.
//!
//! Invariant: a simulation of which no test ran has failed; the seed of a failure and the command that replays it are the last lines.

use std::time::{Duration, Instant};

use crate::error::Error;
use crate::place::{self, cargo};
use crate::tally::Tally;

/// How long one crate's simulations may take.
const LIMIT: Duration = Duration::from_secs(6 * 3600);
/// Seeds of each simulation, if it is not said how many.
const SEEDS: u32 = 2_000;

/// A simulation: of a crate's cores, or of all together.
struct Simulated {
    /// What it is asked for by.
    name: &'static str,
    /// Whose test it is.
    package: &'static str,
    /// Where its tests are.
    place: &'static str,
    /// What its variables begin with: `_SEED` is one seed, `_SEEDS` how many.
    prefix: &'static str,
    /// That of a large cluster; none of a log, which has seven voters at most.
    large: Option<Large>,
    /// Each of its seeds can have as many nodes as asked for (`_NODES`), up to this.
    sized_max: Option<u32>,
}

/// Whole nodes, with membership, log, locks and programs, are not simulated in larger numbers.
const WHOLE_NODES_MAX: u32 = 100;

/// A simulation of a large cluster: one seed at a time.
struct Large {
    /// Where the test is.
    place: &'static str,
    /// The variables for how many nodes, and which seed.
    nodes: &'static str,
    seed: &'static str,
    /// More nodes than that are not simulated.
    nodes_max: u32,
}

/// Where the simulations of a crate's own cores are.
const OWN: &str = "--lib sim::";

const ALL: [Simulated; 5] = [
    Simulated {
        name: "replog",
        package: "replog",
        place: OWN,
        prefix: "REPLOG",
        large: None,
        sized_max: None,
    },
    Simulated {
        name: "membership",
        package: "membership",
        place: OWN,
        prefix: "MEMBERSHIP",
        large: Some(Large {
            place: "--test scale",
            nodes: "SCALE_NODES",
            seed: "SCALE_SEED",
            nodes_max: 10_000,
        }),
        sized_max: None,
    },
    Simulated {
        name: "dlm",
        package: "dlm",
        place: OWN,
        prefix: "DLM",
        large: Some(Large {
            place: "--lib sim::a_large_cluster",
            nodes: "DLM_NODES",
            seed: "DLM_SEED",
            nodes_max: 1_000,
        }),
        sized_max: None,
    },
    Simulated {
        name: "cluster",
        package: "ssi-sim",
        place: "--lib",
        prefix: "CLUSTER",
        large: None,
        sized_max: Some(WHOLE_NODES_MAX),
    },
    Simulated {
        name: "fs",
        package: "lustre-like-fs",
        place: OWN,
        prefix: "FS",
        large: None,
        sized_max: None,
    },
];

/// One run of a crate's simulations.
struct Run {
    /// Where its tests are.
    place: &'static str,
    variables: Vec<(String, u32)>,
    /// For its line.
    what: String,
    /// The flags that give this run again; `None`: of several seeds, only the one that failed.
    again: Option<String>,
    /// What must be said besides its seed.
    besides: String,
}

#[derive(Debug, clap::Args)]
pub struct Options {
    /// replog, membership, dlm, cluster (whole nodes), fs, or all [default: all]
    #[arg(value_name = "SIMULATION")]
    simulations: Vec<String>,
    /// The number of seeds for each simulation [default: 2000; with --nodes: 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    seeds: Option<u32>,
    /// Simulate clusters of M nodes: up to 10,000 for membership's failure detector, 1,000 for dlm and 100 for cluster; replog and
    /// fs ignore it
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
    for simulated in crates {
        for run in simulated.runs(options.seeds, options.nodes, options.seed) {
            failed |= !simulate(simulated, &run)?;
        }
    }
    if failed { Err(Error::TestsFailed) } else { Ok(()) }
}

impl Simulated {
    /// What is asked for: a large cluster once a seed (one, if it is not said how many), the others all seeds in one run.
    fn runs(&self, seeds: Option<u32>, nodes: Option<u32>, seed: Option<u32>) -> Vec<Run> {
        match (&self.large, nodes) {
            (Some(large), Some(nodes)) => {
                let first = seed.unwrap_or(1);
                let seeds = if seed.is_some() { 1 } else { seeds.unwrap_or(1) };
                (first..first.saturating_add(seeds)).map(|seed| large.run(nodes, seed)).collect()
            }
            _ => {
                vec![self.small(seeds, nodes.zip(self.sized_max).map(|(nodes, most)| nodes.min(most)), seed)]
            }
        }
    }

    fn small(&self, seeds: Option<u32>, nodes: Option<u32>, seed: Option<u32>) -> Run {
        let seeds = seeds.unwrap_or(if nodes.is_some() { 1 } else { SEEDS });
        let (end, number) = seed.map_or(("SEEDS", seeds), |seed| ("SEED", seed));
        let mut variables = vec![(format!("{}_{end}", self.prefix), number)];
        variables.extend(nodes.map(|nodes| (format!("{}_NODES", self.prefix), nodes)));
        let size = nodes.map(|nodes| format!("{nodes} nodes, ")).unwrap_or_default();
        let what = seed.map_or(format!("{size}{seeds} seeds of each"), |seed| format!("{size}seed {seed}"));
        let besides = nodes.map(|nodes| format!(" --nodes {nodes}")).unwrap_or_default();
        Run { place: self.place, variables, what, again: None, besides }
    }
}

impl Large {
    fn run(&self, nodes: u32, seed: u32) -> Run {
        let most = nodes.min(self.nodes_max);
        let variables = vec![(self.nodes.to_owned(), most), (self.seed.to_owned(), seed)];
        let limit = if most < nodes { " (its most)" } else { "" };
        let what = format!("{most} nodes{limit}, seed {seed}");
        let again = Some(format!("--nodes {most} --seed {seed}"));
        Run { place: self.place, variables, what, again, besides: String::new() }
    }
}

fn chosen(operands: &[String]) -> Result<Vec<&'static Simulated>, Error> {
    let names: Vec<&str> = operands.iter().map(String::as_str).collect();
    if names.is_empty() || names == ["all"] {
        return Ok(ALL.iter().collect());
    }
    let find = |name: &&str| {
        let known =
            || format!("no simulation `{name}`; there are replog, membership, dlm, cluster, fs, and all");
        ALL.iter().find(|simulated| simulated.name == *name).ok_or_else(|| Error::Usage(known()))
    };
    names.iter().map(find).collect()
}

/// Runs one crate's; one line, and more if it fails. True if all went well.
fn simulate(simulated: &Simulated, run: &Run) -> Result<bool, Error> {
    let Simulated { name, package, .. } = simulated;
    let test = format!("test --release --package {package} {}", run.place);
    place::build(&format!("{test} --no-run"))?;
    let begin = Instant::now();
    // Canaries fail on purpose, so of a sweep only the output of failed tests is kept.
    let shown = if run.again.is_some() { "--nocapture" } else { "" };
    let command = cargo(&format!("{test} --quiet -- {shown}")).limit(LIMIT);
    let set =
        run.variables.iter().fold(command, |command, (name, value)| command.env(name, value.to_string()));
    let output = set.output()?;
    let text = output.all();
    let tally = Tally::of_libtest(&text).unwrap_or_else(|| Tally::broken(name, &text));
    let is_good = tally.failed == 0 && tally.passed > 0;
    let word = if is_good { "ok" } else { "FAILED" };
    let took = begin.elapsed().as_secs_f32();
    println!("{name:<12} {word}: {} simulations, {}, {took:.1} s", tally.passed + tally.failed, run.what);
    if !is_good {
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(60)..].iter().for_each(|line| println!("    {line}"));
        println!("    {}", replay(simulated, run, &text));
    } else if run.again.is_some() {
        text.lines().filter(|line| line.contains(" nodes")).for_each(|line| println!("    {line}"));
    }
    Ok(is_good)
}

/// How to see a failure again.
fn replay(simulated: &Simulated, run: &Run, text: &str) -> String {
    let Simulated { name, prefix, .. } = simulated;
    if let Some(again) = &run.again {
        return format!("again: cargo xtask sim {name} {again}");
    }
    let seed = text.lines().find_map(|line| line.strip_prefix("failing seed: "));
    match seed {
        Some(seed) => {
            let besides = &run.besides;
            format!(
                "seed {seed}; again: cargo xtask sim {name}{besides} --seed {seed} ({prefix}_SEED={seed})"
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
        assert_eq!(names("").unwrap(), ["replog", "membership", "dlm", "cluster", "fs"]);
        assert_eq!(names("all").unwrap(), ["replog", "membership", "dlm", "cluster", "fs"]);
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
            ALL.iter().flat_map(|all| all.runs(seeds, nodes, seed)).map(|run| run.what).collect()
        };
        assert_eq!(runs(None, None, None), ["2000 seeds of each"; 5]);
        assert_eq!(runs(Some(5), None, Some(9)), ["seed 9"; 5]);
        let large = [
            "2 seeds of each",
            "10000 nodes, seed 1",
            "10000 nodes, seed 2",
            "1000 nodes (its most), seed 1",
            "1000 nodes (its most), seed 2",
            "100 nodes, 2 seeds of each",
            "2 seeds of each",
        ];
        assert_eq!(runs(Some(2), Some(10_000), None), large);
    }
}
