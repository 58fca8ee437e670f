//! The job agent: one process per node and world of a job, running as the job's user.
//!
//! It forks the node's ranks, binds them, serves PMI to them, collects their output and ends what they leave behind. It stays
//! until `ssirun` says that the job or its spawned world is over, or is gone.

mod affinity;
mod broadcast;
mod descendants;
mod environment;
mod gpus;
mod hwloc;
mod io;
pub mod keeper;
mod master_port;
mod membership;
mod moved;
mod pmix;
mod python;
mod ranks;
mod relay;
mod spawn;
mod stdio;
mod wireup;

use crate::KILL_GRACE;
use crate::protocol::saving::Step;
use crate::protocol::{
    AgentCommand, AgentCommandFrame, AgentReport, Decoder, LaunchPlan, OutputChunk, PmiMode, ReportFrame,
};
use crate::srun::WITHOUT_CHILDREN;
use affinity::Affinity;
use base::limits::shrinkable;
use io::FrameWriter;
use master_port::MasterPort;
use pm::sys::signal;
use pmix::PmixServer;
use ranks::{RankProcesses, RankStarter};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{self, Resource, Rlimit, Signal, WaitOptions};
use spawn::{InheritedAttributes, Program, StartFailure};
use std::collections::HashMap;
use std::ffi::OsString;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};
use stdio::OutputCollector;
use wireup::PmiServers;

/// The name under which the `ssi` binary acts as a job agent.
pub const NAME: &str = "ssi-job-agent";
/// Put in front of the node index if the plan has options that an older agent would ignore. That agent then exits with
/// [`USAGE_ERROR`].
pub(crate) const NEW_AGENT_PREFIX: &str = "node-";
/// The same for the launches of Slurm's commands, which release 0.4 does not know.
pub(crate) const SLURM_AGENT_PREFIX: &str = "slurm-";
/// The same for a job with `--every`, which an older keeper would run without undo records.
pub(crate) const UNDO_AGENT_PREFIX: &str = "undo-";
pub(crate) const USAGE_ERROR: u8 = 2;

const ADMIN_SOCKET: &str = "/run/ssi/admin.sock";
/// Ranks started between two rounds of the event loop.
const START_BATCH: usize = 24;
/// The interval between rounds of SIGKILL, which repeat because a process may fork while the process list is read.
const KILL_INTERVAL: Duration = Duration::from_millis(50);
/// How long idle processes may keep the output of a finished job open.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(5);
/// Successful exits are reported in batches, at most this late.
const EXIT_DELAY: Duration = Duration::from_millis(50);

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("the program needs PMIx, but OpenPMIx 4.1 or later cannot be loaded ({}); install libpmix2 (dnf: pmix) on this node", detail(.0))]
    NoPmix(libloading::Error),
    #[error(
        "{} is older than OpenPMIx 4.1; install a newer one, such as OpenHPC's pmix-ohpc, and name its libpmix.so.2 in \
         SSI_PMIX_LIBRARY, or use an MPI library that speaks PMI-1, such as MPICH",
        .0.display()
    )]
    OldPmix(std::path::PathBuf),
    #[error("the PMIx server failed in {0} with status {1}")]
    Pmix(&'static str, i32),
    #[error("binding needs hwloc 2, which cannot be loaded ({}); install libhwloc15 (dnf: hwloc-libs) on this node", detail(.0))]
    NoHwloc(libloading::Error),
    #[error("hwloc cannot read the topology; check the HWLOC_* variables")]
    Topology,
    #[error(transparent)]
    TooWide(#[from] crate::binding::NotEnoughCpus),
    #[error(transparent)]
    Gpus(#[from] crate::gpus::NotEnoughGpus),
    #[error(transparent)]
    MasterPort(#[from] master_port::NoFreePort),
    #[error(transparent)]
    Slurm(#[from] crate::allocation::OutsideSlurm),
    #[error(transparent)]
    Attach(#[from] crate::allocation::CommandError),
    #[error(transparent)]
    Daemon(#[from] crate::rpc::Error),
    #[error(transparent)]
    Tasks(#[from] pm::client::Error),
    #[error(transparent)]
    Container(#[from] pm::migrate::checkpoint::container::ContainerError),
    #[error("the job has GPUs, whose state cannot be saved; leave out --checkpoint")]
    SavesGpus,
    #[error("the filesystem cannot record the job's changes: {0}")]
    NoUndo(std::io::Error),
    #[error("the checkpoint directory {} is not on the cluster filesystem; name one below /ssi", .0.display())]
    LocalCheckpoint(std::path::PathBuf),
    #[error(
        "the job's network does not reach {0}; allow UDP port 7103 between all nodes, \
         also on their rails unless you set SSIRUN_NO_RAILS=1"
    )]
    NoTunnel(String),
    #[error("malformed message from ssirun: {0}")]
    Malformed(#[from] prost::DecodeError),
    #[error("ssirun is gone")]
    Abandoned,
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    System(#[from] Errno),
}

fn detail(error: &dyn std::error::Error) -> String {
    error.source().unwrap_or(error).to_string()
}

/// Runs the agent: `ssi-job-agent JOB NODE-INDEX`. It exits the way its first failed rank did, for the usage record.
pub fn main(arguments: &[OsString]) -> u8 {
    if arguments.get(2).is_some_and(|word| word == crate::protocol::relay::ARGUMENT) {
        return relay::main();
    }
    let Some(node) = arguments.get(2).and_then(|word| {
        word.to_str()?
            .trim_start_matches(NEW_AGENT_PREFIX)
            .trim_start_matches(SLURM_AGENT_PREFIX)
            .trim_start_matches(UNDO_AGENT_PREFIX)
            .parse()
            .ok()
    }) else {
        crate::messages::say_last(&format!("{NAME}: only ssirun starts this program"));
        return USAGE_ERROR;
    };
    match Agent::new(node).and_then(Agent::run) {
        Ok(status) => match (status & 0x7f) as u8 {
            0 => pm::sys::clone::exit_at_once(status >> 8),
            signal => pm::client::TaskOutcome::Killed { signal, core: false }.imitate(),
        },
        Err(Error::Abandoned) => 255,
        Err(error) => {
            crate::messages::say_last(&format!("{NAME}: {error}"));
            255
        }
    }
}

/// Raises a soft resource limit to the hard limit, and returns the old limits.
fn raise(resource: Resource) -> Rlimit {
    let before = process::getrlimit(resource);
    let _ = process::setrlimit(resource, Rlimit { current: before.maximum, ..before });
    before
}

fn receive(channel: &OwnedFd, decoder: &mut Decoder) -> Result<(), Error> {
    let mut buffer = [0; 32 << 10];
    match rustix::io::read(channel, &mut buffer) {
        Err(Errno::AGAIN) => {}
        Ok(0) | Err(_) => return Err(Error::Abandoned),
        Ok(length) => decoder.push(&buffer[..length]),
    }
    Ok(())
}

/// The timers of an aborted job.
struct AbortTimers {
    next_kill: Instant,
    /// A process that has become another user's, or hangs in the kernel, is not waited for beyond this.
    give_up: Instant,
}

struct Agent {
    plan: LaunchPlan,
    node: u32,
    channel: FrameWriter,
    orders: Decoder,
    signals: OwnedFd,
    ranks: RankProcesses,
    /// Local ranks that have not been started.
    unstarted: std::ops::Range<usize>,
    output: OutputCollector,
    wireup: PmiServers,
    /// When queued reports must be sent.
    report_due: Option<Instant>,
    abort: Option<AbortTimers>,
    is_finishing: bool,
    has_children: bool,
    first_failure: i32,
}

impl Agent {
    fn new(node: u32) -> Result<Agent, Error> {
        let channel = spawn::channel()?;
        let mut orders = Decoder::default();
        let plan: LaunchPlan = loop {
            receive(&channel, &mut orders)?;
            if let Some(plan) = orders.pop()? {
                break plan;
            }
        };
        // A batch system signals the whole session; what is meant for the ranks must not end the agent.
        signal::block_all();
        process::set_child_subreaper(Some(process::getpid()))?;
        let output = OutputCollector::new(rustix::stdio::stdout().try_clone_to_owned()?)?;
        // Redirect stdout to stderr, so that a library's prints cannot corrupt the output frames sent to `ssirun`.
        rustix::stdio::dup2_stdout(rustix::stdio::stderr())?;
        let ranks = RankProcesses::new(plan.ranks_of(node));
        Ok(Agent {
            wireup: PmiServers::new(&plan, &ranks)?,
            unstarted: 0..ranks.numbers.len(),
            channel: FrameWriter::new(channel)?,
            signals: signal::listen()?,
            plan,
            node,
            orders,
            ranks,
            output,
            report_due: None,
            abort: None,
            is_finishing: false,
            has_children: false,
            first_failure: 0,
        })
    }

    fn run(mut self) -> Result<i32, Error> {
        // `starter` lives until the agent ends, because it holds the reservations of the cores.
        let mut starter = self.prepare().map_err(|error| self.cancel_starts(255, &error.to_string())).ok();
        let served = self.serve(&mut starter);
        let give_up = Instant::now() + KILL_GRACE;
        while served.is_err() && self.has_children && Instant::now() < give_up {
            descendants::signal(&[Signal::KILL]);
            let _ = poll(&mut [], Timespec::try_from(KILL_INTERVAL).ok().as_ref());
            self.reap();
        }
        served.map(|()| self.first_failure)
    }

    fn choose_master_port(&mut self) -> Result<Option<MasterPort>, Error> {
        let is_ours = self.plan.for_torch && self.ranks.local(0).is_some();
        let port = is_ours.then(|| MasterPort::choose(self.plan.job)).transpose()?;
        if let Some(port) = &port {
            self.report(AgentReport::MasterPort(port.number.into()));
        }
        Ok(port)
    }

    /// True if there are ranks to start, and all is known that they need.
    fn can_start(&self) -> bool {
        !self.unstarted.is_empty() && (!self.plan.for_torch || self.plan.master_port.is_some())
    }

    fn prepare(&mut self) -> Result<RankStarter, Error> {
        raise(Resource::Memlock);
        let LaunchPlan { ignored_signals, blocked_signals, .. } = self.plan;
        let inherited =
            InheritedAttributes { ignored_signals, blocked_signals, open_files: raise(Resource::Nofile) };
        membership::join_batch_job(&self.plan)?.into_iter().for_each(|report| self.report(report));
        let count = self.ranks.numbers.len();
        let affinity = match Affinity::choose(&self.plan, self.node, count) {
            Err(_) if self.plan.is_binding_optional => Affinity::default(),
            chosen => chosen?,
        };
        if self.plan.report_bindings {
            for local in 0..count {
                self.report(AgentReport::Bound(self.ranks.event(local, 0, affinity.describe(local))));
            }
        }
        // This follows the choice of processors, because hwloc would number only those of the step's cpuset.
        membership::join_slurm_step(&mut self.plan, self.node)?
            .into_iter()
            .for_each(|report| self.report(report));
        membership::create_tmpdirs(&mut self.plan, &self.ranks.numbers)
            .into_iter()
            .for_each(|report| self.report(report));
        let gpus = gpus::RankGpus::choose(&mut self.plan, self.node, &self.ranks.numbers)?;
        if let Some(warning) = gpus.torch_warning(count).filter(|_| self.plan.for_torch) {
            self.report(AgentReport::Warning(warning));
        }
        let has_pmix = matches!(self.plan.mpi(), PmiMode::Auto | PmiMode::Pmix);
        let mut added = Vec::new();
        if has_pmix {
            let pmix =
                self.wireup.pmix.insert(PmixServer::listen(&self.plan, self.node, affinity.localities())?);
            added =
                [pmix.environment(&self.plan)?, environment::for_open_mpi(pmix.directory(), count)].concat();
        }
        let mut programs = HashMap::new();
        for app in self.ranks.numbers.iter().map(|rank| self.plan.app_of(*rank)) {
            programs.entry(app).or_insert_with(|| {
                Program::new(
                    &self.plan.apps[app],
                    environment::of_app(&self.plan, self.node, app, count, &added),
                )
            });
        }
        Ok(RankStarter {
            affinity,
            gpus,
            _master_port: self.choose_master_port()?,
            programs,
            inherited,
            has_pmix,
            null: std::fs::File::open("/dev/null")?,
            inputs: Vec::new(),
        })
    }

    fn serve(&mut self, starter: &mut Option<RankStarter>) -> Result<(), Error> {
        loop {
            while let Some(AgentCommandFrame { order }) = self.orders.pop()? {
                order.into_iter().for_each(|order| self.obey(order));
            }
            if let Some(starter) = starter {
                self.start_some(starter)?;
            }
            let now = Instant::now();
            self.tick(now);
            self.flush(now).map_err(|_| Error::Abandoned)?;
            // What the tasks of a step have left running would share the CPUs and GPUs of the next step.
            if self.plan.is_step && self.is_finishing && self.abort.is_none() && !self.output.has_open_pipes()
            {
                self.abort = Some(AbortTimers { next_kill: now, give_up: now + KILL_GRACE });
            }
            let is_clean = self.abort.is_none() || !self.has_children;
            let is_sent = self.output.sender.queue.is_empty() && self.channel.queue.is_empty();
            if self.is_finishing
                && is_clean
                && is_sent
                && !self.channel.is_holding()
                && !self.output.has_open_pipes()
            {
                return Ok(());
            }
            self.wait(now)?;
        }
    }

    /// Waits for one round of events and handles them.
    fn wait(&mut self, now: Instant) -> Result<(), Error> {
        let deadlines = [
            self.can_start().then_some(now),
            self.abort.as_ref().filter(|_| self.has_children).map(|abort| abort.next_kill),
            self.output_deadline(),
            self.report_due,
            self.output.deadline(),
            self.wireup.deadline(),
        ];
        let timeout = deadlines.into_iter().flatten().min().and_then(|at| Timespec::try_from(at - now).ok());
        let only_if = |wanted: bool, flags| if wanted { flags } else { PollFlags::empty() };
        let is_blocked = self.report_due.is_none() && !self.channel.queue.is_empty();
        let pmix = self.wireup.pmix.as_ref().map(PmixServer::fd);
        let mut fds = [
            PollFd::new(&self.channel.fd, PollFlags::IN | only_if(is_blocked, PollFlags::OUT)),
            PollFd::new(&self.signals, PollFlags::IN),
            PollFd::new(&self.wireup.sockets.0, PollFlags::IN),
            PollFd::from_borrowed_fd(
                pmix.unwrap_or(self.signals.as_fd()),
                only_if(pmix.is_some(), PollFlags::IN),
            ),
            PollFd::new(&self.output.pipes.0, only_if(self.output.has_room(), PollFlags::IN)),
            PollFd::new(
                &self.output.sender.fd,
                only_if(!self.output.sender.queue.is_empty(), PollFlags::OUT),
            ),
        ];
        rustix::io::retry_on_intr(|| poll(&mut fds, timeout.as_ref()))?;
        let [channel, signals, pmi, pmix, pipes, _] = fds.map(|fd| !fd.revents().is_empty());
        if pipes {
            self.output.read_ready();
        }
        if pmi {
            for local in self.wireup.sockets.ready(256) {
                self.wireup.read(local, &mut self.ranks);
            }
        }
        if pmix {
            self.with_pmix(PmixServer::accept);
            self.wireup.serve_pmix(&mut self.ranks);
        }
        if signals {
            self.take_signals()?;
        }
        if channel {
            receive(&self.channel.fd, &mut self.orders)?;
        }
        Ok(())
    }

    fn report(&mut self, report: AgentReport) {
        let can_wait = matches!(&report, AgentReport::Exited(event) if event.code == 0)
            && (self.ranks.any_running() || !self.unstarted.is_empty());
        self.report_due = match self.channel.queue.is_empty() {
            true => can_wait.then(|| Instant::now() + EXIT_DELAY),
            false => self.report_due.filter(|_| can_wait),
        };
        self.channel.send(&ReportFrame { report: Some(report) });
    }

    fn report_wireup(&mut self) {
        std::mem::take(&mut self.wireup.reports).into_iter().for_each(|report| self.report(report));
    }

    fn flush(&mut self, now: Instant) -> Result<(), Errno> {
        self.report_wireup();
        self.report_due.take_if(|due| *due <= now);
        if self.report_due.is_none() {
            self.channel.flush()?;
        }
        self.output.sender.flush()
    }

    fn start_some(&mut self, starter: &mut RankStarter) -> Result<(), Error> {
        let count = if self.can_start() { START_BATCH } else { 0 };
        for local in self.unstarted.clone().take(count) {
            if self.plan.dry_run {
                self.unstarted.next();
                self.report(AgentReport::Exited(self.ranks.event(local, 0, String::new())));
                continue;
            }
            let rank = self.ranks.numbers[local];
            let socket = environment::has_pmi1(&self.plan).then(|| self.wireup.socket(local)).transpose();
            match socket
                .map_err(StartFailure::Fork)
                .and_then(|socket| starter.start(&self.plan, rank, local, &mut self.output, socket))
            {
                Ok(pid) => {
                    self.unstarted.next();
                    self.ranks.started(local, pid);
                    self.has_children = true;
                }
                Err(failure) => {
                    let (code, message) = ranks::explain(failure, &self.plan, rank);
                    self.cancel_starts(code, &message);
                    break;
                }
            }
        }
        if self.unstarted.is_empty() && !starter.inputs.is_empty() {
            broadcast::start(std::mem::take(&mut starter.inputs), self.plan.is_step)?;
        }
        Ok(())
    }

    fn cancel_starts(&mut self, code: u32, message: &str) {
        for local in std::mem::take(&mut self.unstarted) {
            self.note_status(code.cast_signed() << 8);
            self.report(AgentReport::NotStarted(self.ranks.event(local, code, message.into())));
        }
    }

    fn note_status(&mut self, status: i32) {
        if self.first_failure == 0 {
            self.first_failure = status;
        }
    }

    fn with_pmix(&mut self, action: impl FnOnce(&mut PmixServer, &LaunchPlan) -> Result<(), Error>) {
        if let Some(pmix) = &mut self.wireup.pmix
            && let Err(error) = action(pmix, &self.plan)
        {
            self.report(AgentReport::Failed(self.ranks.event(0, 255, error.to_string())));
            // Abort the ranks now, before their own error messages hide the cause.
            self.obey(AgentCommand::Abort(libc::SIGTERM));
            self.wireup.pmix = None;
        }
    }

    fn obey(&mut self, order: AgentCommand) {
        match order {
            AgentCommand::Signal(number @ WITHOUT_CHILDREN..) => {
                Signal::from_named_raw(number - WITHOUT_CHILDREN)
                    .into_iter()
                    .for_each(|signal| self.ranks.signal_without_children(signal))
            }
            AgentCommand::Signal(number) => match Signal::from_named_raw(number) {
                Some(signal @ (Signal::STOP | Signal::CONT)) => descendants::signal(&[signal]),
                Some(signal) => self.ranks.signal(signal),
                None => {}
            },
            AgentCommand::Abort(number) => {
                self.cancel_starts(255, "the job was aborted");
                let mut next_kill = Instant::now();
                if number == libc::SIGTERM {
                    descendants::signal(&[Signal::TERM, Signal::CONT]);
                    next_kill += self.plan.kill_grace();
                }
                self.abort = Some(AbortTimers { next_kill, give_up: next_kill + KILL_GRACE });
            }
            AgentCommand::Finish(()) => {
                self.is_finishing = true;
                self.output.last_activity = Instant::now();
            }
            AgentCommand::Step(order) if order.step() == Step::Pause => {
                self.report_wireup();
                self.report(AgentReport::Step(order.reply()));
                self.output
                    .sender
                    .send(&OutputChunk { pause: Some(order.attempt), ..OutputChunk::default() });
                [&mut self.channel, &mut self.output.sender].into_iter().for_each(FrameWriter::hold);
            }
            AgentCommand::Step(_) => {
                [&mut self.channel, &mut self.output.sender].into_iter().for_each(FrameWriter::release)
            }
            AgentCommand::MasterPort(port) => self.plan.master_port = Some(port),
            AgentCommand::Fence(fence) => self.wireup.complete(fence, &mut self.ranks),
            AgentCommand::ModexRequest(request) => self.with_pmix(|pmix, _| pmix.serve_fetch(request)),
            AgentCommand::ModexReply(reply) => {
                if let Some(pmix) = &mut self.wireup.pmix {
                    pmix.exchanges.complete_fetch(reply);
                }
            }
            AgentCommand::Reply(reply) => self.wireup.complete_request(reply, &self.ranks),
            AgentCommand::WorldStarted(world) => self.with_pmix(|pmix, plan| pmix.add_world(plan, world)),
            AgentCommand::WorldEnded(world) => self.with_pmix(|pmix, plan| pmix.remove_world(plan, world)),
            AgentCommand::NameReply(reply) => {
                if let Some(local) = self.ranks.local(reply.rank) {
                    self.wireup.reply(local, reply.text.as_bytes(), &self.ranks);
                }
            }
        }
    }

    fn output_deadline(&self) -> Option<Instant> {
        (self.is_finishing && self.output.has_open_pipes())
            .then(|| self.output.last_activity + shrinkable(OUTPUT_TIMEOUT, KILL_INTERVAL))
    }

    fn tick(&mut self, now: Instant) {
        self.wireup.tick(&mut self.ranks);
        self.output.tick(now);
        if let Some(abort) = self.abort.as_mut().filter(|abort| self.has_children && abort.next_kill <= now) {
            descendants::signal(&[Signal::KILL]);
            abort.next_kill = now + KILL_INTERVAL;
            self.has_children = now < abort.give_up;
        }
        if !self.output.sender.queue.is_empty() {
            self.output.last_activity = now;
        }
        if self.output_deadline().is_some_and(|deadline| deadline <= now) {
            self.output.last_activity = now;
            if self.abort.is_some() || !descendants::any_busy() {
                let warning =
                    "an idle background process still holds the job's output open; not waiting for it";
                self.output.close_all(warning);
                // An `ssirun` of release 0.4 knows only the report.
                self.report(AgentReport::Warning(warning.into()));
            }
        }
    }

    fn take_signals(&mut self) -> Result<(), Error> {
        while let Some((number, _)) = signal::next(self.signals.as_fd()) {
            match number {
                libc::SIGCHLD => self.reap(),
                libc::SIGHUP => return Err(Error::Abandoned),
                _ => {
                    let text = format!("its job agent received signal {number}");
                    self.report(AgentReport::Failed(self.ranks.event(0, 128 + number.cast_unsigned(), text)));
                }
            }
        }
        Ok(())
    }

    fn reap(&mut self) {
        loop {
            let (pid, status) = match process::wait(WaitOptions::NOHANG) {
                Ok(Some(ended)) => ended,
                other => return self.has_children = other.is_ok(),
            };
            let Some(local) = self.ranks.ended(pid) else { continue };
            // Handle the rank's last PMI messages before reporting its exit.
            self.wireup.read(local, &mut self.ranks);
            self.wireup.serve_pmix(&mut self.ranks);
            self.report_wireup();
            self.note_status(status.as_raw());
            let rank = self.ranks.numbers[local];
            let unloadable =
                (status.exit_status() == Some(127)).then(|| self.output.loader_error(rank)).flatten();
            self.report(match unloadable {
                Some(message) => AgentReport::NotStarted(self.ranks.event(local, 127, message)),
                None => AgentReport::Exited(self.ranks.event(
                    local,
                    status.as_raw().cast_unsigned(),
                    String::new(),
                )),
            });
        }
    }
}
