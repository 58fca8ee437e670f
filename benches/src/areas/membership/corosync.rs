//! A corosync cluster whose nodes are network namespaces on a bridge, like those of our local cluster.
//!
//! Invariant: the host's own corosync is untouched, since each node has a private /run, /dev/shm and state. Every process dies
//! with the benchmark, and the network disappears with the last one.

use crate::Error;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStderr, Command, Stdio};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

/// How long the nodes may take to form a membership.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The corosync program, looked up in `PATH`.
const DAEMON: &str = "corosync";

/// A node's log line for a new membership: `[QUORUM] Members[2]: 1 2`.
struct MembershipEvent {
    node: usize,
    at: Instant,
    members: Vec<usize>,
}

/// The running nodes, killed on drop.
pub struct CorosyncCluster {
    hub: Child,
    nodes: Vec<Option<Child>>,
    last: Vec<Vec<usize>>,
    formed: Receiver<MembershipEvent>,
    sender: Sender<MembershipEvent>,
    dir: tempfile::TempDir,
}

impl CorosyncCluster {
    /// Starts the nodes, and waits until they have formed one membership.
    pub fn start(nodes: usize) -> Result<CorosyncCluster, Error> {
        if !rustix::process::geteuid().is_root() {
            return Err("corosync runs as root only: measure as root".into());
        }
        if Command::new(DAEMON).arg("-v").output().is_err() {
            return Err("corosync is not in PATH: `cargo xtask bench membership` provides it".into());
        }
        let bridge = "ip link set lo up && ip link add br0 type bridge && ip link set br0 up && echo up && exec sleep infinity";
        let mut hub = namespaces(&["-n"], bridge).stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
        let mut line = String::new();
        BufReader::new(hub.stdout.take().ok_or("no output")?).read_line(&mut line)?;
        let (sender, formed) = channel();
        let dir = tempfile::tempdir()?;
        let none = || (0..nodes).map(|_| None).collect();
        let mut cluster =
            CorosyncCluster { hub, nodes: none(), last: vec![Vec::new(); nodes], formed, sender, dir };
        if line != "up\n" {
            return Err("no bridge could be made for corosync".into());
        }
        std::fs::write(cluster.dir.path().join("corosync.conf"), cluster.config())?;
        for k in 1..=nodes {
            cluster.start_node(k)?;
        }
        cluster.wait(&all(nodes), &all(nodes))?;
        Ok(cluster)
    }

    /// Debian's default configuration, plus the nodes, a private state directory, and logging to standard error.
    pub fn config(&self) -> String {
        let node = |k: usize| {
            format!("  node {{\n    name: node{k}\n    nodeid: {k}\n    ring0_addr: 10.78.0.{k}\n  }}\n")
        };
        let nodes: String = (1..=self.nodes.len()).map(node).collect();
        format!(
            "totem {{\n  version: 2\n  cluster_name: debian\n  crypto_cipher: none\n  crypto_hash: none\n}}\nlogging {{\n  to_stderr: yes\n  \
             to_logfile: no\n  to_syslog: no\n}}\nquorum {{\n  provider: corosync_votequorum\n}}\n\
             system {{\n  state_dir: /run/corosync\n}}\nnodelist {{\n{nodes}}}\n"
        )
    }

    /// A node's command line, for printing.
    pub fn shown(&self) -> String {
        format!("{DAEMON} -f -c corosync.conf")
    }

    /// Microseconds from SIGKILL of one node's daemon until all others have formed a membership without it.
    pub fn node_killed(&mut self, victim: usize) -> Result<f64, Error> {
        let begin = Instant::now();
        if let Some(mut child) = self.nodes[victim - 1].take() {
            child.kill()?;
            child.wait()?;
        }
        let took = self.lost(victim, begin)?;
        self.start_node(victim)?;
        self.wait(&all(self.nodes.len()), &all(self.nodes.len()))?;
        Ok(took)
    }

    /// Microseconds from the cut of one node's link until all others have formed a membership without it.
    pub fn link_cut(&mut self, victim: usize) -> Result<f64, Error> {
        let begin = Instant::now();
        self.on_bridge(&format!("ip link set v{victim} down"))?;
        let took = self.lost(victim, begin)?;
        self.on_bridge(&format!("ip link set v{victim} up"))?;
        self.wait(&all(self.nodes.len()), &all(self.nodes.len()))?;
        Ok(took)
    }

    fn lost(&mut self, victim: usize, begin: Instant) -> Result<f64, Error> {
        let others: Vec<usize> = all(self.nodes.len()).into_iter().filter(|k| *k != victim).collect();
        Ok((self.wait(&others, &others)? - begin).as_secs_f64() * 1e6)
    }

    /// Waits until all of `nodes` have formed the membership `members`, and returns when the last of them logged it.
    fn wait(&mut self, nodes: &[usize], members: &[usize]) -> Result<Instant, Error> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let formed = self.formed.recv_timeout(left);
            let formed = formed.map_err(|_| format!("corosync did not form {members:?}: {:?}", self.last))?;
            self.last[formed.node - 1] = formed.members;
            if nodes.iter().all(|k| self.last[*k - 1] == members) {
                return Ok(formed.at);
            }
        }
    }

    fn start_node(&mut self, k: usize) -> Result<(), Error> {
        let config = self.dir.path().join("corosync.conf").display().to_string();
        let private = "for d in /run /dev/shm /var/log; do mount -t tmpfs node $d || exit 1; done && mkdir /run/corosync";
        let network =
            format!("ip link set lo up && ip addr add 10.78.0.{k}/24 dev eth0 && ip link set eth0 up");
        let script =
            format!("echo ready >&2; read go && {private} && {network} && exec {DAEMON} -f -c {config}");
        let mut command = namespaces(&["-n", "-m", "-i", "-u"], &script);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
        let mut log = BufReader::new(child.stderr.take().ok_or("no log")?);
        let mut go = child.stdin.take().ok_or("no input")?;
        let pid = child.id();
        self.last[k - 1].clear();
        self.nodes[k - 1] = Some(child);
        // The child's first log line shows that it has entered its namespaces.
        let mut line = String::new();
        log.read_line(&mut line)?;
        let plug = format!(
            "ip link del v{k} 2>/dev/null; ip link add v{k} type veth peer name eth0 netns {pid} && ip link set v{k} master br0 up"
        );
        self.on_bridge(&plug)?;
        writeln!(go, "go")?;
        let sender = self.sender.clone();
        std::thread::spawn(move || listen(k, log, &sender));
        Ok(())
    }

    fn on_bridge(&self, script: &str) -> Result<(), Error> {
        let hub = self.hub.id().to_string();
        let status = Command::new("nsenter").args(["-t", &hub, "-n", "--", "sh", "-c", script]).status()?;
        if status.success() { Ok(()) } else { Err(format!("{script}: {status}").into()) }
    }
}

impl Drop for CorosyncCluster {
    fn drop(&mut self) {
        for child in self.nodes.iter_mut().flatten().chain([&mut self.hub]) {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn all(nodes: usize) -> Vec<usize> {
    (1..=nodes).collect()
}

/// A shell script in new namespaces, killed if the benchmark dies.
fn namespaces(kinds: &[&str], script: &str) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "unshare"]).args(kinds).args(["--", "sh", "-c", script]);
    command
}

/// Reads a node's log until it closes, and sends an event for every membership.
fn listen(node: usize, log: BufReader<ChildStderr>, sender: &Sender<MembershipEvent>) {
    for line in log.lines().map_while(Result::ok) {
        if let Some(members) = members(&line) {
            // The receiver may have been dropped.
            let _ = sender.send(MembershipEvent { node, at: Instant::now(), members });
        }
    }
}

/// The members in a log line, if it announces a new membership.
fn members(line: &str) -> Option<Vec<usize>> {
    let (_, list) = line.split_once("[QUORUM] Members[")?.1.split_once("]: ")?;
    list.split_whitespace().map(|word| word.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::members;

    #[test]
    fn members_are_read_from_the_log() {
        let line = "Nov 29 09:27:14 notice  [QUORUM] Members[2]: 1 2";
        assert_eq!(members(line), Some(vec![1, 2]));
        assert_eq!(
            members("Nov 29 09:27:14 notice  [TOTEM ] A new membership (1.11) was formed. Members left: 3"),
            None
        );
        assert_eq!(members("notice  [QUORUM] Members[1]: x"), None);
    }
}
