//! What partial failures cost: a disk or a data daemon that hangs, and a copy that has missed a few writes.

use super::client::{ClientMount, run_workers};
use super::copies::replicated;
use crate::Error;
use rustix::process::Signal;
use ssi_benches::{BenchmarkResult, BlockMeasurements, PerformanceGoal, Unit};
use ssi_tests::{Cluster, sleep_for, wait_until};
use std::time::Duration;

const STALL_MAX: Duration = Duration::from_secs(30);
const START_TIMEOUT: Duration = Duration::from_secs(60);
const FILE_BYTES: u64 = 1 << 30;

/// Measures the longest stall of writers on nodes 1 and 2 while node 3's data daemon or disk hangs.
pub fn hangs() -> Result<(), Error> {
    let cluster = replicated(&["--failure-timeout", "15s"])?;
    stall(&cluster, "fs.hang.daemon.stall", || {
        ssi_tests::faults::signal(&cluster.process(3, "ssid-data"), Signal::STOP)
    })?;
    drop(cluster);
    if !rustix::process::geteuid().is_root() {
        println!("# fs.hang.disk.stall needs root, for a loop device");
        return Ok(());
    }
    let cluster = replicated(&["--failure-timeout", "15s"])?;
    let on_host =
        |script: &str| cluster.inside_sh(None, &format!("cd {} && {script}", cluster.dir.display()));
    restart(&cluster, 3, || {
        on_host(
            "truncate -s 1G disk; mkfs.ext4 -q disk; mkdir m; mount -o loop disk m; mv node3/ost m; ln -s ../m/ost node3/ost",
        );
    });
    let stalled = stall(&cluster, "fs.hang.disk.stall", || drop(on_host("mountpoint m && fsfreeze -f m")));
    on_host("mountpoint m && fsfreeze -u m");
    stalled
}

fn stall(cluster: &Cluster, name: &str, hang: impl FnOnce()) -> Result<(), Error> {
    let stalls = std::thread::scope(|scope| {
        let workers = scope.spawn(|| {
            let [one, two] = [1, 2].map(|node| ClientMount::in_view(cluster.node_dir(node)));
            run_workers(&[(&one, "stall . 1 40".into()), (&two, "stall . 2 40".into())])
                .map_err(|error| error.to_string())
        });
        sleep_for(Duration::from_secs(3));
        hang();
        workers.join().map_err(|_| "a worker panicked".to_owned())?
    })?;
    let longest =
        BenchmarkResult::alone(name, &[stalls.concat().into_iter().fold(0.0, f64::max) * 1e6], Unit::Micros)
            .ok_or("no result")?;
    println!("{}", longest.with_target(PerformanceGoal::Limit(STALL_MAX.as_micros() as f64)));
    Ok(())
}

/// Kills a node, and starts it again after `meanwhile`. Returns when every file has all its copies again.
pub fn restart(cluster: &Cluster, node: u32, meanwhile: impl FnOnce()) {
    let network = cluster.network(node);
    cluster.kill_node(node);
    wait_until("the node has ended", START_TIMEOUT, || cluster.pids(node).is_empty());
    meanwhile();
    cluster.start_node(&network);
    wait_until("the node is back", START_TIMEOUT, || cluster.sh(node, "ssi fs status --wait").code == 0);
}

/// Measures a restarted node's network traffic until its copy of a large file is current again.
pub fn repair() -> Result<(), Error> {
    let cluster = replicated(&["--failure-timeout", "3s"])?;
    cluster.ok(
        1,
        &format!("cd /ssi; ssi fs setstripe -c 1 -i 2 f; head -c {FILE_BYTES} /dev/urandom > f; sync f"),
    );
    let copies = cluster.ok(1, "ssi fs getstripe /ssi/f | awk '/^copies of/ { print $NF }'");
    let second: u32 = copies.parse()?;
    let (network, mut before) = (cluster.network(second), 0.0);
    let carried = || {
        let bytes =
            cluster.inside_ok(Some(&network), "awk '$1 == \"eth0:\" { print $2 + $10 }' /proc/net/dev");
        bytes.trim().parse::<f64>().unwrap_or(f64::NAN)
    };
    restart(&cluster, second, || {
        // 256 blocks, each in another MiB.
        cluster.ok(2, "cd /ssi; for i in $(seq 0 255); do dd if=/dev/urandom of=f bs=4K seek=$((i * 1024)) count=1 conv=notrunc status=none; done; sync f");
        before = carried();
    });
    let kib = BlockMeasurements {
        ours: vec![(carried() - before) / 1024.0],
        peer: vec![FILE_BYTES as f64 / 1024.0],
    };
    crate::areas::print("fs.repair.bytes", &kib, "file", Unit::Kib, PerformanceGoal::AtMost(0.05));
    Ok(())
}
