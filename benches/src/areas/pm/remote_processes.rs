//! How soon parents learn that their children's node has died, and the daemon's memory for each remote process.

use crate::Error;
use crate::areas::cluster::cluster;
use crate::areas::print_alone;
use admin::wire::NodeState;
use ssi_benches::{PerformanceGoal, Unit};
use ssi_tests::Cluster;
use ssi_tests::views::{ViewStream, is};
use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::{Duration, Instant};

const BLOCKS: usize = 3;
const PROCESSES: usize = 1_000;
const TIMEOUT: Duration = Duration::from_secs(60);
/// After this long, nothing that a reader of /proc caused to be cached remains. An unresponsive node's last state is shown for 10
/// s.
const CACHE_EXPIRY: Duration = Duration::from_secs(21);

/// Measures and prints the results whose names contain `part`.
pub fn run(part: &str) -> Result<(), Error> {
    let target = PerformanceGoal::Limit(100_000.0);
    figure(part, "pm.death.told1000", notification_delay, Unit::Micros, target)?;
    figure(part, "pm.memory.foreign", memory_per_process, Unit::Kib, PerformanceGoal::Limit(0.5))
}

fn figure(
    part: &str,
    name: &str,
    measure: fn() -> Result<f64, Error>,
    unit: Unit,
    target: PerformanceGoal,
) -> Result<(), Error> {
    if name.contains(part) {
        let values: Result<Vec<f64>, Error> = (0..BLOCKS).map(|_| measure()).collect();
        print_alone(name, &values?, unit, target);
    }
    Ok(())
}

fn sleeping(cluster: &Cluster, k: u32) {
    let count = || cluster.sh(k, "grep -sxc sleep /run/ssi/localproc/[0-9]*/comm | grep -c :1").out;
    let all = || count().trim().parse::<usize>().is_ok_and(|count| count >= PROCESSES);
    ssi_tests::wait_until("all processes run", TIMEOUT, all);
}

/// Microseconds from the membership view that marks a node DOWN until a shell has reaped all its children there.
fn notification_delay() -> Result<f64, Error> {
    let cluster = cluster(3, &[])?;
    let start = "onnode 3 sleep 1000 < /dev/null > /dev/null 2>&1 &";
    let script = format!("for i in $(seq {PROCESSES}); do {start} done; wait; echo told");
    let mut shell = cluster.command(1, &["bash", "-c", &script]).stdout(Stdio::piped()).spawn()?;
    let mut output = BufReader::new(shell.stdout.take().ok_or("no output")?);
    sleeping(&cluster, 3);
    let silent = |why| format!("node 1 tells no view: {why:?}");
    let mut views =
        ViewStream::of(1, &cluster.node_dir(1).join("run/admin.sock"), TIMEOUT).map_err(silent)?;
    let notified = std::thread::spawn(move || output.read_line(&mut String::new()).map(|_| Instant::now()));
    cluster.kill_node(3);
    let down = views.until(Instant::now() + TIMEOUT, &|view| is(view, 3, NodeState::Down)).map_err(silent)?;
    let notified = notified.join().map_err(|_| "the reader has failed")??;
    shell.wait()?;
    Ok(notified.saturating_duration_since(down).as_secs_f64() * 1e6)
}

/// The growth of `ssid` in KiB for each remote process that ps(1) has listed, after the /proc caches have expired.
fn memory_per_process() -> Result<f64, Error> {
    let cluster = cluster(2, &[])?;
    let shown = || {
        (0..5).for_each(|_| drop(cluster.ok(1, "ps -e")));
        std::thread::park_timeout(CACHE_EXPIRY);
    };
    shown();
    let before = memory_of_daemon(&cluster)?;
    let script = format!("for i in $(seq {PROCESSES}); do sleep 1000 & done; wait");
    let mut shell = cluster.command(2, &["bash", "-c", &script]).stdout(Stdio::null()).spawn()?;
    sleeping(&cluster, 2);
    shown();
    let after = memory_of_daemon(&cluster)?;
    shell.kill()?;
    shell.wait()?;
    Ok((after - before) / PROCESSES as f64)
}

fn memory_of_daemon(cluster: &Cluster) -> Result<f64, Error> {
    let daemon = cluster.process(1, "ssid").first().copied().ok_or("no ssid")?;
    let status = std::fs::read_to_string(format!("/proc/{daemon}/status"))?;
    let anonymous = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
    let kib = anonymous.and_then(|text| text.split_ascii_whitespace().next()).ok_or("no RssAnon")?;
    Ok(kib.parse()?)
}
