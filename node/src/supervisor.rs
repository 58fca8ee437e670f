//! The supervisor (`ssi node start`, process name `ssi-keeper`): starts ssi-init and the two daemons, and restarts a daemon that
//! dies.
//!
//! It exists because pid 1 of a pid namespace cannot start a process outside it, and the daemons must run outside the node view (the node's
//! namespaces). The supervisor holds no state: if it is killed the node keeps running, without restarts.
//!
//! It also feeds the watchdog device, if there is one, because it outlives daemons and incarnations and can end an incarnation on
//! its own. In that case it must *not* be killed: nothing could end the incarnation when the lease expires, so the machine is
//! reset unless another supervisor starts in time.
//!
//! ```text
//!   a daemon exits             restart it, at once the first few times, then after a pause
//!   ssid exits with EVICTED    the cluster declared this incarnation DOWN: end it, start another
//!   ssid exits with REMOVED    the node was removed: end the incarnation and exit
//!   ssi-init exits             the node view is gone: kill the daemons, start another incarnation
//!   ssid is silent for 10 s    it hangs: kill and restart it
//!   no lease for too long      (with a watchdog) other nodes may take over its resources: end it, start another
//!   ssi-init fails to start    no node view can be created: exit, unless one was created before
//!   SIGTERM, SIGINT, SIGHUP    stop the services, write volumes and files, end the incarnation and exit
//! ```

mod daemon;
pub(crate) mod file_size_limit;
pub(crate) mod flush;
pub(crate) mod fuse_connection;
mod hang_detector;
mod lease;
mod pid_file;
mod reload;
pub(crate) mod shutdown;
mod unfence;
pub(crate) mod volumes;
pub mod watchdog;

pub(crate) use daemon::is_traced;
pub(crate) use lease::send_leases as tell_lease;
pub(crate) use reload::reload;

use crate::config::{NodeConfig, StateDir};
use crate::daemon::control::{EVICTED, REMOVED};
use crate::error::{DaemonError, Error};
use crate::note;
use crate::supervisor::watchdog::Watchdog;
use crate::sys::{self, SignalFd};
use base::Time;
use daemon::{EARLY_EXIT, SupervisedDaemon};
use fabric::Role;
use fuse_connection::FuseConnection;
use hang_detector::HangDetector;
use lease::LeaseReceiver;
use membership::fencing::feeder::Event;
use pid_file::PidFile;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, wait, waitpid};
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

#[doc(hidden)]
pub use crate::compat::supervisor::*;

/// The longest sleep while a daemon is waiting to be started.
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// How often the watchdog is looked after while the node prepares to stop.
const STOP_TICK: Duration = Duration::from_millis(10);

/// Why an incarnation ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EndReason {
    /// The supervisor got a stop signal.
    Signalled,
    /// The cluster declared this incarnation DOWN.
    Evicted,
    /// The node was removed from the cluster.
    Removed,
    /// ssi-init is gone, and every process of the view with it.
    ViewGone,
    /// ssi-init could not create the node view, and has logged the reason.
    NoView,
    /// The node had no lease for longer than the watchdog's grace period.
    LeaseExpired,
}

/// Waits until no supervisor holds the state directory's lock.
///
/// # Errors
/// It is still held after `limit`.
pub fn wait_until_free(state: &StateDir, limit: Duration) -> Result<(), Error> {
    let until = Instant::now() + limit;
    let path = state.0.join("lock");
    let lock = File::open(&path).map_err(|source| Error::File { path, source })?;
    while rustix::fs::flock(&lock, rustix::fs::FlockOperation::NonBlockingLockExclusive).is_err() {
        if Instant::now() > until {
            return Err(DaemonError::StopTimeout { dir: state.0.clone() }.into());
        }
        let _ = poll(&mut [], Some(&Timespec { tv_sec: 0, tv_nsec: 5_000_000 }));
    }
    Ok(())
}

/// Sends SIGTERM to the state directory's supervisor; false if there is none.
pub fn signal_stop(state: &StateDir) -> bool {
    running(state).is_some_and(|supervisor| kill_process(supervisor, Signal::TERM).is_ok())
}

/// Translates a pid recorded by the node in `state` to our pid namespace. A local cluster's nodes have their own.
fn our_pid(state: &StateDir, recorded: i32) -> Option<i32> {
    crate::local::RunningCluster::of_node(state).map_or(Some(recorded), |cluster| cluster.host_pid(recorded))
}

/// The pid of the state directory's supervisor.
fn running(state: &StateDir) -> Option<Pid> {
    let written = std::fs::read_to_string(state.0.join("lock")).unwrap_or_default();
    let supervisor = written.trim().parse().ok().and_then(|pid| Pid::from_raw(our_pid(state, pid)?));
    let is_keeper = |pid: &Pid| {
        let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
        name.trim_end() == "ssi-keeper"
    };
    supervisor.filter(is_keeper)
}

/// Locks the state directory for this process.
fn claim(state: &StateDir) -> Result<File, Error> {
    let path = state.0.join("lock");
    // Do not truncate yet: the file may belong to another supervisor.
    let lock = File::options().create(true).truncate(false).write(true).open(&path);
    let lock = lock.map_err(|source| Error::File { path: path.clone(), source })?;
    rustix::fs::flock(&lock, rustix::fs::FlockOperation::NonBlockingLockExclusive)
        .map_err(|_| DaemonError::StateDirInUse { dir: state.0.clone() })?;
    crate::daemon::reserve::adjust(state);
    // Record our pid, so that `ssi node stop` can signal us when ssid does not respond.
    std::fs::write(&path, std::process::id().to_string()).map_err(|source| Error::File { path, source })?;
    Ok(lock)
}

/// The supervisor of one node.
pub struct Supervisor {
    state: StateDir,
    config: NodeConfig,
    binary: PathBuf,
    daemons: [SupervisedDaemon; 2],
    init: Option<Pid>,
    incarnation: u64,
    /// Heartbeats and lease updates from `ssid`.
    leases: LeaseReceiver,
    hang_detector: HangDetector,
    watchdog: Option<Watchdog>,
    lock: File,
}

impl Supervisor {
    /// Locks the state directory, which only one supervisor may hold.
    ///
    /// # Errors
    /// No or bad configuration; the directory is in use; the binary cannot be found.
    pub fn new(state: StateDir) -> Result<Supervisor, Error> {
        // As under systemd. A stricter umask would close the node's sockets and its /etc/hosts to other users.
        rustix::process::umask(0o022.into());
        file_size_limit::lift()?;
        let config = state.load()?;
        let lock = claim(&state)?;
        let leases = LeaseReceiver::listen(&state)?;
        let binary = std::env::current_exe().map_err(Error::step("find the ssi binary"))?;
        Ok(Supervisor {
            state,
            config,
            binary,
            daemons: [SupervisedDaemon::new("ssid"), SupervisedDaemon::new("ssid-data")],
            init: None,
            incarnation: 0,
            leases,
            hang_detector: HangDetector::default(),
            watchdog: None,
            lock,
        })
    }

    /// Runs the node, one incarnation after another, until a stop signal arrives.
    ///
    /// # Errors
    /// The node view could not be created.
    pub fn run(mut self) -> Result<(), Error> {
        sys::set_name(c"ssi-keeper");
        crate::protection::from_oom_killer();
        crate::daemon::start_logging();
        let signals = SignalFd::block(&[libc::SIGCHLD, libc::SIGTERM, libc::SIGINT, libc::SIGHUP])
            .map_err(Error::step("block signals"))?;
        self.daemons.iter_mut().for_each(|daemon| daemon.announce(&self.state));
        self.kill_previous_incarnation();
        if let Err(error) = pm::cgroup::record_origin(&self.state.0) {
            note!("ssi-keeper: cannot record the node's cgroups, so jobs may leave them: {error}");
        }
        self.check_ports()?;
        unfence::run(&self.config)?;
        self.watchdog = self.open_watchdog()?;
        let end = self.run_incarnations(&signals);
        self.notify_watchdog(Event::Stop);
        end
    }

    /// The incarnation loop. All of the node's processes are dead when it returns.
    fn run_incarnations(&mut self, signals: &SignalFd) -> Result<(), Error> {
        let mut had_view = false;
        loop {
            let started = Instant::now();
            if !had_view {
                self.start_init()?;
            } else if !self.restart_init(signals) {
                return Ok(());
            }
            let end = self.run_incarnation(signals);
            if matches!(end, EndReason::Signalled) {
                self.prepare_stop();
            }
            self.end_incarnation();
            self.notify_watchdog(Event::Ended);
            match end {
                EndReason::Signalled => return Ok(()),
                EndReason::Removed => return Err(self.removed()),
                // Retry only if a node view was created before; otherwise the failure is permanent.
                EndReason::NoView if !had_view => {
                    return Err(DaemonError::NoView.into());
                }
                EndReason::NoView => {}
                EndReason::Evicted | EndReason::ViewGone | EndReason::LeaseExpired => had_view = true,
            }
            // Back off, so that a node view that keeps failing at once does not keep the machine busy.
            let pause = Timespec { tv_sec: i64::from(started.elapsed() < EARLY_EXIT), tv_nsec: 0 };
            let _ = poll(&mut [PollFd::new(signals, PollFlags::IN)], Some(&pause));
        }
    }

    /// Stops the services and writes the volumes and files, unless the watchdog needs the node's end sooner.
    fn prepare_stop(&mut self) {
        let ((done, result), state) = (mpsc::channel(), self.state.clone());
        // No child is forked from now on, so there may be a second thread. It ends with the process.
        let _ = std::thread::Builder::new().spawn(move || done.send(shutdown::prepare(&[state])));
        let losses = loop {
            match result.recv_timeout(STOP_TICK) {
                Ok(losses) => break losses,
                Err(RecvTimeoutError::Timeout) if !self.notify_watchdog(Event::Tick) => {}
                Err(_) => break vec!["volumes and files may lose their unsynced writes".into()],
            }
        };
        // The exit code stays 0, since a service manager would otherwise start the node again.
        if let Err(error) = DaemonError::unless_lossless(losses) {
            note!("ssi-keeper: {error}");
        }
    }

    /// Retries starting ssi-init, since the state directory's disk may have failed for a while. False on a stop signal.
    fn restart_init(&mut self, signals: &SignalFd) -> bool {
        let mut reported = None;
        loop {
            let started = self.state.key().and_then(|_| self.reclaim()).and_then(|()| self.start_init());
            let Err(error) = started.map_err(|error| error.to_string()) else { return true };
            if reported.as_ref() != Some(&error) {
                note!("ssi-keeper: {error}; waiting to start this node again");
            }
            reported = Some(error);
            self.daemons.iter_mut().for_each(SupervisedDaemon::renounce);
            self.notify_watchdog(Event::Tick);
            let pause = Timespec { tv_sec: 0, tv_nsec: PAUSE_MAX.subsec_nanos().into() };
            let _ = poll(&mut [PollFd::new(signals, PollFlags::IN)], Some(&pause));
            if std::iter::from_fn(|| signals.take()).any(|signal| signal != libc::SIGCHLD) {
                return false;
            }
        }
    }

    /// True if the state directory's filesystem was mounted anew, as after a repair.
    fn was_remounted(&self) -> bool {
        let identity =
            |file: std::io::Result<std::fs::Metadata>| file.ok().map(|file| (file.dev(), file.ino()));
        identity(self.state.0.join("lock").metadata())
            .is_some_and(|file| Some(file) != identity(self.lock.metadata()))
    }

    fn reclaim(&mut self) -> Result<(), Error> {
        if self.was_remounted() {
            self.lock = claim(&self.state)?;
            self.leases = LeaseReceiver::listen(&self.state)?;
        }
        Ok(())
    }

    /// Opens the watchdog device that is configured, if it is there.
    fn open_watchdog(&self) -> Result<Option<Watchdog>, Error> {
        let Some(config) = &self.config.watchdog else { return Ok(None) };
        let (timeout, gap) = (Duration::from_secs(config.timeout_s), Duration::from_secs(config.gap_s));
        Watchdog::open(&config.device, timeout, gap)
    }

    /// Reads the lease updates from `ssid`, and kills it if it hangs.
    fn poll_leases(&mut self) {
        let now = membership::now();
        let said = self.leases.latest(self.incarnation);
        if let Some((watchdog, until)) = self.watchdog.as_mut().zip(said.filter(|until| *until > Time(0))) {
            watchdog.handle(now, Event::Lease(until));
        }
        if self.hang_detector.check(now, said.is_some()) {
            self.hang_detector.reset();
            self.daemons[0].kill_hung();
        }
    }

    /// Passes an event to the watchdog. True if the node's processes must be killed.
    fn notify_watchdog(&mut self, event: Event) -> bool {
        self.poll_leases();
        let Some(watchdog) = &mut self.watchdog else { return false };
        watchdog.handle(membership::now(), event);
        watchdog.is_starving()
    }

    /// Waits for a signal, a lease update or the next timer.
    fn wait_for_event(&self, signals: &SignalFd) {
        let now = membership::now();
        let food = self.watchdog.as_ref().and_then(|watchdog| watchdog.due(now)).map(|due| due.since(now));
        let word = self.hang_detector.is_armed().then_some(hang_detector::CHECK_INTERVAL);
        let start = self
            .daemons
            .iter()
            .filter_map(SupervisedDaemon::start_delay)
            .min()
            .map(|rests| rests.min(PAUSE_MAX));
        let rest = [start, food, word].into_iter().flatten().min();
        let rest = rest.map(|t| Timespec { tv_sec: t.as_secs() as i64, tv_nsec: t.subsec_nanos().into() });
        let mut fds = [PollFd::new(signals, PollFlags::IN), PollFd::new(&self.leases, PollFlags::IN)];
        let _ = poll(&mut fds, rest.as_ref());
    }

    /// Runs one incarnation until it ends.
    fn run_incarnation(&mut self, signals: &SignalFd) -> EndReason {
        loop {
            self.start_due_daemons();
            self.wait_for_event(signals);
            if self.notify_watchdog(Event::Tick) {
                note!("ssi-keeper: this node has had no lease for too long: killing its processes");
                return EndReason::LeaseExpired;
            }
            while let Some(signal) = signals.take() {
                if signal != libc::SIGCHLD {
                    return EndReason::Signalled;
                }
            }
            if let Some(end) = self.reap() {
                return end;
            }
            // New daemons would not find ssi-init's socket.
            if self.daemons.iter().any(|daemon| daemon.pid.is_none()) && self.was_remounted() {
                return EndReason::ViewGone;
            }
        }
    }

    fn start_init(&mut self) -> Result<(), Error> {
        std::fs::create_dir_all(self.state.run_dir()).map_err(Error::step("make the run directory"))?;
        crate::daemon::view::environment::write_files(&self.state.run_dir(), &Default::default());
        self.incarnation = pid_file::next_incarnation(&self.state, self.config.node_id(), self.incarnation);
        let config = self.init_config(self.incarnation)?;
        let pid = crate::protection::without_reserved_cpus(&self.config, || pm::init::spawn(&config))?;
        let pid = pid.map_err(|e| DaemonError::StartView { error: e })?;
        self.init = Pid::from_raw(pid.cast_signed());
        self.store_pid_file();
        Ok(())
    }

    /// Kills what a killed supervisor left running: its node view, and daemons that hold our ports.
    fn kill_previous_incarnation(&self) {
        let ended = PidFile::load(&self.state).kill();
        pm::cgroup::sweep(&self.state.0);
        address::withdraw_all(&self.state.run_dir());
        if ended > 0 {
            note!("ssi-keeper: killed {ended} processes left by this node's previous incarnation");
        }
    }

    /// Fails early: a daemon that cannot listen would be restarted forever with no visible reason.
    fn check_ports(&self) -> Result<(), Error> {
        let listens = [Role::Control, Role::Data].map(|role| self.config.listens(role));
        for address in listens.into_iter().flatten() {
            let tcp = std::net::TcpListener::bind(address).map(drop);
            tcp.and_then(|()| std::net::UdpSocket::bind(address).map(drop)).map_err(Error::step(format!(
                "listen on {address} (address, rails and port of node.toml)"
            )))?;
        }
        Ok(())
    }

    fn removed(&self) -> Error {
        let NodeConfig { id, name, cluster, .. } = &self.config;
        DaemonError::Removed {
            dir: self.state.0.clone(),
            id: *id,
            name: name.clone(),
            cluster: cluster.clone(),
        }
        .into()
    }

    fn store_pid_file(&self) {
        let pids = self.init.into_iter().chain(self.daemons.iter().filter_map(|daemon| daemon.pid));
        if let Err(error) = PidFile::of(pids).store(&self.state) {
            note!("ssi-keeper: {error}");
        }
    }

    fn init_config(&self, incarnation: u64) -> Result<pm::init::InitConfig, Error> {
        let key = self.state.key()?;
        Ok(crate::daemon::init_config(&self.state, &self.config, &self.binary, &key, incarnation))
    }

    fn start_due_daemons(&mut self) {
        let assumed = self.config.watchdog.as_ref().is_some_and(|config| config.assume_reliable);
        let reliable = self.watchdog.as_ref().filter(|watchdog| watchdog.is_reliable() || assumed);
        let harmless = reliable.map(Watchdog::harmless_after);
        let is_due = |daemon: &SupervisedDaemon| daemon.start_delay().is_some_and(|rests| rests.is_zero());
        if is_due(&self.daemons[0]) {
            self.hang_detector.reset();
        }
        let mut started = false;
        for daemon in self.daemons.iter_mut().filter(|daemon| is_due(daemon)) {
            daemon.start(&self.binary, &self.state, harmless);
            started = true;
        }
        if started {
            self.store_pid_file();
        }
    }

    /// Reaps all exited children. Returns `Some` if that ends the incarnation.
    fn reap(&mut self) -> Option<EndReason> {
        let mut end = None;
        while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
            if Some(pid) == self.init {
                self.init = None;
                let failed = status.exit_status() == Some(pm::init::EXIT_FAILED);
                end = Some(if failed { EndReason::NoView } else { EndReason::ViewGone });
            }
            for daemon in self.daemons.iter_mut().filter(|daemon| daemon.pid == Some(pid)) {
                daemon.died(&self.state, status.terminating_signal() == Some(libc::SIGKILL));
                match status.exit_status() {
                    Some(EVICTED) => end = Some(EndReason::Evicted),
                    Some(REMOVED) => end = Some(EndReason::Removed),
                    _ => {}
                }
            }
        }
        end
    }

    /// Kills all of the node's processes. The daemons go first, so that ssi-init holds the last FUSE descriptors and closes them as it dies.
    fn end_incarnation(&mut self) {
        let init = self.init.map(|init| PathBuf::from(format!("/proc/{init}")));
        let connection =
            init.and_then(|init| FuseConnection::of(&init, "/proc/self".as_ref(), &self.config.mount));
        let pids = self.daemons.iter_mut().filter_map(|daemon| daemon.pid.take()).chain(self.init.take());
        let pids: Vec<_> = pids.collect();
        // All are killed first: a daemon may be blocked in the kernel until ssi-init has closed the FUSE devices.
        pids.iter().for_each(|&pid| _ = kill_process(pid, Signal::KILL));
        connection.inspect(FuseConnection::abort);
        pids.iter().for_each(|&pid| _ = waitpid(Some(pid), WaitOptions::empty()));
        let state = &self.state;
        for socket in [state.admin_socket(), state.data_socket(), state.init_socket(), state.lock_socket()] {
            let _ = std::fs::remove_file(socket);
        }
        pm::cgroup::sweep(&self.state.0);
        address::withdraw_all(&self.state.run_dir());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_directory_has_one_keeper() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateDir(dir.path().into());
        std::fs::write(state.config_file(), "cluster='c'\nid=1\nname='n'\naddress='127.0.0.1'").unwrap();
        let first = Supervisor::new(state.clone()).unwrap();
        let second = Supervisor::new(state).err().unwrap().to_string();
        assert!(second.contains("in use"), "{second}");
        drop(first);
    }
}
