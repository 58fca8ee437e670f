//! Random concurrent operations on the mounts of three nodes while their daemons are killed, checked against a model.

use super::{PATIENCE, restart_daemon};
use ssi_tests::{Cluster, cluster, wait_until};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

const PROGRAM: &str = include_str!("history.py");
const NODES: u32 = 3;
/// Of all nodes together, between two kills.
const OPERATIONS: usize = 400;

#[test]
fn no_node_sees_a_stale_result_while_daemons_are_killed() {
    let cluster = cluster!(NODES, "--failure-timeout", "15s");
    let seed: u64 = std::env::var("SSI_TEST_FIRST_SEED").map_or(0, |seed| seed.parse().unwrap());
    let kills = if std::env::var_os("SSI_TEST_LONG").is_some() { 30 } else { 3 };
    cluster.ok(1, "mkdir /ssi/history");
    let count = AtomicUsize::new(0);
    let lines: Vec<String> = std::thread::scope(|scope| {
        let run = |node: u32| {
            let numbers = [u64::from(node - 1), NODES.into(), seed].map(|number| number.to_string());
            let mut command = cluster.command(node, &["python3", "-c", PROGRAM, "/ssi/history"]);
            let mut child = command.args(numbers).stdout(Stdio::piped()).spawn().unwrap();
            let lines = BufReader::new(child.stdout.take().unwrap()).lines();
            let lines: Vec<String> =
                lines.map(Result::unwrap).inspect(|_| _ = count.fetch_add(1, Relaxed)).collect();
            assert!(child.wait().unwrap().success(), "the program failed on node {node} with seed {seed}");
            lines
        };
        let programs: Vec<_> = (1..=NODES).map(|node| scope.spawn(move || run(node))).collect();
        let stop = StopOnDrop(&cluster);
        for round in 0..=kills {
            let goal = count.load(Relaxed) + OPERATIONS;
            wait_until("the programs make progress", 2 * PATIENCE, || count.load(Relaxed) >= goal);
            if round < kills {
                restart_daemon(&cluster, (seed + round) as u32 % NODES + 1, "ssid-data");
            }
        }
        drop(stop);
        programs.into_iter().flat_map(|program| program.join().unwrap()).collect()
    });
    let history = cluster.dir.join("history");
    std::fs::write(&history, lines.join("\n")).unwrap();
    let mut check = Command::new("python3");
    let checked = check.args(["-c", PROGRAM, "check"]).stdin(File::open(history).unwrap()).output().unwrap();
    let reads = String::from_utf8_lossy(&checked.stdout).trim().parse::<usize>();
    assert!(
        reads.is_ok_and(|reads| reads > OPERATIONS),
        "seed {seed}: {}",
        String::from_utf8_lossy(&checked.stderr)
    );
}

/// Ends the programs, also after a failure, when the filesystem may hang.
struct StopOnDrop<'a>(&'a Cluster);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        match std::thread::panicking() {
            true => (1..=NODES).for_each(|node| self.0.kill_node(node)),
            false => drop(self.0.ok(1, "touch /ssi/history/stop")),
        }
    }
}
