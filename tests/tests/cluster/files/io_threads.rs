//! Nodes with several I/O threads, as on a large machine.

use super::stores::reboot;
use super::{is_root, restart_daemon};
use serde_json::Value;
use ssi_tests::{Cluster, cluster};

/// An I/O thread starts with its first link.
fn io_threads(cluster: &Cluster, node: u32, daemon: &str) -> usize {
    let tasks = std::fs::read_dir(format!("/proc/{}/task", cluster.process(node, daemon)[0])).unwrap();
    let names = tasks.filter_map(|task| std::fs::read_to_string(task.ok()?.path().join("comm")).ok());
    names.filter(|name| name.starts_with("ssi-io-")).count()
}

#[test]
fn bulk_data_between_two_nodes_uses_several_threads() {
    let cluster = cluster!(3, "--no-shm");
    reboot(&cluster, &[2], "sed -i '1i io_threads = 8' node2/node.toml");
    reboot(&cluster, &[3], "sed -i '1i io_threads = 4' node3/node.toml");
    let write =
        "cd /ssi; ssi fs setstripe -c 1 -i 3 .; head -c 48M /dev/urandom > f; dd if=f of=g bs=1M conv=fsync";
    cluster.ok(2, &format!("set -e; ssi fs status --wait; {write}"));
    assert!(io_threads(&cluster, 2, "ssid-data") > 1 && io_threads(&cluster, 3, "ssid-data") > 1);
    let sum = cluster.ok(1, "cksum < /ssi/f");
    restart_daemon(&cluster, 3, "ssid-data");
    assert_eq!(cluster.ok(2, "dd if=/ssi/g bs=1M iflag=direct | cksum"), sum);

    let json = |command| serde_json::from_str::<Value>(&cluster.ok(2, command)).unwrap();
    let tested = json("ssi fabric test node2 node3 --duration 100ms --json");
    assert!((2..=4).contains(&tested["paths"][0]["threads"].as_u64().unwrap()), "{tested}");
    let stats = json("ssi fs stats --interval 1 --json");
    let has_threads =
        stats["utilisation"].as_array().unwrap().iter().any(|one| one["resource"] == "processor");
    assert_eq!(has_threads, std::path::Path::new("/proc/self/schedstat").exists(), "{stats}");

    if !is_root() {
        return println!("skipped exports and moves: they need root");
    }
    cluster.ok(3, "mkdir /dev/shm/own && ssi export add node3:/dev/shm/own /exported");
    cluster.ok(2, "dd if=/ssi/f of=/exported/f bs=1M oflag=append conv=notrunc");
    assert!(io_threads(&cluster, 2, "ssi-forward") > 0);
    assert_eq!(cluster.ok(2, "dd if=/exported/f bs=1M iflag=direct | cksum"), sum);
    let mover = "import os, socket, time, zlib
data = os.urandom(48 << 20); before = zlib.crc32(data)
with open('/proc/%d/goto' % os.getpid(), 'w') as goto: goto.write('3')
while socket.gethostname() != 'node3': time.sleep(0.01)
print(zlib.crc32(data) == before)";
    if crate::migration::can_move() {
        assert_eq!(cluster.ok(2, &format!("/usr/bin/python3 -c \"{mover}\"")), "True");
        assert!(io_threads(&cluster, 2, "ssid") > 1);
    }
}

#[test]
fn pipes_and_fifos_keep_their_order_on_several_threads() {
    let cluster = cluster!(3, "--no-shm");
    reboot(&cluster, &[2], "sed -i '1i io_threads = 8' node2/node.toml");
    reboot(&cluster, &[3], "sed -i '1i io_threads = 4' node3/node.toml");
    let sum = cluster.ok(2, "ssi fs status --wait > /dev/null; seq 4000000 | tee /dev/shm/f | cksum");
    assert_eq!(cluster.ok(2, "onnode 3 cat < /dev/shm/f | cksum"), sum);
    assert!(io_threads(&cluster, 2, "ssid") > 1 && io_threads(&cluster, 3, "ssid") > 1);
    // Node 3 opens the FIFO first, and so becomes its host.
    let through_fifo = "cd /ssi; mkfifo p; bytes=$(wc -c < /dev/shm/f)
        onnode 3 sh -c \"exec <> p; echo; head -c $bytes | cksum\" | { read _; dd if=/dev/shm/f of=p bs=1M; cat; }";
    assert_eq!(cluster.ok(2, through_fifo), sum);
    assert!(io_threads(&cluster, 2, "ssi-forward") > 0);
}
