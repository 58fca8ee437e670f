//! Random concurrent operations on the mounts of three nodes, checked against a model, while daemons, nodes and
//! links fail. The soak runs the same programs beside its own faults, and through a power cut.

use super::stores::halt;
use super::{PATIENCE, StopOnDrop, restart_daemon};
use ssi_tests::{Cluster, cluster, scaled, wait_until};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

const PROGRAM: &str = include_str!("../../../soak/history.py");
const NODES: u32 = 3;
/// Operations between two faults, summed over all nodes.
const OPERATIONS: usize = 300;

pub fn first_seed() -> u64 {
    std::env::var("SSI_TEST_FIRST_SEED").map_or(0, |seed| seed.parse().unwrap())
}

/// Runs history.py in a new `directory` on three nodes, starting with node `first`. `faults` gets a function that waits until the
/// programs have made progress. Returns their output lines, and whether all exited successfully.
pub fn record(
    cluster: &Cluster,
    first: u32,
    directory: &str,
    seed: u64,
    faults: impl FnOnce(&dyn Fn()),
) -> (Vec<String>, bool) {
    cluster.ok(first, &format!("ssi fs status --wait; mkdir {directory}"));
    let count = AtomicUsize::new(0);
    let run = |index: u32| {
        let numbers = [index.into(), NODES.into(), seed].map(|number: u64| number.to_string());
        let mut command = cluster.command(first + index, &["python3", "-c", PROGRAM, "run", directory]);
        let mut child = command.args(numbers).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let lines: Vec<String> =
            lines.map(Result::unwrap).inspect(|_| _ = count.fetch_add(1, Relaxed)).collect();
        (lines, child.wait().unwrap().success())
    };
    std::thread::scope(|scope| {
        let programs: Vec<_> = (0..NODES).map(|index| scope.spawn(move || run(index))).collect();
        let stop = StopOnDrop(cluster, first, directory);
        let progress = || {
            let goal = count.load(Relaxed) + OPERATIONS;
            wait_until("the programs make progress", 2 * PATIENCE, || {
                assert!(
                    !programs.iter().any(|program| program.is_finished()),
                    "seed {seed}: a program failed"
                );
                count.load(Relaxed) >= goal
            });
        };
        progress();
        faults(&progress);
        drop(stop);
        let (lines, ends): (Vec<_>, Vec<_>) =
            programs.into_iter().map(|program| program.join().unwrap()).unzip();
        (lines.concat(), !ends.contains(&false))
    })
}

pub fn check(cluster: &Cluster, seed: u64, lines: &[String], reads_min: usize) {
    let history = cluster.dir.join("history");
    std::fs::write(&history, lines.join("\n")).unwrap();
    let mut check = Command::new("python3");
    let checked = check.args(["-c", PROGRAM, "check"]).stdin(File::open(history).unwrap()).output().unwrap();
    let reads = String::from_utf8_lossy(&checked.stdout).trim().parse::<usize>();
    assert!(
        reads.is_ok_and(|reads| reads > reads_min),
        "seed {seed}: {}",
        String::from_utf8_lossy(&checked.stderr)
    );
}

/// The programs run on three nodes. A fourth, which stores copies and is the first metadata leader, dies or is cut off.
#[test]
fn no_node_sees_a_stale_result_while_daemons_and_nodes_fail() {
    let cluster = cluster!(NODES + 1, "--no-shm", "--lease=2s", "--failure-timeout=4s");
    let (seed, await_state) = (first_seed(), |state| cluster.wait_state(2, 1, state, PATIENCE));
    let (lines, ended_well) = record(&cluster, 2, "/ssi/history", seed, |progress| {
        for fault in 0..scaled(2, 30) {
            match fault % 3 {
                0 => {
                    let networks = halt(&cluster, &[1]);
                    await_state("DOWN");
                    progress();
                    cluster.ok(2, "ssi fs config --metadata-nodes 2,3,4");
                    wait_until("node 4 has taken its copy of the metadata", PATIENCE, || {
                        cluster.sh(2, "ssi fs status | grep -c follower").out == "2\n"
                    });
                    cluster.start_node(&networks[0]);
                }
                1 => restart_daemon(&cluster, (seed + fault / 3) as u32 % NODES + 2, "ssid-data"),
                _ => {
                    cluster.set_link(1, false);
                    await_state("DOWN");
                    progress();
                    cluster.set_link(1, true);
                }
            }
            await_state("UP");
            progress();
        }
    });
    assert!(ended_well, "seed {seed}: a program failed");
    check(&cluster, seed, &lines, OPERATIONS);
}

#[test]
fn caches_stay_coherent_with_minimum_bounds() {
    if let Some(why) = ssi_tests::cannot_run() {
        return println!("{why}");
    }
    let (cluster, seed) = (Cluster::with_minimum_bounds(3), first_seed());
    let (lines, ended_well) =
        record(&cluster, 1, "/ssi/history", seed, |progress| (0..scaled(1, 50)).for_each(|_| progress()));
    assert!(ended_well, "seed {seed}: a program failed");
    check(&cluster, seed, &lines, OPERATIONS / 2);
    super::mappings::check_appends_are_seen(&cluster);
    super::posix::check_renames_of_moved_directories(&cluster);
    if scaled(false, true) {
        super::mappings::check_reads_into_a_mapping(&cluster);
        super::quotas::check_mapped_stores(&cluster);
    }
}
