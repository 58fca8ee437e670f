//! The io_urings of libuv move and are saved. All others are refused.

use super::{Script, compile_source};
use ssi_tests::{Cluster, cluster};

/// Runs `ring.c` on node 1. Returns its pid too, or `None` if the kernel has no such ring.
fn start(
    cluster: &Cluster,
    dir: &tempfile::TempDir,
    before: &str,
    argument: &str,
) -> Option<(Script, String)> {
    let program = dir.path().join("state");
    let line = format!("cd /; {before} {} {argument}; echo status $?", program.display());
    let script = Script::start(cluster, 1, &line);
    let pid = script.line();
    if pid == "none" {
        println!("skipped: needs io_uring");
        return None;
    }
    assert!(pid.parse::<u32>().is_ok(), "{pid}");
    Some((script, pid))
}

#[test]
fn event_loops_keep_their_queued_requests_and_results_through_moves_and_restarts() {
    let Some(dir) = compile_source("ring", &[]) else { return };
    let cluster = cluster!(3);
    cluster.ok(1, "chmod 1777 /ssi");
    let is_root = rustix::process::geteuid().is_root();
    let user = if is_root { "setpriv --reuid 61028 --regid 61028 --clear-groups" } else { "" };
    // Without a limit on the stack, the kernel puts the rings at low addresses, which differ in each program.
    let unlimited = "ulimit -Ss hard;";
    for (index, before) in [user, unlimited, &format!("{unlimited} {user}")].into_iter().enumerate() {
        let Some((mut script, pid)) = start(&cluster, &dir, before, "") else { return };
        for node in [2, 3, 1, 2, 1, 3, 1] {
            cluster.ok(1, &format!("migrate {pid} {node}"));
            assert_eq!(script.node(), node);
        }
        cluster.ok(1, &format!("{before} ssi checkpoint {pid} /ssi/image{index}"));
        assert_eq!((script.node(), script.finish()), (1, "status 7".into()));
        for node in [2, 3, 1] {
            let restart = format!("cd /; {before} ssi restart /ssi/image{index}; echo status $?");
            let mut script = Script::start(&cluster, node, &restart);
            assert_eq!((script.node(), script.finish()), (node, "status 7".into()));
        }
    }
}

#[test]
fn a_ring_with_state_in_the_kernel_is_refused() {
    let Some(dir) = compile_source("ring", &[]) else { return };
    let cluster = cluster!(2);
    for obstacle in ["unused", "eventfd", "files", "timeout", "hidden-timeout", "one-thread"] {
        let Some((mut script, pid)) = start(&cluster, &dir, "", obstacle) else { return };
        let reason = if obstacle == "hidden-timeout" { "a request under way" } else { "io_uring_disabled" };
        for command in [format!("migrate {pid} 2"), format!("ssi checkpoint {pid} /ssi/image")] {
            let ran = cluster.sh(1, &command);
            assert!(ran.code != 0 && ran.err.contains(reason), "{obstacle}: {ran:?}");
        }
        script.send("unharmed");
        assert_eq!([script.line(), script.finish()], ["unharmed", "status 0"]);
    }
}

#[test]
fn a_process_whose_rings_could_not_be_mapped_again_is_neither_sent_home_nor_saved() {
    let Some(dir) = compile_source("ring", &[]) else { return };
    let cluster = cluster!(2);
    let Some((mut script, pid)) = start(&cluster, &dir, "ulimit -v 4000000;", "") else { return };
    cluster.ok(1, &format!("migrate {pid} 2"));
    for command in [format!("migrate {pid} 1"), format!("ssi checkpoint --kill {pid} /ssi/image")] {
        let ran = cluster.sh(1, &command);
        assert!(ran.code != 0 && ran.err.contains("ulimit -v"), "{ran:?}");
    }
    assert_eq!((script.node(), script.finish()), (2, "status 7".into()));
}
