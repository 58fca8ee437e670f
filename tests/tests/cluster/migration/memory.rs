//! Memory and registers that a plain copy would get wrong.

use super::{SLOW_DETECTION, Script, WAIT_LIMIT, compile_source, start_state};
use rustix::process::Signal;
use ssi_tests::faults::signal;
use ssi_tests::{cluster, wait_until};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

#[test]
fn a_read_that_is_under_way_during_precopy_is_not_lost() {
    let Some(dir) = compile_source("reader", &[]) else { return };
    let cluster = cluster!(2, SLOW_DETECTION[0], SLOW_DETECTION[1]);
    let (mut reader, pid) = start_state(&cluster, &dir, "", "/ssi/data");
    let mut migrate = Script::start(&cluster, 2, &format!("migrate --step {pid} 2"));
    while !["precopy", "freeze"].contains(&&*migrate.line()) {
        migrate.send("");
    }
    let server = cluster.process(1, "ssid-data");
    let host_pid = cluster.process(1, "state")[0];
    signal(&server, Signal::STOP);
    wait_until("the reader waits for its server", WAIT_LIMIT, || {
        let mut threads = std::fs::read_dir(format!("/proc/{host_pid}/task")).unwrap().flatten();
        let call =
            |thread: std::fs::DirEntry| std::fs::read_to_string(thread.path().join("syscall")).unwrap();
        threads.any(|thread| call(thread).starts_with(&format!("{} ", libc::SYS_pread64)))
    });
    migrate.send("");
    // Give pre-copy time to reach the next phase, which it does only if it does not wait for the blocked read.
    let _ = migrate.lines.recv_timeout(Duration::from_millis(700));
    signal(&server, Signal::CONT);
    drop(migrate.child.stdin.take());
    assert!(migrate.child.wait().unwrap().success());
    assert_eq!(reader.node(), 2);
}

#[test]
#[ignore = "long"]
fn a_reader_moves_200_times_while_its_server_pauses_at_random() {
    let Some(dir) = compile_source("reader", &[]) else { return };
    let cluster = cluster!(3, SLOW_DETECTION[0], SLOW_DETECTION[1]);
    let (mut reader, pid) = start_state(&cluster, &dir, "", "/ssi/data");
    let servers: Vec<i32> = (1..=3).flat_map(|node| cluster.process(node, "ssid-data")).collect();
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut prng = base::Prng::new(36);
            while !is_over.load(Ordering::Relaxed) {
                for (what, most_ms) in [(Signal::STOP, 150), (Signal::CONT, 60)] {
                    signal(&servers, what);
                    ssi_tests::sleep_for(Duration::from_millis(prng.below(most_ms)));
                }
            }
        });
        let moves = scope.spawn(|| {
            for node in [2, 3, 2, 1].into_iter().cycle().take(200) {
                cluster.ok(1, &format!("migrate {pid} {node}"));
                assert_eq!(reader.node(), node);
            }
        });
        let outcome = moves.join();
        is_over.store(true, Ordering::Relaxed);
        outcome.unwrap();
    });
    assert_eq!(reader.finish(), "status 7");
}

/// Moves a self-checking program from node 1 to nodes 2, 3, 1 and 2. Skips if the program reports that the machine lacks `feature`.
fn tour(source: &str, feature: &str) {
    let Some(dir) = compile_source(source, &[]) else { return };
    let cluster = cluster!(3);
    let mut script = Script::start(&cluster, 1, &format!("cd /; {}/state; true", dir.path().display()));
    let pid = script.line();
    if pid == "unsupported" {
        return println!("skipped: this machine has no {feature}");
    }
    for node in [2, 3, 1, 2] {
        cluster.ok(1, &format!("migrate {pid} {node}"));
        assert_eq!(script.node(), node);
    }
}

#[test]
fn memory_can_be_remapped_and_forked_while_it_returns_home() {
    tour("remap", "mremap");
}

#[test]
fn guard_pages_stay_guard_pages() {
    tour("guards", "MADV_GUARD_INSTALL");
}

#[test]
fn amx_tiles_keep_their_content() {
    tour("tiles", "AMX");
}
