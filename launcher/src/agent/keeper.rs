//! The keeper: pid 1 of a container, in which the agent and the ranks of a job with `--checkpoint` run.
//!
//! It passes the agent's channel through, and carries out the steps of a save and of a resume. The agent is saved like
//! any other process, so PMI-1, PMIx and the ranks' pipes need no code here.
//!
//! Invariant: stopped processes run again only at the order of `ssirun`. If that is gone, they are killed.

mod settings;

use super::affinity::Affinity;
use super::io::FrameWriter;
use super::{Error, NAME, USAGE_ERROR, membership, receive, spawn};
use crate::checkpoint::directory::{anchor_path, image_path};
use crate::protocol::saving::{ContainerPlan, Obstacle, Step, StepOrder, StepReply};
use crate::protocol::{
    AgentCommand, AgentCommandFrame, AgentReport, Decoder, LaunchPlan, RankEvent, ReportFrame,
};
use pm::migrate::checkpoint::container::anchor::{Anchor, RunId};
use pm::migrate::checkpoint::container::{
    self, ContainerError, FileDigests, FrozenContainer, RestoredContainer,
};
use pm::sys::restorer::{inherited_descriptor, rename_descriptor};
use pm::sys::signal;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Pid, Resource, WaitOptions};
use rustix::thread::sched_setaffinity;
use std::ffi::{OsStr, OsString};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const FAILED: u8 = 255;
/// The descriptor on which the agent expects its channel.
const CHANNEL_FD: i32 = 3;
/// How long the next container has to answer. At a first start, its node may be slow to make it.
const REACH_TIMEOUT: Duration = Duration::from_secs(30);
const PROBE_TIMEOUT_MIN: Duration = Duration::from_millis(10);

/// Runs the keeper. The arguments are the agent's: the job and the node index.
pub fn main(arguments: &[OsString]) -> u8 {
    let index = |word: &OsString| {
        word.to_str()?
            .trim_start_matches(super::NEW_AGENT_PREFIX)
            .trim_start_matches(super::UNDO_AGENT_PREFIX)
            .parse()
            .ok()
    };
    let Some(node) = arguments.get(1).and_then(index) else {
        crate::messages::say_last(&format!("{NAME}: only ssirun starts this program"));
        return USAGE_ERROR;
    };
    let _ = rustix::thread::set_name(c"ssi-job-keeper");
    Keeper::new(node).and_then(|keeper| keeper.run(arguments)).unwrap_or_else(|error| {
        if !matches!(error, Error::Abandoned) {
            crate::messages::say_last(&format!("{NAME}: {error}"));
        }
        FAILED
    })
}

/// One end of a connection that carries frames.
struct Link {
    sender: FrameWriter,
    frames: Decoder,
}

impl Link {
    fn new(fd: OwnedFd) -> Result<Link, Error> {
        Ok(Link { sender: FrameWriter::new(fd)?, frames: Decoder::default() })
    }

    fn watch(&self) -> PollFd<'_> {
        let out = if self.sender.queue.is_empty() { PollFlags::empty() } else { PollFlags::OUT };
        PollFd::new(&self.sender.fd, PollFlags::IN | out)
    }

    /// Receives and sends as much as is possible without waiting.
    fn exchange(&mut self) -> Result<(), Error> {
        receive(&self.sender.fd, &mut self.frames)?;
        if self.sender.flush().is_err() {
            // The other end has gone. What it has sent is still to be read.
            self.sender.queue = Default::default();
        }
        Ok(())
    }

    fn wait(&mut self) -> Result<(), Error> {
        rustix::io::retry_on_intr(|| poll(&mut [self.watch()], None))?;
        self.exchange()
    }

    fn drain(&mut self) -> Result<(), Error> {
        while !self.sender.queue.is_empty() {
            self.wait()?;
        }
        Ok(())
    }
}

/// The agent, which is the container's first process.
struct Child {
    pid: u32,
    link: Link,
}

struct Keeper {
    plan: LaunchPlan,
    node: u32,
    channel: Link,
    /// Orders for the agent that came while it was stopped.
    held: Vec<AgentCommand>,
    digests: FileDigests,
    /// With `--every`, the anchor that the container has joined, and its number.
    anchor: Option<(u64, Anchor)>,
    /// Holds the ranks' processors against other jobs, which the agent cannot do from its private network.
    affinity: Affinity,
}

impl Keeper {
    fn new(node: u32) -> Result<Keeper, Error> {
        container::drop_inheritance()?;
        let mut channel = Link::new(spawn::channel()?)?;
        let plan = loop {
            match channel.frames.pop()? {
                Some(plan) => break plan,
                None => channel.wait()?,
            }
        };
        Ok(Keeper {
            plan,
            node,
            channel,
            held: Vec::new(),
            anchor: None,
            digests: FileDigests::default(),
            affinity: Affinity::default(),
        })
    }

    fn run(mut self, arguments: &[OsString]) -> Result<u8, Error> {
        let container = self.plan.container.clone().unwrap_or_default();
        let child = self.enter(&container).and_then(|()| match container.is_resumed {
            true => self.resume(),
            false => self.start_agent(&container, arguments).map(Some),
        });
        match child {
            Ok(Some(child)) => self.serve(child),
            Ok(None) => Ok(0),
            Err(Error::Abandoned) => Err(Error::Abandoned),
            Err(error) => {
                for rank in self.plan.ranks_of(self.node) {
                    let (code, text) = (FAILED.into(), error.to_string());
                    self.report(AgentReport::NotStarted(RankEvent {
                        rank,
                        code,
                        text,
                        ..RankEvent::default()
                    }));
                }
                self.channel.drain().map(|()| FAILED)
            }
        }
    }

    fn directory(&self) -> &Path {
        Path::new(OsStr::from_bytes(
            self.plan.container.as_ref().map_or(&[], |container| &container.directory),
        ))
    }

    fn image(&self, order: &StepOrder) -> PathBuf {
        image_path(self.directory(), order.attempt, self.node)
    }

    fn report(&mut self, report: AgentReport) {
        self.channel.sender.send(&ReportFrame { report: Some(report) });
    }

    /// Joins the batch job, as the agent would, but again after each resume. Then returns in a new container.
    fn enter(&mut self, container: &ContainerPlan) -> Result<(), Error> {
        let own = self.plan.nodes.get(self.node as usize).ok_or(Error::Abandoned)?;
        let gpu_file = Path::new(&self.plan.gpu_file);
        // On a node with GPUs, a job without any has the variables too, with empty lists.
        let names_gpus = |env: &[String]| {
            env.iter().any(|pair| pair.strip_prefix("SSI_JOB_GPUS=").is_some_and(|list| !list.is_empty()))
        };
        if !own.env.is_empty()
            || !self.plan.gpu_file.is_empty() && names_gpus(&pm::environment::read(gpu_file)?)
        {
            return Err(Error::SavesGpus);
        }
        if !pm::migrate::checkpoint::is_shared(self.directory()) || !self.directory().is_dir() {
            return Err(Error::LocalCheckpoint(self.directory().into()));
        }
        let joined = membership::join_batch_job(&self.plan)?;
        // If this fails at a first start, so does the agent, with the reason. A resumed job makes do with fewer cores.
        let ranks = self.plan.ranks_of(self.node).len();
        self.affinity = Affinity::choose(&self.plan, self.node, ranks).unwrap_or_default();
        let stepped = membership::join_slurm_step(&mut self.plan, self.node)?;
        let own = &mut self.plan.nodes[self.node as usize];
        let is_confined = self.affinity.union().is_some_and(|mask| sched_setaffinity(None, &mask).is_ok());
        if own.step_task.take().is_some() && stepped.len() == 1 || is_confined {
            // The agent and the restorer choose among our processors.
            own.cpus.clear();
        }
        (self.plan.attach, self.plan.report_host_pid) = Default::default();
        joined.into_iter().chain(stepped).for_each(|report| self.report(report));
        let undo = container.undo.as_ref();
        let kept =
            undo.map(|undo| Vec::from_iter(undo.kept.iter().map(|path| OsStr::from_bytes(path).into())));
        container::enter_confined(&container.network, self.node as usize, kept.as_deref())?;
        self.join(undo.map(|undo| undo.anchor))
    }

    /// Has the container's changes recorded for this anchor from now on. Its processes must not be running.
    fn join(&mut self, anchor: Option<u64>) -> Result<(), Error> {
        let run = self.plan.container.as_ref().and_then(|own| own.undo.as_ref()).map(|undo| RunId(undo.run));
        if let Some((number, run)) = anchor.zip(run)
            && self.anchor.as_ref().is_none_or(|(joined, _)| *joined != number)
        {
            let joined = Anchor::join_as_container(anchor_path(self.directory(), number), run);
            self.anchor = Some((number, joined.map_err(Error::NoUndo)?));
        }
        Ok(())
    }

    /// Without this check, a firewall would make the ranks wait for each other for good.
    fn await_network(&mut self) -> Result<(), Error> {
        let network = self.plan.container.clone().unwrap_or_default().network;
        let (own, began) = (self.node as usize, Instant::now());
        while !network.reaches_next(own, PROBE_TIMEOUT_MIN.max(began.elapsed() / 4)) {
            self.channel.exchange()?;
            while let Some(AgentCommandFrame { order }) = self.channel.frames.pop()? {
                self.held.extend(order);
            }
            match self.held.last() {
                Some(AgentCommand::Step(order)) if order.step() == Step::End => return Err(Error::Abandoned),
                _ if self.held.iter().any(|order| matches!(order, AgentCommand::Abort(_))) => break,
                _ => {}
            }
            if began.elapsed() > REACH_TIMEOUT {
                return Err(Error::NoTunnel(self.plan.nodes[(own + 1) % self.plan.nodes.len()].name.clone()));
            }
        }
        Ok(())
    }

    fn start_agent(&mut self, container: &ContainerPlan, arguments: &[OsString]) -> Result<Child, Error> {
        self.plan
            .apps
            .iter_mut()
            .for_each(|app| settings::apply(&mut app.env, Path::new(OsStr::from_bytes(&app.cwd))));
        self.await_network()?;
        let (ours, theirs) = UnixStream::pair()?;
        rename_descriptor(theirs.into(), CHANNEL_FD as u32, 0)?;
        let started = settings::command(&format!("/run/ssi/bin/{NAME}"), &container.agent_env)
            .arg0(NAME)
            .args(arguments)
            .spawn();
        drop(inherited_descriptor(CHANNEL_FD));
        super::raise(Resource::Nofile);
        let mut link = Link::new(ours.into())?;
        link.sender.send(&self.plan);
        Ok(Child { pid: started?.id(), link })
    }

    /// Relays between `ssirun` and the agent until that ends, and returns its exit code.
    fn serve(&mut self, mut child: Child) -> Result<u8, Error> {
        let (signals, mut status) = (signal::listen()?, None);
        loop {
            while let Some(AgentCommandFrame { order }) = self.channel.frames.pop()? {
                match order {
                    Some(AgentCommand::Step(order)) if order.step() == Step::End => return Ok(0),
                    Some(AgentCommand::Step(order)) if order.step() == Step::Freeze => {
                        if !self.save_on_thread(&mut child, order)? {
                            return Ok(0);
                        }
                    }
                    order => self.held.extend(order),
                }
                self.pass_on(&mut child);
            }
            self.pass_on(&mut child);
            let mut ready = [self.channel.watch(), child.link.watch(), PollFd::new(&signals, PollFlags::IN)];
            rustix::io::retry_on_intr(|| poll(&mut ready, None))?;
            while signal::next(signals.as_fd()).is_some() {}
            while let Ok(Some((pid, ended))) = rustix::process::wait(WaitOptions::NOHANG) {
                status = status.or((pid.as_raw_pid() as u32 == child.pid).then_some(ended));
            }
            self.channel.exchange()?;
            let is_open = child.link.exchange().is_ok();
            while let Some(ReportFrame { report }) = child.link.frames.pop()? {
                report.into_iter().for_each(|report| self.report(report));
            }
            if !is_open {
                self.channel.drain()?;
                let wait = || rustix::process::waitpid(Pid::from_raw(child.pid as i32), WaitOptions::empty());
                let status = status.or_else(|| Some(wait().ok()??.1));
                // With `--every`, the code 0 says that the ranks' files would outlast this node.
                if self.anchor.is_some() {
                    return Ok(container::sync_files().map(|()| 0)?);
                }
                let code = status
                    .and_then(|status| status.exit_status().or(Some(128 + status.terminating_signal()?)));
                return Ok(code.map_or(FAILED, |code| code as u8));
            }
        }
    }

    fn pass_on(&mut self, child: &mut Child) {
        self.held
            .drain(..)
            .for_each(|order| child.link.sender.send(&AgentCommandFrame { order: Some(order) }));
    }

    /// Sends the reply to a step, if there is one, and waits for the next step.
    fn next_step(&mut self, reply: Option<StepReply>) -> Result<StepOrder, Error> {
        reply.into_iter().for_each(|reply| self.report(AgentReport::Step(reply)));
        loop {
            match self.channel.frames.pop()? {
                Some(AgentCommandFrame { order: Some(AgentCommand::Step(order)) }) => return Ok(order),
                Some(AgentCommandFrame { order }) => self.held.extend(order),
                None => self.channel.wait()?,
            }
        }
    }

    /// The end of the tracing thread releases any process that failed to stop in time.
    fn save_on_thread(&mut self, child: &mut Child, order: StepOrder) -> Result<bool, Error> {
        std::thread::scope(|scope| {
            let tracer = std::thread::Builder::new().spawn_scoped(scope, || self.save(child, order))?;
            tracer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Carries out the steps from `Freeze` on. Returns true if the job runs on.
    fn save(&mut self, child: &mut Child, mut order: StepOrder) -> Result<bool, Error> {
        let mut frozen: Option<FrozenContainer> = None;
        loop {
            let mut reply = order.reply();
            let outcome = match (order.step(), &mut frozen) {
                // What is in the socket is saved with it, but what is still in our queue would be lost.
                (Step::Freeze, None)
                    if child.link.sender.flush().is_err() || !child.link.sender.queue.is_empty() =>
                {
                    Err(ContainerError::Busy("its job agent has not read its orders".into()))
                }
                (Step::Freeze, None) => {
                    FrozenContainer::freeze(child.pid).map(|stopped| frozen = Some(stopped))
                }
                (Step::Inspect, Some(frozen)) => frozen
                    .inspect(&child.link.sender.fd, &mut self.digests)
                    .map(|all| (reply.connections, reply.knows_survivors) = (all, true)),
                (Step::Write, Some(frozen)) => {
                    reply.clocks = Some(frozen.clocks());
                    frozen.add_closed_peers(&order.survivors);
                    frozen
                        .write(&self.image(&order), &order.undelivered)
                        .map(|bytes| reply.image_bytes = bytes)
                }
                (Step::Continue, _) => {
                    self.join(order.anchor)?;
                    let files = frozen.as_ref().map(FrozenContainer::rewritable_files).unwrap_or_default();
                    frozen.into_iter().for_each(FrozenContainer::release);
                    self.warn_of_kept(&files);
                    self.held.insert(0, AgentCommand::Step(order));
                    return Ok(true);
                }
                _ => return Ok(false),
            };
            order = self.next_step(Some(StepReply { obstacle: outcome.err().map(obstacle), ..reply }))?;
        }
    }

    /// A recovery leaves a kept file as it is, but the resume needs these `files` as they were at the save.
    fn warn_of_kept(&mut self, files: &[PathBuf]) {
        let kept = self.plan.container.iter().flat_map(|own| &own.undo).flat_map(|undo| &undo.kept);
        let kept = Vec::from_iter(kept.flat_map(|path| Path::new(OsStr::from_bytes(path)).canonicalize()));
        for file in files.iter().filter(|file| kept.iter().any(|tree| file.starts_with(tree))) {
            self.report(AgentReport::Warning(format!(
                "warning: the kept file {file:?} is open for writing, so the job cannot go back to this save once \
                 that has changed; open it only for appending, or leave it out of --keep"
            )));
        }
    }

    /// Carries out the steps of a resume. Returns the agent if the job runs.
    fn resume(&mut self) -> Result<Option<Child>, Error> {
        let (mut restored, mut reply): (Option<RestoredContainer>, _) = (None, None);
        loop {
            let order = self.next_step(reply)?;
            let outcome = match (order.step(), restored.take()) {
                (Step::Restore, None) => RestoredContainer::restore(&self.image(&order)),
                (Step::Connect, Some(mut container)) => match self.await_network() {
                    Err(error @ Error::NoTunnel(_)) => Err(ContainerError::Busy(error.to_string())),
                    reached => reached.map(|()| container.connect().map(|()| container))?,
                },
                (Step::Continue, Some(container)) => {
                    let (pid, link) = container.run()?;
                    self.held.insert(0, AgentCommand::Step(order));
                    return Ok(Some(Child { pid, link: Link::new(link)? }));
                }
                _ => return Ok(None),
            };
            let outcome = outcome.map(|container| restored = Some(container));
            reply = Some(StepReply { obstacle: outcome.err().map(obstacle), ..order.reply() });
        }
    }
}

fn obstacle(error: ContainerError) -> Obstacle {
    Obstacle { text: error.to_string(), is_transient: matches!(error, ContainerError::Busy(_)) }
}
