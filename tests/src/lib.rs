//! A real local cluster for tests, with real daemons, namespaces and mounts. Nothing of it outlives the test.
//!
//! The cluster runs in the foreground, tied to a pipe. When the test passes, panics or is killed, the pipe closes and ssi-local
//! removes everything.

mod compat;
pub mod faults;
pub mod lock_client;
#[doc(hidden)]
pub mod nfs;
mod paths;
pub mod running;
pub mod slurm;
pub mod terminal;
mod timing;
pub mod views;
pub mod wiki;
mod xfs;

#[doc(hidden)]
pub use paths::{quoted, unpacked};
pub use timing::{QUICK_DETECTION, is_long, lease, scaled, sleep_for, time_limit, wait_until};

#[doc(hidden)]
pub use crate::compat::root::*;

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Output, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The processes that make up a node.
const DAEMONS: [&str; 4] = ["ssi-keeper", "ssi-init", "ssid", "ssid-data"];

/// A local cluster that lives as long as this value.
pub struct Cluster {
    /// Its state directory.
    pub dir: PathBuf,
    foreground: Child,
    guard_pipe: Option<ChildStdin>,
    /// The nsenter processes of restarted nodes.
    restarted: Mutex<Vec<Child>>,
    /// The filesystem of the state directory, if it has one of its own.
    _disk: Option<xfs::XfsDisk>,
}

/// A command's output and exit code.
#[derive(Debug)]
pub struct CommandOutput {
    /// Exit code as a shell gives it: 128 + n for death by signal n.
    pub code: i32,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

/// The `ssi` binary under test: built beside the test binaries.
pub fn ssi_binary() -> PathBuf {
    // We are in target/PROFILE, or somewhere below it.
    let own = std::env::current_exe().expect("a test has a path");
    let mut beside = own.ancestors().skip(1).map(|dir| dir.join("ssi"));
    beside.find(|path| path.is_file()).expect("`ssi` is built first: cargo build -p node")
}

/// The `libssi.so` under test, which lies beside `ssi`.
pub fn libssi() -> PathBuf {
    let library = ssi_binary().with_file_name("libssi.so");
    assert!(library.exists(), "{} is built first: cargo build -p libssi", library.display());
    library
}

/// The reason why this machine cannot run a local cluster, if any. The test then prints it and is skipped.
pub fn cannot_run() -> Option<String> {
    let fuse = std::fs::OpenOptions::new().read(true).write(true).open("/dev/fuse");
    if let Err(error) = fuse {
        return Some(format!("skipped: /dev/fuse: {error}"));
    }
    if rustix::process::geteuid().is_root() {
        return None;
    }
    let spaces = Command::new("unshare").args(["-Urnmpf", "true"]).output();
    match spaces {
        Ok(output) if output.status.success() => None,
        _ => Some("skipped: this user may not make user namespaces".into()),
    }
}

/// True if the tests run under `nice`, where one that expects certain nice values cannot. It then reports the skip.
#[doc(hidden)]
pub fn skips_under_nice() -> bool {
    let is_niced = rustix::process::getpriority_process(None) != Ok(0);
    if is_niced {
        println!("skipped: needs the nice value 0");
    }
    is_niced
}

/// True if this user can create cgroups with these controllers, in version 1 or 2.
pub fn has_cgroups(controllers: &[&str]) -> bool {
    let root = Path::new("/sys/fs/cgroup");
    let writable = |path: &Path| rustix::fs::access(path, rustix::fs::Access::WRITE_OK).is_ok();
    let enabled = std::fs::read_to_string(root.join("cgroup.subtree_control")).unwrap_or_default();
    let in_v2 = |name: &str| writable(root) && enabled.split_whitespace().any(|other| other == name);
    controllers.iter().all(|name| in_v2(name) || writable(&root.join(name).join("tasks")))
}

/// Starts a cluster of `$n` nodes, or returns from the test (saying why) where none can run.
#[macro_export]
macro_rules! cluster {
    ($nodes:expr $(, $flag:expr)*) => {
        match $crate::cannot_run() {
            Some(why) => {
                println!("{why}");
                return;
            }
            None => $crate::Cluster::start($nodes, &[$($flag),*]),
        }
    };
}

impl Cluster {
    /// Starts `nodes` nodes with further flags of `ssi cluster up`; returns when all are UP.
    /// Unless the flags set a timeout, the default run gives it a lease and a failure timeout that a busy machine can keep.
    pub fn start(nodes: u32, flags: &[&str]) -> Cluster {
        Cluster::start_of(&ssi_binary(), nodes, flags)
    }

    /// As [`Cluster::start`], with all windows and bounds of the daemons at their minimum.
    pub fn with_minimum_bounds(nodes: u32) -> Cluster {
        Cluster::with_variable(nodes, base::limits::MINIMUM_BOUNDS_VARIABLE, 1)
    }

    /// As [`Cluster::start`], with a variable in the daemons' environment.
    pub fn with_variable(nodes: u32, variable: &str, value: u64) -> Cluster {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let wrapper = dir.path().join("ssi");
        let script = format!("#!/bin/sh\n{variable}={value} exec {} \"$@\"\n", quoted(ssi_binary()));
        std::fs::write(&wrapper, script).expect("the wrapper is written");
        std::fs::set_permissions(&wrapper, std::fs::Permissions::from_mode(0o755))
            .expect("it can be executed");
        let cluster = Cluster::start_of(&wrapper, nodes, &[]);
        let environment = std::fs::read(format!("/proc/{}/environ", cluster.process(1, "ssid-data")[0]));
        assert!(String::from_utf8_lossy(&environment.expect("the daemon runs")).contains(variable));
        cluster
    }

    /// As [`Cluster::start`], from a copy of the binary.
    pub fn start_of(binary: &Path, nodes: u32, flags: &[&str]) -> Cluster {
        Cluster::start_exactly(binary, nodes, &[flags, timing::timeout_flags(flags)].concat())
    }

    /// As [`Cluster::start_of`], with the product's default timeouts.
    pub fn start_exactly(binary: &Path, nodes: u32, flags: &[&str]) -> Cluster {
        let disk = xfs::XfsDisk::if_wanted();
        let parent = disk.as_ref().map_or_else(std::env::temp_dir, |disk| disk.path().to_owned());
        let dir = tempfile::Builder::new().prefix("ssi-t").tempdir_in(parent);
        let dir = dir.expect("a temporary directory").keep();
        let mut command = Command::new(binary);
        command.args(["cluster", "up", "--foreground", "--nodes", &nodes.to_string()]).args(flags);
        // SSI_TEST_SHM=off runs the same tests without shared memory between the nodes.
        let off = std::env::var_os("SSI_TEST_SHM").is_some_and(|choice| choice == "off");
        if off && !flags.contains(&"--no-shm") {
            command.arg("--no-shm");
        }
        command.arg("--dir").arg(&dir).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut foreground = command.spawn().expect("ssi starts");
        let guard_pipe = foreground.stdin.take();
        let mut line = String::new();
        let mut out = BufReader::new(foreground.stdout.take().expect("piped"));
        out.read_line(&mut line).expect("ssi says something");
        let mut cluster = Cluster { dir, foreground, guard_pipe, restarted: Mutex::default(), _disk: disk };
        if !line.contains("UP") {
            let mut why = String::new();
            let _ = cluster.foreground.stderr.take().expect("piped").read_to_string(&mut why);
            panic!("the cluster did not start: {line}{why}");
        }
        cluster
    }

    /// Runs a command in the view of node `k`.
    pub fn on<S: AsRef<OsStr>>(&self, k: u32, command: &[S]) -> CommandOutput {
        run(self.command(k, command))
    }

    /// Runs a shell script in the view of node `k`.
    pub fn sh(&self, k: u32, script: &str) -> CommandOutput {
        self.on(k, &["bash", "-c", script])
    }

    /// As [`Cluster::sh`]; the script must exit 0. Returns its output without trailing newlines.
    pub fn ok(&self, k: u32, script: &str) -> String {
        let ran = self.sh(k, script);
        assert_eq!(ran.code, 0, "on node {k}: {script}\n{}{}", ran.out, ran.err);
        ran.out.trim_end_matches('\n').to_owned()
    }

    /// Builds the command that runs `command` in node `k`'s node view, for a test that spawns it itself.
    pub fn command<S: AsRef<OsStr>>(&self, k: u32, command: &[S]) -> Command {
        let mut ssi = self.ssi();
        ssi.args(["shell", "--node", &k.to_string(), "--"]).args(command).stdin(Stdio::null());
        ssi
    }

    /// `ssi`, pointed at this cluster.
    pub fn ssi(&self) -> Command {
        let mut ssi = Command::new(ssi_binary());
        ssi.env("SSI_DIR", &self.dir);
        ssi
    }

    /// `ssi`, pointed at node `k`.
    pub fn ssi_on(&self, k: u32) -> Command {
        let mut ssi = Command::new(ssi_binary());
        ssi.env("SSI_DIR", self.node_dir(k));
        ssi
    }

    /// State directory of node `k`.
    pub fn node_dir(&self, k: u32) -> PathBuf {
        self.dir.join(format!("node{k}"))
    }

    /// The state of node `k` as node `asked` sees it.
    pub fn state(&self, asked: u32, k: u32) -> String {
        self.row(asked, k)["state"].as_str().unwrap_or("unknown").to_owned()
    }

    /// The incarnation of node `k` as node `asked` sees it; 0 if unknown.
    pub fn life(&self, asked: u32, k: u32) -> u64 {
        self.row(asked, k)["incarnation"].as_u64().unwrap_or(0)
    }

    /// The row of node `k` in the table of node `asked`.
    fn row(&self, asked: u32, k: u32) -> serde_json::Value {
        let mut ssi = self.ssi_on(asked);
        ssi.args(["nodes", "--json"]);
        let table: serde_json::Value = serde_json::from_str(&run(ssi).out).unwrap_or_default();
        let nodes = table["nodes"].as_array().cloned().unwrap_or_default();
        nodes.into_iter().find(|row| row["id"] == k).unwrap_or_default()
    }

    /// Waits until node `asked` sees node `k` in `state`, and returns how long that took.
    pub fn wait_state(&self, asked: u32, k: u32, state: &str, limit: Duration) -> Duration {
        let start = Instant::now();
        wait_until(&format!("node {asked} sees node {k} {state}"), limit, || self.state(asked, k) == state);
        start.elapsed()
    }

    /// Host pid of ssi-local.
    pub fn local_pid(&self) -> u32 {
        let text = std::fs::read_to_string(self.dir.join("cluster.json")).expect("cluster.json");
        let json: serde_json::Value = serde_json::from_str(&text).expect("JSON");
        json["pid"].as_u64().expect("a pid") as u32
    }

    /// Host pids of every process of node `k`: supervisor, daemons and node view. They share its network namespace.
    pub fn processes(&self, k: u32) -> Vec<(i32, String)> {
        let keeper = all_processes().into_iter().find(|(pid, name)| {
            if name != "ssi-keeper" {
                return false;
            }
            let line = command_line(*pid);
            let of_this =
                line.contains(&self.dir.display().to_string()) && line.contains(&format!("--index {k} "));
            // A restarted supervisor has its own state directory on its command line.
            let again = line.trim_end().ends_with(&self.node_dir(k).display().to_string());
            of_this || again
        });
        let Some((keeper, _)) = keeper else { return Vec::new() };
        let Some(network) = network_of(keeper) else { return Vec::new() };
        let mut found = all_processes();
        found.retain(|(pid, _)| network_of(*pid).as_ref() == Some(&network));
        // List the daemons first, so that signalling in this order looks like a failure of the whole node. In pid order, which wraps,
        // the local stand-in of a remote task may die first, and its node would still forward that SIGKILL to the task.
        found
            .sort_by_key(|(_, name)| DAEMONS.iter().position(|first| first == name).unwrap_or(DAEMONS.len()));
        found
    }

    /// Host pids of node `k`'s processes called `name` (`ssid`, `ssid-data`, `ssi-init`).
    pub fn process(&self, k: u32, name: &str) -> Vec<i32> {
        self.processes(k).into_iter().filter(|(_, n)| n == name).map(|(pid, _)| pid).collect()
    }

    /// SIGKILL for every process of node `k` at once.
    pub fn kill_node(&self, k: u32) {
        for (pid, _) in self.processes(k) {
            kill(pid);
        }
    }

    /// Takes node `k`'s link down or up. The kernel rate-limits link changes, so a second cut within a second may last a full
    /// second.
    pub fn set_link(&self, k: u32, up: bool) {
        self.set_port(k, &[if up { "up" } else { "down" }]);
    }

    /// Drops all packets to and from node `k` at the bridge, for `length`.
    pub fn lose_packets(&self, k: u32, length: Duration) {
        self.lose_packets_while(k, || sleep_for(length));
    }

    /// Drops all packets to and from node `k` until `work` returns.
    pub fn lose_packets_while(&self, k: u32, work: impl FnOnce()) {
        // Detach the node's port from the bridge, so that its link stays up. A bridge port that is merely set to "disabled" does not stay so.
        self.set_port(k, &["nomaster"]);
        work();
        self.set_port(k, &["master", "br0"]);
    }

    fn set_port(&self, k: u32, words: &[&str]) {
        let ran = run({
            let mut enter = Command::new("nsenter");
            enter.args(["-t", &self.local_pid().to_string(), "-n"]);
            if !rustix::process::geteuid().is_root() {
                // We are already root in that user namespace, and setgroups(2) is denied there.
                enter.args(["-U", "--preserve-credentials"]);
            }
            enter.args(["ip", "link", "set", &format!("v{k}")]).args(words);
            enter
        });
        assert_eq!(ran.code, 0, "{}", ran.err);
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.print_logs();
        }
        drop(self.guard_pipe.take());
        let restarted = self.restarted.get_mut();
        let holders: Vec<i32> =
            restarted.iter().flat_map(|all| all.iter()).map(|child| child.id().cast_signed()).collect();
        while let Ok(None) = self.foreground.try_wait() {
            // nsenter(1) stops itself when its node is paused and is not resumed with it, so it would never reap the node.
            faults::signal(&holders, rustix::process::Signal::CONT);
            sleep_for(Duration::from_millis(5));
        }
        for child in self.restarted.get_mut().into_iter().flatten() {
            let _ = child.wait();
        }
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

impl Cluster {
    fn print_logs(&self) {
        let nodes = std::fs::read_dir(&self.dir).into_iter().flatten().flatten();
        for node in nodes.filter(|entry| entry.path().is_dir()) {
            let logs = std::fs::read_dir(node.path()).into_iter().flatten().flatten();
            for log in logs.filter(|entry| entry.path().extension().is_some_and(|e| e == "log")) {
                let text = std::fs::read_to_string(log.path()).unwrap_or_default();
                let lines: Vec<&str> = text.lines().collect();
                println!("--- {}", log.path().display());
                lines[lines.len().saturating_sub(20)..].iter().for_each(|line| println!("{line}"));
            }
        }
    }
}

/// Runs a command to completion, killing it after a timeout.
pub fn run(mut command: Command) -> CommandOutput {
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let (start, mut child) = (Instant::now(), command.spawn().expect("the command starts"));
    let pid = child.id() as i32;
    let (done, ended) = std::sync::mpsc::channel::<()>();
    let watch = std::thread::spawn(move || {
        if ended.recv_timeout(timing::command_timeout()) == Err(std::sync::mpsc::RecvTimeoutError::Timeout) {
            kill(pid);
        }
    });
    let output = output_until_exit(&mut child).expect("the command ends");
    drop(done);
    let _ = watch.join();
    let last_argument = command.get_args().last().unwrap_or(command.get_program());
    timing::report_if_near(timing::command_timeout(), start.elapsed(), &format!("{last_argument:?}"));
    CommandOutput::of(&output)
}

/// What the child has written by the time that it exits. Processes that it leaves running may hold its pipes for ever.
fn output_until_exit(child: &mut Child) -> std::io::Result<Output> {
    use rustix::event::{PollFd, PollFlags, poll};
    use rustix::process::{Pid, PidfdFlags, pidfd_open};
    use std::os::fd::{AsFd, OwnedFd};
    drop(child.stdin.take());
    let exit = pidfd_open(Pid::from_child(child), PidfdFlags::empty())?;
    let pipes = [child.stdout.take().map(OwnedFd::from), child.stderr.take().map(OwnedFd::from)];
    let mut streams = pipes.map(|pipe| (pipe.map(std::fs::File::from), Vec::new()));
    loop {
        let open = streams.iter().filter_map(|(pipe, _)| pipe.as_ref().map(AsFd::as_fd));
        let mut fds: Vec<_> = [exit.as_fd()]
            .into_iter()
            .chain(open)
            .map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN))
            .collect();
        rustix::io::retry_on_intr(|| poll(&mut fds, None))?;
        let status = child.try_wait()?;
        for (pipe, bytes) in &mut streams {
            let Some(open) = pipe else { continue };
            rustix::io::ioctl_fionbio(&*open, true)?;
            // An error means that the pipe is empty but still open; the bytes before it have been appended.
            if open.read_to_end(bytes).is_ok() {
                *pipe = None;
            }
        }
        if let Some(status) = status {
            let [stdout, stderr] = streams.map(|(_, bytes)| bytes);
            return Ok(Output { status, stdout, stderr });
        }
    }
}

impl CommandOutput {
    /// Converts std's `Output`.
    pub fn of(output: &Output) -> CommandOutput {
        use std::os::unix::process::ExitStatusExt;
        let code = output.status.code().unwrap_or_else(|| 128 + output.status.signal().unwrap_or(0));
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        CommandOutput { code, out: text(&output.stdout), err: text(&output.stderr) }
    }
}

/// SIGKILL for one process of the host.
pub fn kill(pid: i32) {
    if let Some(pid) = rustix::process::Pid::from_raw(pid) {
        let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
    }
}

fn all_processes() -> Vec<(i32, String)> {
    let pids = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = pids.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    let name = |pid| Some(std::fs::read_to_string(format!("/proc/{pid}/comm")).ok()?.trim_end().to_owned());
    pids.filter_map(|pid| Some((pid, name(pid)?))).collect()
}

fn network_of(pid: i32) -> Option<PathBuf> {
    std::fs::read_link(format!("/proc/{pid}/ns/net")).ok()
}

fn command_line(pid: i32) -> String {
    let bytes = std::fs::read(Path::new("/proc").join(pid.to_string()).join("cmdline")).unwrap_or_default();
    String::from_utf8_lossy(&bytes).replace('\0', " ")
}
