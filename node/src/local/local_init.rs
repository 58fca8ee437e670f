//! ssi-local, the init process of a local cluster: creates the namespaces, starts the nodes, and cleans up at the end.

use super::member::{CROWDED_NODES, FAVOURED_NODES};
use super::{
    LOG, LocalConfig, RunningCluster, check_owner, claim, clear, is_kept, keep, network, node_name,
    permission, start_time,
};
use crate::config::StateDir;
use crate::error::{DaemonError, Error, LocalError};
use crate::supervisor::fuse_connection::FuseConnection;
use crate::sys::{self, ForkResult, SignalFd};
use admin::Client;
use admin::wire::NodeState;
use admin::wire::RequestKind;
use pm::procfs::HidePid;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fd::OwnedFd;
use rustix::io::Errno;
use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_change};
use rustix::process::{Pid, PidfdFlags, Signal, WaitOptions, pidfd_open, pidfd_send_signal, wait, waitpid};
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

#[doc(hidden)]
pub use crate::compat::local_local_init::*;

/// Timeout for all nodes to be UP, plus an allowance per node, since they share the cores.
const UP_TIMEOUT: Duration = Duration::from_secs(30);
const UP_TIMEOUT_PER_NODE: Duration = Duration::from_secs(2);
/// The number of nodes that start at the same time. More would starve one another until their timeouts expire.
const STARTING_MAX: usize = 8;
/// Timeout for ssi-local to shut the cluster down.
const DOWN_TIMEOUT: Duration = Duration::from_secs(20);
/// After this time the FUSE connections are aborted, since remaining processes may be blocked on a mount.
const ABORT_AFTER: Duration = Duration::from_secs(3);

const OWN_PROC: &str = "mount the cluster's own /proc (a container runtime that hides parts of /proc forbids it: start \
                        the container with --privileged, or with an unmasked /proc)";

/// Keeps a foreground local cluster alive: the cluster ends when this pipe closes. Empty for a detached cluster.
pub struct ClusterGuard {
    _pipe: Option<OwnedFd>,
}

/// Creates a local cluster and returns when all its nodes are UP. With `tied` it ends when the returned `ClusterGuard` is dropped
/// or this process is killed; otherwise it runs until [`down`].
///
/// # Errors
/// Start-up failed; the error includes the end of the relevant log.
pub fn up(plan: &LocalConfig, tied: bool) -> Result<ClusterGuard, Error> {
    plan.check()?;
    if RunningCluster::find(&plan.dir).is_some() {
        return Err(LocalError::DirInUse { dir: plan.dir.clone() }.into());
    }
    permission::check_fuse()?;
    crate::supervisor::file_size_limit::lift()?;
    claim(&plan.dir)?;
    launch(plan, tied)
}

/// Starts the stopped (or killed) local cluster in `dir` with its files. Returns the number of nodes, once all are UP.
///
/// # Errors
/// There is none, it runs, or it does not start; its files are kept in every case.
pub fn start(dir: &Path) -> Result<u32, Error> {
    if RunningCluster::find(dir).is_some() {
        return Err(LocalError::AlreadyRunning { dir: dir.into() }.into());
    }
    let plan = restartable(dir)?;
    plan.check()?;
    check_owner(dir)?;
    permission::check_fuse()?;
    crate::supervisor::file_size_limit::lift()?;
    keep(dir)?;
    launch(&plan, false)?;
    Ok(members(&plan).len() as u32)
}

/// Stops the services of the local cluster in `dir`, writes its volumes and files, and ends all its processes.
///
/// # Errors
/// There is none, its stores are in memory, it does not end, or it has ended without writing everything.
pub fn stop(dir: &Path) -> Result<(), Error> {
    let plan = restartable(dir)?;
    keep(dir)?;
    let mut losses = Vec::new();
    if let Some(running) = RunningCluster::find(dir) {
        await_saved_table(&plan);
        losses =
            crate::supervisor::shutdown::prepare(&Vec::from_iter((1..=plan.nodes).map(|k| plan.state(k))));
        // On SIGTERM the ssi-local of an earlier release would remove the files.
        end_by(&running, &[Signal::KILL])?;
    }
    for state in (1..=plan.nodes).map(|k| plan.state(k)) {
        pm::cgroup::sweep(&state.0);
        // Clients take a leftover socket for a daemon that is restarting, and wait.
        for socket in [state.admin_socket(), state.data_socket(), state.lock_socket()] {
            let _ = std::fs::remove_file(socket);
        }
    }
    Ok(DaemonError::unless_lossless(losses)?)
}

/// Waits for the table file, which [`members`] reads and the daemon writes shortly after each change.
fn await_saved_table(plan: &LocalConfig) {
    let (state, limit) = (plan.state(1), Duration::from_secs(2));
    let reply = Client::connect(&state.admin_socket())
        .and_then(|mut client| client.ask_within(RequestKind::Nodes(()), limit));
    let epoch = reply.ok().and_then(|reply| reply.view).map_or(0, |view| view.epoch);
    let until = Instant::now() + limit;
    while membership::saved_view(&state.0).is_ok_and(|saved| saved.epoch < epoch) && Instant::now() < until {
        let _ = poll(&mut [], Some(&Timespec { tv_sec: 0, tv_nsec: 10_000_000 }));
    }
}

/// The plan of the cluster in `dir`, if its files can outlive it.
fn restartable(dir: &Path) -> Result<LocalConfig, Error> {
    match RunningCluster::last(dir) {
        None => Err(LocalError::NoCluster { dir: dir.into() }.into()),
        Some(last) if last.plan.ost_bytes > 0 => Err(LocalError::InMemory.into()),
        Some(last) => Ok(LocalConfig { dir: dir.into(), ..last.plan }),
    }
}

/// The nodes of the plan, without those that `ssi rmnode` has removed.
fn members(plan: &LocalConfig) -> Vec<u32> {
    let views = (1..=plan.nodes).filter_map(|k| membership::saved_view(&plan.state(k).0).ok());
    let newest = views.max_by_key(|view| view.epoch).unwrap_or_default();
    (1..=plan.nodes).filter(|k| *k > newest.last_id || newest.node(base::NodeId(*k)).is_some()).collect()
}

/// Forks ssi-local and waits until its nodes are UP.
fn launch(plan: &LocalConfig, tied: bool) -> Result<ClusterGuard, Error> {
    let (ready, told) =
        rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC).map_err(Error::step("make a pipe"))?;
    let (alive, hold) =
        rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC).map_err(Error::step("make a pipe"))?;
    match sys::fork().map_err(Error::step("fork"))? {
        ForkResult::Child => {
            drop((ready, hold));
            let code = child(plan, File::from(told), tied.then_some(alive));
            std::process::exit(code);
        }
        ForkResult::Parent(pid) => {
            drop((told, alive));
            let mut running = None;
            let mut ready = BufReader::new(File::from(ready));
            let outcome = wait_ready(plan, &mut ready, &mut running);
            let _ = waitpid(Pid::from_raw(pid), WaitOptions::empty());
            if outcome.is_err() {
                // Make sure that nothing is left when we return.
                let _ = running.map(|running| end(&running));
                wait_closed(ready.get_ref());
                if !is_kept(&plan.dir) {
                    clear(&plan.dir);
                }
            }
            outcome.map(|()| ClusterGuard { _pipe: tied.then_some(hold) })
        }
    }
}

/// Reads ssi-local's status pipe: its pid, then `ready` or an error.
fn wait_ready(
    plan: &LocalConfig,
    ready: impl BufRead,
    running: &mut Option<RunningCluster>,
) -> Result<(), Error> {
    // Prefer ssi-local's error to a failure to write cluster.json: it may already have exited and removed the directory.
    let mut noted = Ok(());
    for line in ready.lines().map_while(Result::ok) {
        if let Some(pid) = line.strip_prefix("pid ").and_then(|pid| pid.parse().ok()) {
            let found = RunningCluster { pid, start_time: start_time(pid).unwrap_or(0), plan: plan.clone() };
            noted = found.store();
            *running = Some(found);
        } else if line == "ready" {
            let record = |k| crate::owner::Owner::record(&plan.state(k).run_dir());
            return noted.and_then(|()| members(plan).into_iter().try_for_each(record));
        } else {
            return Err(LocalError::Reported(line.replace('\t', "\n")).into());
        }
    }
    Err(LocalError::EndedEarly { log: plan.dir.join(LOG) }.into())
}

/// Waits for the pipe to close, which means that ssi-local has exited.
fn wait_closed(ready: &File) {
    let limit = Timespec { tv_sec: DOWN_TIMEOUT.as_secs() as i64, tv_nsec: 0 };
    while poll(&mut [PollFd::new(ready, PollFlags::IN)], Some(&limit)).is_ok_and(|n| n > 0) {
        if !rustix::io::read(ready, &mut [0; 256]).is_ok_and(|n| n > 0) {
            return;
        }
    }
}

/// The intermediate process: enters the namespaces, and forks their pid 1.
fn child(plan: &LocalConfig, mut told: File, guard: Option<OwnedFd>) -> i32 {
    sys::new_session();
    // Resolve this first: from another mount namespace, the kernel returns a path that is meaningless in a chroot.
    let binary = std::env::current_exe().unwrap_or_else(|_| "/proc/self/exe".into());
    let outcome = permission::enter_namespaces().and_then(|()| sys::fork().map_err(Error::step("fork")));
    match outcome {
        Err(error) => {
            let _ = writeln!(told, "{error}");
            1
        }
        Ok(ForkResult::Parent(pid)) => i32::from(writeln!(told, "pid {pid}").is_err()),
        Ok(ForkResult::Child) => {
            let code = LocalInit {
                plan: plan.clone(),
                binary,
                status_pipe: Some(told),
                guard_pipe: guard,
                supervisors: Vec::new(),
                lost: None,
            }
            .run();
            std::process::exit(code)
        }
    }
}

/// pid 1 of the local cluster.
struct LocalInit {
    plan: LocalConfig,
    binary: std::path::PathBuf,
    /// The status pipe to the starting command, until start-up is complete.
    status_pipe: Option<File>,
    guard_pipe: Option<OwnedFd>,
    /// Each started node, with its supervisor's pid.
    supervisors: Vec<(u32, u32)>,
    /// A node whose supervisor has exited.
    lost: Option<u32>,
}

impl LocalInit {
    fn run(mut self) -> i32 {
        sys::set_name(c"ssi-local");
        let code = match self.start() {
            Ok(signals) => {
                // If the starting command is gone (^C), shut down rather than leave an unknown cluster running.
                if self.report("ready") {
                    self.status_pipe = None;
                    self.hold(&signals);
                }
                0
            }
            Err(error) => {
                self.report(&error.to_string().replace('\n', "\t"));
                1
            }
        };
        self.end();
        code
    }

    /// Writes a line to the status pipe; false if the reader is gone.
    fn report(&mut self, line: &str) -> bool {
        self.status_pipe.as_mut().is_some_and(|told| writeln!(told, "{line}").is_ok())
    }

    fn start(&mut self) -> Result<SignalFd, Error> {
        let signals = SignalFd::block(&[libc::SIGCHLD, libc::SIGTERM, libc::SIGINT, libc::SIGHUP])
            .map_err(Error::step("block signals"))?;
        self.leave_the_terminal()?;
        mount_change("/", MountPropagationFlags::REC | MountPropagationFlags::DOWNSTREAM)
            .map_err(Error::step("set mount propagation"))?;
        let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
        // Keep the host's hidepid options.
        let mounts = crate::mounts::mountinfo("/proc/self".as_ref());
        let options = std::ffi::CString::new(HidePid::at(&mounts, "/proc").options()).expect("no zero byte");
        mount("proc", "/proc", "proc", flags, options.as_c_str()).map_err(Error::step(OWN_PROC))?;
        network::make_bridge()?;
        super::member::found(&self.plan)?;
        let members = members(&self.plan);
        for (at, &k) in members.iter().enumerate() {
            if let Some(earlier) = at.checked_sub(STARTING_MAX) {
                self.wait_for_daemon(members[earlier], &signals)?;
            }
            self.start_node(k)?;
            if self.plan.nodes > CROWDED_NODES && k <= FAVOURED_NODES {
                // These start one by one, so that they become the voters.
                self.wait_for_daemon(k, &signals)?;
            }
        }
        self.wait_until_up(&signals)?;
        Ok(signals)
    }

    fn leave_the_terminal(&self) -> Result<(), Error> {
        let log = File::options().create(true).append(true).open(self.plan.dir.join(LOG));
        let log = log.map_err(Error::step("open local.log"))?;
        let null = File::open("/dev/null").map_err(Error::step("open /dev/null"))?;
        rustix::stdio::dup2_stdin(null).map_err(Error::step("redirect stdin"))?;
        rustix::stdio::dup2_stdout(&log).map_err(Error::step("redirect stdout"))?;
        rustix::stdio::dup2_stderr(&log).map_err(Error::step("redirect stderr"))
    }

    /// Spawns node `k`'s future supervisor in a new network namespace, where it waits for its veth interface.
    fn start_node(&mut self, k: u32) -> Result<(), Error> {
        let state = self.plan.state(k);
        std::fs::create_dir_all(&state.0).map_err(Error::step("make the node's directory"))?;
        self.limit_store(&state)?;
        let log = File::options().create(true).append(true).open(state.log_file("keeper"));
        let log = log.map_err(Error::step("open the keeper's log"))?;
        let plan = serde_json::to_string(&self.plan)?;
        let mut command = Command::new(&self.binary);
        command.args(["local-node", "--index", &k.to_string(), "--plan", &plan]);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log);
        let mut child = sys::in_new_network(&mut command).spawn().map_err(Error::step("start a node"))?;
        self.supervisors.push((k, child.id()));
        network::add_veth(k, child.id())?;
        let mut go = child.stdin.take().expect("piped");
        go.write_all(b"go").map_err(Error::step("start a node"))
    }

    fn limit_store(&self, state: &StateDir) -> Result<(), Error> {
        if self.plan.ost_bytes == 0 && self.plan.disks <= 1 {
            return Ok(());
        }
        let size = std::ffi::CString::new(format!("size={}", self.plan.ost_bytes)).expect("no zero byte");
        for dir in self.plan.store_dirs(state) {
            std::fs::create_dir_all(&dir).map_err(Error::step("make the object store"))?;
            if self.plan.ost_bytes > 0 {
                mount("ost", &dir, "tmpfs", MountFlags::empty(), size.as_c_str())
                    .map_err(Error::step("mount the object store"))?;
            }
        }
        Ok(())
    }

    /// Waits until the `ssid` of node `k` listens. If it never does, `wait_until_up` reports that.
    fn wait_for_daemon(&mut self, k: u32, signals: &SignalFd) -> Result<(), Error> {
        let (socket, until) = (self.plan.state(k).admin_socket(), Instant::now() + UP_TIMEOUT_PER_NODE);
        while std::os::unix::net::UnixStream::connect(&socket).is_err() && Instant::now() < until {
            self.pause(signals, Duration::from_millis(20))?;
        }
        Ok(())
    }

    /// Waits during start-up, which an interruption or the end of a node fails.
    fn pause(&mut self, signals: &SignalFd, length: Duration) -> Result<(), Error> {
        if self.wait(signals, Some(length)) {
            return Err(LocalError::Interrupted.into());
        }
        self.lost
            .map_or(Ok(()), |k| Err(LocalError::NodeFailed { name: node_name(k), log: self.log(k) }.into()))
    }

    fn wait_until_up(&mut self, signals: &SignalFd) -> Result<(), Error> {
        let within = UP_TIMEOUT + UP_TIMEOUT_PER_NODE * self.plan.nodes;
        let until = Instant::now() + within;
        let mut last = String::from("no ssid answered");
        let mut ready = 0;
        while Instant::now() < until {
            match self.missing(&mut ready) {
                Ok(None) => return Ok(()),
                Ok(Some(missing)) => last = missing,
                Err(error) => last = error.to_string(),
            }
            self.pause(signals, Duration::from_millis(self.plan.nodes.max(10).into()))?;
        }
        Err(LocalError::StartTimeout {
            seconds: within.as_secs(),
            logs: (1..=self.plan.nodes).map(|k| self.log(k)).collect(),
            last,
        }
        .into())
    }

    /// Why the cluster is not ready, or `None`. Every node must see all nodes UP, and enough voters to survive the loss of one.
    /// Returns at the first node that does not, and goes on there (`ready`) next time, because polling all would slow down the start.
    fn missing(&self, ready: &mut usize) -> Result<Option<String>, Error> {
        let nodes = self.supervisors.len() as u32;
        for &(k, _) in &self.supervisors[*ready..] {
            let reply = Client::connect(&self.plan.state(k).admin_socket())?.ask(RequestKind::Nodes(()))?;
            // Until it has a quorum, a restarted node shows the cluster table of its last run.
            if !reply.quorum {
                return Ok(Some(format!("{} had no quorum", node_name(k))));
            }
            let view = reply.view.unwrap_or_default();
            let up = view.nodes.iter().filter(|node| node.state() == NodeState::Up).count() as u32;
            if up < nodes {
                return Ok(Some(format!("{up} of {nodes} nodes were UP")));
            }
            let voters = view.nodes.iter().filter(|node| node.voter).count() as u32;
            let able = view.voters_wanted.min(nodes);
            // The number of voters is always odd.
            let wanted = able - u32::from(able > 0 && able.is_multiple_of(2));
            if voters < wanted {
                return Ok(Some(format!("all nodes were UP, and {voters} of {wanted} voted")));
            }
            Client::connect(&self.plan.state(k).data_socket())?;
            *ready += 1;
        }
        Ok(None)
    }

    /// The last lines of a node's logs, for an error message.
    fn log(&self, k: u32) -> String {
        let mut text = String::new();
        for process in ["keeper", "ssid", "ssid-data"] {
            let log = std::fs::read_to_string(self.plan.state(k).log_file(process)).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            for line in &lines[lines.len().saturating_sub(3)..] {
                text.push_str(&format!("{} {process}: {line}\n", node_name(k)));
            }
        }
        text
    }

    /// Runs until the cluster is to shut down.
    fn hold(&mut self, signals: &SignalFd) {
        while !self.wait(signals, None) {}
    }

    /// Waits for events and reaps children. True if the cluster must shut down.
    fn wait(&mut self, signals: &SignalFd, timeout: Option<Duration>) -> bool {
        let mut fds = vec![PollFd::new(signals, PollFlags::IN)];
        fds.extend(self.guard_pipe.as_ref().map(|pipe| PollFd::new(pipe, PollFlags::IN)));
        // poll(2) always reports POLLERR, which here means that the starting command is gone.
        fds.extend(self.status_pipe.as_ref().map(|told| PollFd::new(told, PollFlags::empty())));
        let timeout = timeout.map(|t| Timespec { tv_sec: 0, tv_nsec: t.subsec_nanos().into() });
        let _ = poll(&mut fds, timeout.as_ref());
        let cut = fds[1..].iter().any(|fd| !fd.revents().is_empty());
        let mut end = cut;
        while let Some(signal) = signals.take() {
            end |= signal != libc::SIGCHLD;
        }
        while let Ok(Some((pid, _))) = wait(WaitOptions::NOHANG) {
            let supervisor = self
                .supervisors
                .iter()
                .find(|(_, supervisor)| Some(pid) == Pid::from_raw(supervisor.cast_signed()));
            self.lost = self.lost.or(supervisor.map(|(k, _)| *k));
        }
        end
    }

    /// Ends every process of the cluster and removes its directory.
    fn end(&self) {
        let connections = fuse_connections(&self.plan, "/proc".as_ref());
        sys::kill_namespace();
        connections.iter().for_each(FuseConnection::abort);
        while wait(WaitOptions::empty()).is_ok() {}
        for k in 1..=self.plan.nodes {
            pm::cgroup::sweep(&self.plan.state(k).0);
            let _ =
                rustix::mount::unmount(self.plan.state(k).0.join("ost"), rustix::mount::UnmountFlags::DETACH);
        }
        if !is_kept(&self.plan.dir) {
            clear(&self.plan.dir);
        }
    }
}

/// Ends the local cluster in `dir`, waits until it is gone, and removes the directory.
///
/// # Errors
/// None runs there, or it does not end.
pub fn down(dir: &Path) -> Result<(), Error> {
    match RunningCluster::find(dir) {
        Some(running) => end(&running)?,
        // ssi-local was killed: its processes died with it, but its files and cgroups remain.
        None if RunningCluster::file(dir).exists() => {
            let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
            entries.for_each(|entry| pm::cgroup::sweep(&entry.path()));
        }
        None => return Err(LocalError::NotRunning { dir: dir.into() }.into()),
    }
    clear(dir);
    Ok(())
}

/// The nodes' connections. `procfs` belongs to ssi-local's pid namespace.
fn fuse_connections(plan: &LocalConfig, procfs: &Path) -> Vec<FuseConnection> {
    (1..=plan.nodes).filter_map(|k| FuseConnection::of_node(&plan.state(k), procfs)).collect()
}

/// Ends ssi-local and waits until it is gone.
fn end(running: &RunningCluster) -> Result<(), Error> {
    end_by(running, &[Signal::TERM, Signal::KILL])
}

fn end_by(running: &RunningCluster, signals: &[Signal]) -> Result<(), Error> {
    let pid = Pid::from_raw(running.pid).ok_or(LocalError::DamagedRecord)?;
    let fd = pidfd_open(pid, PidfdFlags::empty()).map_err(Error::step("find ssi-local"))?;
    if start_time(running.pid) != Some(running.start_time) {
        return Ok(());
    }
    let connections = fuse_connections(&running.plan, format!("/proc/{pid}/root/proc").as_ref());
    for &signal in signals {
        match pidfd_send_signal(&fd, signal) {
            Ok(()) | Err(Errno::SRCH) => {}
            Err(errno) => {
                let what = format!(
                    "stop ssi-local (pid {}), which requires root or the user who started the cluster",
                    running.pid
                );
                return Err(Error::step(what)(errno));
            }
        }
        for wait in [ABORT_AFTER, DOWN_TIMEOUT] {
            let limit = Timespec { tv_sec: wait.as_secs() as i64, tv_nsec: 0 };
            if poll(&mut [PollFd::new(&fd, PollFlags::IN)], Some(&limit)).is_ok_and(|n| n > 0) {
                return Ok(());
            }
            connections.iter().for_each(FuseConnection::abort);
        }
    }
    Err(LocalError::StopTimeout { pid: running.pid }.into())
}
