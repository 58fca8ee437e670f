//! The process that supervises one instance. It runs in the node view, so it is frozen and killed with its service, and it
//! outlives the daemons.
//!
//! It listens on a socket for its node's agent, and starts nothing before its first order. So a runner that a crashed daemon
//! has left on its way is harmless.

mod backoff;
pub(crate) mod log;
mod pid_file;
mod processes;
mod scripts;
mod supervisor;
mod sys;

use crate::Program;
use crate::model::{Phase, RecordId, Report};
use base::{FrameReader, encode_frame};
use pm::client::CaughtSignals;
use prost::Message;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use supervisor::Supervisor;

/// The first argument with which the `ssi` binary acts as a runner. The service's name and the instance's id follow.
pub const ARGUMENT: &str = "service-runner";
/// The logs, in the node's run directory.
pub(crate) const DIRECTORY: &str = "services";
/// The sockets, in the node view. They are in memory, so that runners start and end while the disk is full or hangs.
pub(crate) const SOCKETS: &str = "/run/ssi/services";
const RUN_DIR_IN_VIEW: &str = "/run/ssi/admin";
/// A runner that has nothing to supervise exits after this time without an agent.
const IDLE_MAX: Duration = Duration::from_secs(600);

/// What a runner needs to know about its instance.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Assignment {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(message, required, tag = "2")]
    pub program: Program,
    /// The service's owner.
    #[prost(uint32, tag = "3")]
    pub uid: u32,
    #[prost(uint32, tag = "4")]
    pub gid: u32,
    /// The log's file name.
    #[prost(string, tag = "5")]
    pub log: String,
    /// The last report. Unless it is [`Phase::Pending`], an earlier runner has been killed.
    #[prost(message, required, tag = "6")]
    pub report: Report,
}

/// From the agent to a runner, which sends a [`Report`] to each new connection and at each change. A runner may be older than
/// its agent.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Order {
    /// Only the first one counts.
    #[prost(message, optional, tag = "1")]
    pub assignment: Option<Assignment>,
    #[prost(bool, tag = "2")]
    pub must_stop: bool,
    /// The table needs no further report, so the runner exits once the instance has ended.
    #[prost(bool, tag = "3")]
    pub is_dismissed: bool,
}

pub(crate) fn socket_name(instance: RecordId) -> String {
    instance.0.to_string()
}

/// Becomes a runner, given the arguments after [`ARGUMENT`]. The calling process exits as soon as the socket exists.
pub fn main(arguments: &[OsString]) -> u8 {
    let Some(id) = arguments.get(1).and_then(|id| id.to_str()?.parse().ok()).map(RecordId) else {
        eprintln!("{ARGUMENT}: only ssid starts this program");
        return 2;
    };
    let directory = Path::new(RUN_DIR_IN_VIEW).join(DIRECTORY);
    match Runner::start(directory, id).and_then(Runner::run) {
        Ok(()) => 0,
        Err(error) => {
            eprintln!("{error}");
            1
        }
    }
}

struct Runner {
    directory: PathBuf,
    id: RecordId,
    listener: UnixListener,
    signals: CaughtSignals,
    agent: Option<AgentLink>,
    supervisor: Option<Supervisor>,
    is_dismissed: bool,
}

struct AgentLink {
    stream: UnixStream,
    reader: FrameReader,
    sent: Option<Report>,
}

impl Runner {
    fn start(directory: PathBuf, id: RecordId) -> io::Result<Runner> {
        let _ = rustix::thread::set_name(c"ssi-service");
        // Services must not inherit the daemon's priority.
        pm::sys::isolation::leave_daemon_priority()?;
        // A process that had migrated would survive its node, beside its replacement.
        pm::rights::MovePolicy::Pinned.set(0)?;
        crate::mark::set(id)
            .map_err(|error| io::Error::other(format!("cannot set RLIMIT_RTTIME: {error}")))?;
        let listener = UnixListener::bind(Path::new(SOCKETS).join(socket_name(id)))?;
        listener.set_nonblocking(true)?;
        sys::detach()?;
        rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
        let signals = CaughtSignals::catch(&[libc::SIGCHLD]).map_err(io::Error::other)?;
        Ok(Runner { directory, id, listener, signals, agent: None, supervisor: None, is_dismissed: false })
    }

    fn run(mut self) -> io::Result<()> {
        let mut needed_at = Instant::now();
        loop {
            self.signals.take();
            self.accept();
            self.receive()?;
            if let Some(supervisor) = &mut self.supervisor {
                supervisor.advance();
            }
            self.send_report();
            let is_idle = self.supervisor.as_ref().is_none_or(|own| own.report().phase() == Phase::Ended);
            if is_idle && (self.is_dismissed || self.agent.is_none() && needed_at.elapsed() >= IDLE_MAX) {
                return std::fs::remove_file(Path::new(SOCKETS).join(socket_name(self.id)));
            }
            let is_needed = !is_idle || self.agent.is_some();
            let deadline = self.supervisor.as_ref().and_then(Supervisor::deadline);
            self.wait(if is_needed { deadline } else { Some(needed_at + IDLE_MAX) });
            if is_needed {
                needed_at = Instant::now();
            }
        }
    }

    /// A new connection replaces the old one.
    fn accept(&mut self) {
        while let Ok((stream, _)) = self.listener.accept() {
            if stream.set_nonblocking(true).is_ok() {
                self.agent = Some(AgentLink { stream, reader: FrameReader::default(), sent: None });
            }
        }
    }

    fn receive(&mut self) -> io::Result<()> {
        let Some(agent) = &mut self.agent else { return Ok(()) };
        let mut bytes = Vec::new();
        let is_open = agent
            .stream
            .read_to_end(&mut bytes)
            .is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
        agent.reader.push(&bytes);
        while let Ok(Some(order)) = agent.reader.next::<Order>() {
            if let Some(assignment) = order.assignment.filter(|_| self.supervisor.is_none()) {
                self.supervisor = Some(Supervisor::new(self.id, assignment, &self.directory)?);
            }
            if let Some(supervisor) = self.supervisor.as_mut().filter(|_| order.must_stop) {
                supervisor.stop();
            }
            self.is_dismissed |= order.is_dismissed;
        }
        if !is_open {
            self.agent = None;
        }
        Ok(())
    }

    /// An agent that does not read is dropped, and gets the latest report when it connects again.
    fn send_report(&mut self) {
        let (Some(agent), Some(supervisor)) = (&mut self.agent, &self.supervisor) else { return };
        if agent.sent.as_ref() != Some(supervisor.report()) {
            agent.sent = Some(supervisor.report().clone());
            if agent.stream.write_all(&encode_frame(supervisor.report())).is_err() {
                self.agent = None;
            }
        }
    }

    fn wait(&self, deadline: Option<Instant>) {
        let agent = self.agent.as_ref().map(|agent| agent.stream.as_fd());
        let service = self.supervisor.iter().flat_map(Supervisor::sources);
        let sources = [self.listener.as_fd(), self.signals.as_fd()].into_iter().chain(agent).chain(service);
        let mut sources: Vec<_> = sources.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)).collect();
        let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        // An interruption only makes the loop look again.
        let _ = poll(&mut sources, left.and_then(|left| Timespec::try_from(left).ok()).as_ref());
    }
}
