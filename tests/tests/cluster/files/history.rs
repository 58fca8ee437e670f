//! Random concurrent operations on the mounts of three nodes, checked against a model. Meanwhile their daemons are killed, and a
//! fourth node, which has copies and at first leads the metadata, dies or is cut off.

use super::stores::halt;
use super::{PATIENCE, StopOnDrop, restart_daemon};
use ssi_tests::{cluster, scaled, wait_until};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

const PROGRAM: &str = include_str!("history.py");
const NODES: u32 = 3;
/// Of all nodes together, between two faults.
const OPERATIONS: usize = 300;

#[test]
fn no_node_sees_a_stale_result_while_daemons_and_nodes_fail() {
    let cluster = cluster!(NODES + 1, "--no-shm", "--lease=2s", "--failure-timeout=4s");
    let seed: u64 = std::env::var("SSI_TEST_FIRST_SEED").map_or(0, |seed| seed.parse().unwrap());
    let faults = scaled(2, 30);
    cluster.ok(2, "ssi fs status --wait; mkdir /ssi/history");
    let count = AtomicUsize::new(0);
    let lines: Vec<String> = std::thread::scope(|scope| {
        let run = |node: u32| {
            let numbers = [u64::from(node - 2), NODES.into(), seed].map(|number| number.to_string());
            let mut command = cluster.command(node, &["python3", "-c", PROGRAM, "/ssi/history"]);
            let mut child = command.args(numbers).stdout(Stdio::piped()).spawn().unwrap();
            let lines = BufReader::new(child.stdout.take().unwrap()).lines();
            let lines: Vec<String> =
                lines.map(Result::unwrap).inspect(|_| _ = count.fetch_add(1, Relaxed)).collect();
            assert!(child.wait().unwrap().success(), "the program failed on node {node} with seed {seed}");
            lines
        };
        let programs: Vec<_> = (2..=NODES + 1).map(|node| scope.spawn(move || run(node))).collect();
        let stop = StopOnDrop(&cluster, 2, "/ssi/history");
        let progress = || {
            let goal = count.load(Relaxed) + OPERATIONS;
            wait_until("the programs make progress", 2 * PATIENCE, || count.load(Relaxed) >= goal);
        };
        let await_state = |state| cluster.wait_state(2, 1, state, PATIENCE);
        progress();
        for fault in 0..faults {
            match fault % 3 {
                0 => {
                    let networks = halt(&cluster, &[1]);
                    await_state("DOWN");
                    progress();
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
