//! A node that loses its lease freezes its processes before other nodes get its locks.

use super::{BackgroundCommand, WAIT_LIMIT, wait_row};
use crate::fencing::proposed_ms;
use admin::wire::NodeState;
use dlm::client::status;
use dlm::{Flags, Mode};
use rustix::process::Signal;
use ssi_tests::faults::signal;
use ssi_tests::lock_client::LockClient;
use ssi_tests::views::{ViewWatcher, is};
use ssi_tests::{Cluster, cluster, kill, lease, sleep_for, wait_until};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A file to which a command keeps appending the time in nanoseconds.
struct TimestampFile(PathBuf);

impl TimestampFile {
    fn on(cluster: &Cluster, name: &str) -> TimestampFile {
        TimestampFile(cluster.dir.join(name))
    }

    /// The command that appends the timestamps.
    fn writer(&self) -> String {
        format!("sh -c 'while :; do date +%s%N >> {}; sleep 0.01; done'", self.0.display())
    }

    fn last(&self) -> u64 {
        let text = std::fs::read_to_string(&self.0).unwrap_or_default();
        text.lines().last().map_or(0, |line| line.parse().unwrap())
    }

    fn wait(&self, what: &str, after: Duration) {
        let from = now() + u64::try_from(after.as_nanos()).unwrap();
        wait_until(what, WAIT_LIMIT, || self.last() > from);
    }
}

fn now() -> u64 {
    u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_nanos()).unwrap()
}

/// How many times a node's init has logged that its processes are frozen.
pub fn freeze_count(node: &Path) -> usize {
    std::fs::read_to_string(node.join("keeper.log")).unwrap_or_default().matches("are frozen").count()
}

/// Kills a node's `ssid`. Its supervisor must be paused.
fn end_ssid(cluster: &Cluster, node: u32) {
    cluster.process(node, "ssid").into_iter().for_each(kill);
}

#[test]
fn a_holder_that_was_cut_off_has_written_for_the_last_time_before_another_has_its_lock() {
    let cluster = cluster!(3, "--no-shm");
    for with_daemon in [true, false] {
        let incarnation = cluster.life(1, 3);
        let stamps = TimestampFile::on(&cluster, &format!("stamps-{with_daemon}"));
        let _holder =
            BackgroundCommand::start(&cluster, 3, &format!("exec ssi lock backup {}", stamps.writer()));
        stamps.wait("the holder writes", Duration::ZERO);
        let waiter = BackgroundCommand::start(&cluster, 1, "exec ssi lock backup date +%s%N");
        wait_row(&cluster, 1, "backup", 1, "waiting");
        let paused_supervisor = (!with_daemon).then(|| cluster.unkept(3));
        if !with_daemon {
            end_ssid(&cluster, 3);
            cluster.wait_state(1, 3, "STALLED", WAIT_LIMIT);
        }
        cluster.set_link(3, false);
        let ran = waiter.end();
        let (first, last) = (ran.out.trim().parse::<u64>().unwrap(), stamps.last());
        println!(
            "the holder's last write is {} us before the waiter's first",
            first.saturating_sub(last) / 1_000
        );
        assert!(last < first, "{} us after it", (last - first) / 1_000);
        drop(paused_supervisor);
        cluster.set_link(3, true);
        wait_until("node 3 is UP in a later life", WAIT_LIMIT, || {
            cluster.life(1, 3) > incarnation && cluster.state(1, 3) == "UP"
        });
        assert_eq!(stamps.last(), last, "it has ended where it stood");
    }
}

#[test]
fn processes_go_on_while_their_daemon_is_away_and_stand_still_while_nobody_is_master() {
    let cluster = cluster!(2, "--no-shm");
    let stamps = [1, 2].map(|node| TimestampFile::on(&cluster, &format!("stamps-{node}")));
    let _writers = [1, 2].map(|node| {
        BackgroundCommand::start(&cluster, node, &format!("exec {}", stamps[node as usize - 1].writer()))
    });
    stamps.iter().for_each(|stamps| stamps.wait("both write", Duration::ZERO));
    let incarnation = cluster.life(1, 2);
    // The master keeps renewing node 2's lease, and node 1, the sole voter, needs no renewal.
    for node in [2, 1] {
        let before = freeze_count(&cluster.node_dir(node));
        let paused_supervisor = cluster.unkept(node);
        end_ssid(&cluster, node);
        stamps[node as usize - 1].wait("it goes on without its ssid", lease() + Duration::from_secs(1));
        assert_eq!(freeze_count(&cluster.node_dir(node)), before, "node {node} stood still");
        drop(paused_supervisor);
        cluster.wait_state(2, node, "UP", WAIT_LIMIT);
    }
    stamps[1].wait("node 2 goes on when there is a master again", Duration::ZERO);
    // With the master paused, node 2 must assume that it may have been declared DOWN.
    let (before, master) = (freeze_count(&cluster.node_dir(2)), cluster.pids(1));
    signal(&master, Signal::STOP);
    wait_until("its processes stand still", WAIT_LIMIT, || freeze_count(&cluster.node_dir(2)) > before);
    let last = stamps[1].last();
    assert_eq!(cluster.on(2, &["echo", "new"]).out, "new\n", "what is started now runs");
    assert_eq!(stamps[1].last(), last);
    signal(&master, Signal::CONT);
    stamps[1].wait("they go on", Duration::ZERO);
    assert_eq!(cluster.life(2, 2), incarnation, "in the same life");
}

#[test]
fn a_node_that_loses_its_lease_grants_nothing_any_more_when_it_is_declared_down() {
    let cluster = cluster!(3, "--no-shm");
    let mut watch = ViewWatcher::on(&cluster, [1], WAIT_LIMIT);
    let mut program = LockClient::open(&cluster, 3);
    let first = program.lock("mine", Mode::EX, Flags::NONE);
    assert_eq!(program.unlock(first.lkid).status, status::UNLOCKED);
    let cut = AtomicBool::new(false);
    let last = std::thread::scope(|scope| {
        // Node 3 masters this resource, so these requests cause no traffic between nodes.
        let locking = scope.spawn(|| {
            let mut last = (0, 0);
            // The timestamp is taken before the request, so that a starved test cannot make a grant look late.
            while let (requested, Some(end)) = (now() / 1_000_000, program.try_lock("mine", Mode::EX)) {
                last = (requested, last.1 + u64::from(cut.load(Ordering::Relaxed)));
                if program.try_unlock(end.lkid).is_none() {
                    break;
                }
                sleep_for(Duration::from_millis(1));
            }
            last
        });
        let unplug = || {
            cut.store(true, Ordering::Relaxed);
            cluster.set_link(3, false);
        };
        watch.time("node 3 is DOWN", WAIT_LIMIT, unplug, |view| is(view, 3, NodeState::Down));
        // Node 3 learns that it was declared DOWN, and its client then loses the lock manager.
        cluster.set_link(3, true);
        locking.join().unwrap()
    });
    let proposed = proposed_ms(&cluster, 1, 3, "DOWN");
    println!(
        "{} locks after the cut; the last {} ms before DOWN was proposed",
        last.1,
        proposed.saturating_sub(last.0)
    );
    assert!(last.1 > 0, "its lease held for a moment");
    assert!(last.0 < proposed, "granted {} ms after DOWN was proposed", last.0 - proposed);
}
