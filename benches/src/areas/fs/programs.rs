//! Ordinary programs with their default buffers, on a disk and with the product's defaults, beside MooseFS and the
//! passthrough. One node writes the files and another uses them. Every step must print the same on all filesystems.

mod workloads;

use super::client::ClientMount;
use super::{clients, glusterfs, io500, moosefs, passthrough, rounds};
use crate::Error;
use crate::areas::print;
use rustix::fs::{Advice, fadvise, syncfs};
use ssi_benches::{BlockMeasurements, MedianAndRange, PerformanceGoal, Unit};
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, read_to_string};
use std::path::Path;
use std::process::{Command, Stdio};
use workloads::{GROUPS, Group, Step};

/// The geometric mean's required ratio to MooseFS.
const MEAN_TARGET: PerformanceGoal = PerformanceGoal::AtMost(0.8);

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Filesystem {
    Ours,
    Baseline,
    MooseFs,
    GlusterFs,
    Passthrough,
}

impl Filesystem {
    fn name(self) -> &'static str {
        match self {
            Self::Ours => "ours",
            Self::Baseline => "baseline",
            Self::MooseFs => "moosefs",
            Self::GlusterFs => "glusterfs",
            Self::Passthrough => "passthrough",
        }
    }
}

/// The names that select one group each.
pub fn rows() -> impl Iterator<Item = &'static str> {
    GROUPS.iter().map(|group| group.name)
}

/// Measures and prints the groups that `is_chosen` accepts.
pub fn run(is_chosen: impl Fn(&str) -> bool) -> Result<(), Error> {
    let groups: Vec<&Group> = GROUPS.iter().filter(|group| is_chosen(group.name)).collect();
    if groups.is_empty() {
        return Ok(());
    }
    let (rounds, inputs) = (rounds()?, tempfile::tempdir_in("/tmp")?);
    fs::write(inputs.path().join("programs.py"), include_str!("programs/programs.py"))?;
    let host = ClientMount { enter: Box::new(|| Command::new("env")), mount: inputs.path().into() };
    for group in &groups {
        output_of(bash(&host, inputs.path(), ".", group.inputs))?;
    }
    let (cluster, baseline) = (io500::start()?, io500::start_baseline());
    let mut mounts = vec![(Filesystem::Ours, clients(&cluster), &cluster.dir)];
    if let Some(baseline) = &baseline {
        mounts.push((Filesystem::Baseline, clients(baseline), &baseline.dir));
    } else {
        mounts.push((Filesystem::MooseFs, moosefs::start(&cluster, 2)?, &cluster.dir));
        if groups.iter().any(|group| !group.steps_on(Filesystem::GlusterFs).is_empty()) {
            mounts.push((Filesystem::GlusterFs, glusterfs::start(&cluster)?, &cluster.dir));
        }
    }
    let mut measurements = Measurements::default();
    for round in 1..=rounds {
        if baseline.is_none() {
            mounts.push((Filesystem::Passthrough, passthrough::start_pair(&cluster, round)?, &cluster.dir));
        }
        for (number, group) in groups.iter().enumerate() {
            eprintln!("ssi-benches: round {round} of {rounds}, {}", group.name);
            for (filesystem, clients, stores) in mounts.iter().cycle().skip(round + number).take(mounts.len())
            {
                measurements
                    .take(group, *filesystem, clients, inputs.path(), stores)
                    .map_err(|error| format!("{} on {}: {error}", group.name, filesystem.name()))?;
            }
        }
        mounts.retain(|(filesystem, ..)| *filesystem != Filesystem::Passthrough);
    }
    measurements.print(&groups, baseline.is_some());
    Ok(())
}

/// A group's name, and the position of a step in it.
type StepId = (&'static str, usize);

#[derive(Default)]
struct Measurements {
    /// The microseconds of each round.
    times: HashMap<(StepId, Filesystem), Vec<f64>>,
    /// What each step printed first, and where.
    outputs: HashMap<StepId, (Filesystem, String)>,
}

impl Measurements {
    /// Runs a group once, in a new directory.
    fn take(
        &mut self,
        group: &Group,
        filesystem: Filesystem,
        clients: &[ClientMount; 2],
        inputs: &Path,
        stores: &Path,
    ) -> Result<(), Error> {
        let steps = group.steps_on(filesystem);
        if steps.is_empty() {
            return Ok(());
        }
        let scratch = clients[0].scratch()?;
        for (position, step) in steps.iter().enumerate() {
            if step.is_cold {
                syncfs(File::open(stores)?)?;
                evict(stores);
            }
            let (micros, output) = run_step(step, clients, inputs, &scratch.to_string())?;
            self.record((group.name, position), filesystem, micros, output)
                .map_err(|error| format!("`{}` {error}", step.script))?;
        }
        Ok(())
    }

    fn record(&mut self, step: StepId, on: Filesystem, micros: f64, output: String) -> Result<(), Error> {
        let (first, expected) = self.outputs.entry(step).or_insert_with(|| (on, output.clone()));
        if *expected != output {
            return Err(format!("printed {output:?}, but {expected:?} on {}", first.name()).into());
        }
        self.times.entry((step, on)).or_default().push(micros);
        Ok(())
    }

    fn print(&self, groups: &[&Group], has_baseline: bool) {
        let report = |name: &str, times: &dyn Fn(Filesystem) -> Vec<f64>, peer, target| {
            if !has_baseline {
                return print_result(name, times, peer, target);
            }
            let blocks =
                BlockMeasurements { ours: times(Filesystem::Ours), peer: times(Filesystem::Baseline) };
            print(name, &blocks, Filesystem::Baseline.name(), Unit::Micros, PerformanceGoal::None);
        };
        let mut results = Vec::new();
        for group in groups {
            for (position, step) in group.steps.iter().enumerate() {
                let Some(name) = step.name else { continue };
                let id = (group.name, position);
                let times = |filesystem| self.times[&(id, filesystem)].clone();
                report(&format!("fs.{}.{name}", group.name), &times, step.peer, step.target);
                results.push(id);
            }
        }
        let means = |filesystem| {
            geometric_means(&Vec::from_iter(results.iter().map(|id| &self.times[&(*id, filesystem)][..])))
        };
        let target = if groups.len() == GROUPS.len() { MEAN_TARGET } else { PerformanceGoal::None };
        report(&format!("fs.programs.mean_of_{}", results.len()), &means, Filesystem::MooseFs, target);
    }
}

fn print_result(
    name: &str,
    times: impl Fn(Filesystem) -> Vec<f64>,
    peer: Filesystem,
    target: PerformanceGoal,
) {
    let blocks = BlockMeasurements { ours: times(Filesystem::Ours), peer: times(peer) };
    print(name, &blocks, peer.name(), Unit::Micros, target);
    let others = [Filesystem::MooseFs, Filesystem::Passthrough].into_iter().filter(|other| *other != peer);
    let shown = others.filter_map(|other| {
        Some(format!("{} {}", other.name(), Unit::Micros.shown(MedianAndRange::of(&times(other))?.median)))
    });
    println!("#   {}", Vec::from_iter(shown).join(", "));
}

/// For each round, the geometric mean of all results.
fn geometric_means(results: &[&[f64]]) -> Vec<f64> {
    let logarithms = |round: usize| results.iter().map(|times| times[round].ln()).sum::<f64>();
    let rounds = results.first().map_or(0, |times| times.len());
    (0..rounds).map(|round| (logarithms(round) / results.len() as f64).exp()).collect()
}

/// Drops the clean pages of all files below `directory`. The stores remove files meanwhile, so errors are ignored.
fn evict(directory: &Path) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        match entry.file_type() {
            Ok(kind) if kind.is_dir() => evict(&entry.path()),
            Ok(kind) if kind.is_file() => {
                _ = File::open(entry.path()).map(|file| fadvise(file, 0, None, Advice::DontNeed))
            }
            _ => {}
        }
    }
}

/// A script that runs in `directory`. It finds its inputs in `$IN`, and `py` calls a function of `programs.py`.
fn bash(client: &ClientMount, inputs: &Path, directory: &str, script: &str) -> Command {
    let mut command = client.command("env");
    command.args(["LC_ALL=C", "OPENBLAS_NUM_THREADS=1", "GIT_CONFIG_GLOBAL=/dev/null"]);
    let prelude = r#"IN=$1; cd "$2"; py() { /usr/bin/python3 "$IN/programs.py" "$@"; }"#;
    command.args(["bash", "-o", "pipefail", "-ec", &format!("{prelude}\n{script}"), "bash"]);
    command.arg(inputs).arg(directory);
    command
}

fn output_of(mut command: Command) -> Result<String, Error> {
    let ran = command.output()?;
    if !ran.status.success() {
        return Err(format!("{command:?}: {}: {}", ran.status, String::from_utf8_lossy(&ran.stderr)).into());
    }
    Ok(String::from_utf8(ran.stdout)?)
}

/// Returns the step's microseconds, and its output followed by its companion's.
fn run_step(
    step: &Step,
    clients: &[ClientMount; 2],
    inputs: &Path,
    dir: &str,
) -> Result<(f64, String), Error> {
    let mut companion = None;
    if let Some((node, script)) = step.companion {
        let mut command = bash(&clients[node as usize], inputs, dir, script);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut printed = BufReader::new(child.stdout.take().ok_or("no pipe")?);
        printed.read_line(&mut String::new())?;
        companion = Some((child, printed, script));
    }
    let now = "${EPOCHREALTIME/.}";
    let timed = format!("start={now}\n{}\necho micros $(({now} - start))", step.script);
    let mut output = output_of(bash(&clients[step.node as usize], inputs, dir, &timed))?;
    if let Some((mut child, printed, script)) = companion {
        drop(child.stdin.take());
        output += &read_to_string(printed)?;
        if !child.wait()?.success() {
            return Err(format!("`{script}` failed").into());
        }
    }
    // A program that times itself, to leave out the start of its interpreter, prints the first such line.
    let (times, lines): (Vec<&str>, Vec<&str>) = output.lines().partition(|line| line.starts_with("micros "));
    let micros = times.first().and_then(|line| line.strip_prefix("micros ")).ok_or("no time was printed")?;
    Ok((micros.parse()?, lines.join("\n")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_round_has_its_own_geometric_mean() {
        let means = geometric_means(&[&[1.0, 3.0], &[100.0, 27.0]]);
        assert_eq!(Vec::from_iter(means.iter().map(|mean| format!("{mean:.6}"))), ["10.000000", "9.000000"]);
    }

    #[test]
    fn an_output_that_differs_between_filesystems_is_an_error() {
        let mut measurements = Measurements::default();
        let mut record = |on, output: &str| measurements.record(("group", 0), on, 1.0, output.into());
        assert!(record(Filesystem::Passthrough, "7").is_ok() && record(Filesystem::MooseFs, "7").is_ok());
        let error = record(Filesystem::Ours, "8").unwrap_err().to_string();
        assert_eq!(error, r#"printed "8", but "7" on passthrough"#);
    }
}
