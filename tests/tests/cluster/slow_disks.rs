//! A cluster whose state directories are slow to sync.

use crate::injection::Injection;
use ssi_tests::{Cluster, cluster, run, wait_until};
use std::time::Duration;

const WAIT_LIMIT: Duration = Duration::from_secs(30);

/// Delays some system calls of a node's `ssid`.
fn delay(cluster: &Cluster, node: u32, calls: &str, length: &str) -> Injection {
    Injection::start(cluster.process(node, "ssid")[0], calls, &format!("delay_enter={length}"), None)
}

#[test]
fn a_node_serves_while_it_stores_a_new_key() {
    let cluster = cluster!(2, "--lease", "3s", "--failure-timeout", "15s");
    let rekey = || {
        let mut ssi = cluster.ssi_on(2);
        ssi.args(["cluster", "rekey"]);
        run(ssi)
    };
    let (daemon, draft) = (cluster.process(1, "ssid"), cluster.node_dir(1).join("key.new"));
    std::thread::scope(|scope| {
        let _delay = delay(&cluster, 1, "fsync", "1000s");
        let first = scope.spawn(rekey);
        wait_until("the key is being stored", WAIT_LIMIT, || draft.exists());
        assert_eq!(cluster.ok(2, "onnode 1 hostname"), "node1");
        assert!(draft.exists() && cluster.process(1, "ssid") == daemon);
        assert_eq!(first.join().unwrap().code, 1);
    });
    let second = rekey();
    assert_eq!(second.code, 0, "{}", second.err);
    let [one, two] = [1, 2].map(|node| std::fs::read_to_string(cluster.node_dir(node).join("key")).unwrap());
    assert!(one == two && one.lines().count() == 1);
}

#[test]
fn changes_from_another_node_are_answered_although_each_sync_takes_seconds() {
    let cluster = cluster!(2, "--lease", "3s", "--failure-timeout", "15s");
    cluster.ok(2, "cd /ssi; ssi job submit -h -- true");
    let _delay = delay(&cluster, 1, "fdatasync", "3100ms");
    assert!(cluster.ok(2, "cd /ssi; ssi job submit -h -- true").starts_with('2'));
    cluster.ok(2, "ssi node drain 2");
}
