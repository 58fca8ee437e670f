//! A local cluster whose nodes are repeatedly failed and restarted.
//!
//! Invariant: between two runs, every node is UP in every node's membership view.

use crate::Error;
use crate::areas::cluster::cluster;
use crate::areas::cluster::ran_ns;
use admin::wire::{NodeState, View};
use rustix::process::Signal;
use ssi_tests::faults::{NetworkNamespace, signal};
use ssi_tests::views::{ViewWatcher, is};
use ssi_tests::{Cluster, run, ssi_binary, wait_until};
use std::time::{Duration, Instant};

/// The timeout of any single wait.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The settling time before each run.
const QUIET: Duration = Duration::from_millis(300);

/// The cluster, with the handles needed to restart its nodes.
pub struct SsiCluster {
    cluster: Cluster,
    nodes: u32,
    networks: Vec<NetworkNamespace>,
    probes: u32,
}

impl SsiCluster {
    pub fn start(nodes: u32) -> Result<SsiCluster, Error> {
        SsiCluster::start_with(nodes, &[])
    }

    /// Starts the cluster with additional flags for `ssi cluster up`.
    pub fn start_with(nodes: u32, flags: &[&str]) -> Result<SsiCluster, Error> {
        // `ip link` could not cut a shared-memory link.
        let cluster = cluster(nodes, &[&["--no-shm"], flags].concat())?;
        let networks = (1..=nodes).map(|k| cluster.network(k)).collect();
        Ok(SsiCluster { cluster, nodes, networks, probes: 0 })
    }

    /// Subscribes to the membership views of all nodes but `victim`, and waits until the cluster has settled.
    fn watch_others(&self, victim: u32) -> ViewWatcher {
        let nodes = self.nodes;
        let mut watch = ViewWatcher::on(&self.cluster, (1..=nodes).filter(|k| *k != victim), TIMEOUT);
        watch.wait("all nodes are UP", TIMEOUT, |view| all_up(view, nodes));
        watch.listen(QUIET);
        watch.wait("all nodes are UP", TIMEOUT, |view| all_up(view, nodes));
        watch
    }

    /// Microseconds from killing a node's `ssid` until all others report STALLED, and whether it was the master.
    pub fn daemon_killed(&mut self, victim: u32) -> (f64, bool) {
        let mut watch = self.watch_others(victim);
        let master = watch.nodes[0].last().master == victim;
        // Pause the supervisor, which would restart the daemon before the last node had reported.
        let unkept = self.cluster.unkept(victim);
        let ssid = self.cluster.process(victim, "ssid");
        let kill = || signal(&ssid, Signal::KILL);
        let took = watch.time("it is STALLED", TIMEOUT, kill, |view| is(view, victim, NodeState::Stalled));
        drop(unkept);
        self.wait_until_recovered(&mut watch);
        (micros(took), master)
    }

    /// Microseconds from killing all processes of a node until all others report DOWN.
    pub fn node_killed(&mut self, victim: u32) -> f64 {
        let mut watch = self.watch_others(victim);
        let all = self.cluster.pids(victim);
        let kill = || signal(&all, Signal::KILL);
        let took = watch.time("it is DOWN", TIMEOUT, kill, |view| is(view, victim, NodeState::Down));
        self.restart(victim);
        self.wait_until_recovered(&mut watch);
        micros(took)
    }

    /// Microseconds from cutting a node's link until all others report DOWN.
    pub fn link_cut(&mut self, victim: u32) -> f64 {
        let mut watch = self.watch_others(victim);
        let cut = || self.cluster.set_link(victim, false);
        let took = watch.time("it is DOWN", TIMEOUT, cut, |view| is(view, victim, NodeState::Down));
        self.cluster.set_link(victim, true);
        self.wait_until_recovered(&mut watch);
        micros(took)
    }

    /// Microseconds from killing all processes of the master's node until a new master has committed a change. The change is an
    /// `ssi node join` through a survivor, retried until it succeeds.
    pub fn master_killed(&mut self) -> Result<f64, Error> {
        let master = self.watch_others(0).nodes[0].last().master;
        let survivor = master % self.nodes + 1;
        self.probes += 1;
        let dir = self.cluster.dir.join(format!("probe{}", self.probes));
        let key = self.cluster.node_dir(survivor).join("key");
        let address = format!("10.77.0.{survivor}");
        let join = || {
            let mut join = self.cluster.inside(Some(&self.networks[survivor as usize - 1]));
            join.arg(ssi_binary()).arg("--dir").arg(&dir);
            join.args(["node", "join", &format!("{address}:7100"), "--cluster", "local", "--key"]).arg(&key);
            join.args(["--address", &address, "--port", "7300", "--name", "probe"]);
            run(join)
        };
        let all = self.cluster.pids(master);
        let begin = Instant::now();
        signal(&all, Signal::KILL);
        let mut joined = join();
        while joined.code != 0 && begin.elapsed() < TIMEOUT {
            joined = join();
        }
        let took = begin.elapsed();
        let _ = std::fs::remove_dir_all(&dir);
        if joined.code != 0 {
            return Err(format!("nobody took a machine in: {}{}", joined.out, joined.err).into());
        }
        self.restart(master);
        self.watch_others(0);
        Ok(micros(took))
    }

    /// The number of (node, state) pairs other than UP that any node reports within `span`.
    pub fn alarms(&mut self, span: Duration) -> usize {
        let mut watch = self.watch_others(0);
        watch.listen(span);
        let nodes = self.nodes;
        watch.troubles().into_iter().filter(|(node, _)| *node <= nodes).count()
    }

    /// The cores that one idle node uses.
    pub fn idle_cores(&self, span: Duration) -> f64 {
        self.watch_others(0);
        let pids: Vec<i32> = (1..=self.nodes).flat_map(|k| self.cluster.pids(k)).collect();
        let used = || pids.iter().map(|pid| ran_ns(*pid)).sum::<f64>();
        let before = used();
        let begin = Instant::now();
        // Loop, because parking returns early if an earlier channel operation has already unparked this thread.
        while let Some(left) = span.checked_sub(begin.elapsed()) {
            std::thread::park_timeout(left);
        }
        (used() - before) / 1e9 / begin.elapsed().as_secs_f64() / f64::from(self.nodes)
    }

    /// Resident KiB of one node. Shared pages count in full: on a real machine no other node shares them.
    pub fn memory_kib(&self) -> f64 {
        let pids = (1..=self.nodes).flat_map(|k| self.cluster.pids(k));
        pids.map(resident_kib).sum::<f64>() / f64::from(self.nodes)
    }

    fn restart(&self, victim: u32) {
        wait_until("all of it has ended", TIMEOUT, || self.cluster.pids(victim).is_empty());
        self.cluster.start_node(&self.networks[victim as usize - 1]);
    }

    /// Waits until every node is UP everywhere, and checks that all nodes reported the same table for each epoch.
    fn wait_until_recovered(&self, watch: &mut ViewWatcher) {
        let nodes = self.nodes;
        watch.wait("all nodes are UP again", TIMEOUT, |view| all_up(view, nodes));
        watch.check_agreement();
    }
}

/// Checks only the original nodes: one that joined and was never started stays DOWN.
fn all_up(view: &View, nodes: u32) -> bool {
    (1..=nodes).all(|k| is(view, k, NodeState::Up))
}

fn micros(took: Duration) -> f64 {
    took.as_secs_f64() * 1e6
}

fn resident_kib(pid: i32) -> f64 {
    let rollup = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap_or_default();
    let line = rollup.lines().find_map(|line| line.strip_prefix("Rss:"));
    line.and_then(|line| line.trim().trim_end_matches("kB").trim().parse().ok()).unwrap_or(0.0)
}
