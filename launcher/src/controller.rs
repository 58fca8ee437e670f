//! The event loop of `ssirun`: it connects the job agents, the [`Job`] state machine, our streams and signals.

mod agents;
mod directory;
mod fences;
mod input;
mod output;
mod requests;
mod saving;
mod slots;
mod spawn;
mod tree;
mod worlds;

use crate::allocation::{BatchAttachment, BatchNotice};
use crate::job::{Config, Effect, Event, Job, KillMode, ranges};
use crate::pmi::{RankPhase, ServiceNameTable};
use crate::protocol::{AgentCommand, AgentReport, LaunchPlan, Modex, OutputChunk, RankEvent, ReportFrame};
use crate::registry::{self, JobControl, JobInfo, NodeShare, Registration};
use crate::time_limit::TimeLimit;
use crate::{Error, KILL_GRACE, LaunchSpec};
use agents::{AgentLink, Agents};
use base::{NodeId, Time};
use directory::PublishedValues;
use fences::FenceTracker;
use input::StdinForwarder;
use libc::{SIGCONT, SIGHUP, SIGINT, SIGKILL, SIGPIPE, SIGQUIT, SIGSTOP, SIGTERM, SIGTSTP, SIGUSR1, SIGUSR2};
use output::{FileError, OutputMerger};
use pm::client::{CaughtSignals, PollEntry, TaskEvent, TaskEventKind, TaskOutcome};
use pm::wire::{CHANNEL, STDERR, STDOUT, StatusChange, TaskSpec};
use requests::WaitingSpawn;
use rustix::event::PollFlags;
use saving::Saving;
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsFd, AsRawFd};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};
use tree::TreeEvent;
use worlds::Worlds;

/// How long our last messages to `ssid` may take.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the agents of an aborted job may be silent before we stop waiting for them.
const ABORT_TIMEOUT: Duration = Duration::from_secs(3);
/// The exit code after `--timeout`, as that of timeout(1).
const TIMED_OUT: u8 = 124;

pub(crate) struct Controller<'a> {
    launch: &'a LaunchSpec,
    socket: &'a Path,
    /// The plan of the job's first world, which is the ranks that `ssirun` itself starts.
    plan: LaunchPlan,
    worlds: Worlds,
    job: Job,
    agents: Agents,
    fences: FenceTracker,
    names: ServiceNameTable,
    directory: PublishedValues,
    spawns: Vec<WaitingSpawn>,
    /// A rank has ended since the waiting spawns were tried.
    has_new_slots: bool,
    input: StdinForwarder,
    output: OutputMerger,
    signals: CaughtSignals,
    registration: Registration,
    attachment: Option<BatchAttachment<'a>>,
    /// Set for a job with `--checkpoint`.
    saving: Option<Saving<'a>>,
    start: Instant,
    wake: Option<Instant>,
    timeout: Option<Instant>,
    /// When to look for other launches of the batch job on our slots.
    slot_check: Option<Instant>,
    last_progress: Instant,
    /// The severity of the last abort order that was sent to the agents.
    aborted: Option<KillMode>,
    was_interrupted: bool,
    /// The job's exit code, set once all ranks have ended.
    code: Option<u8>,
    /// Why the job failed. Printed last, behind the ranks' output.
    verdict: Option<String>,
    has_lost_output: bool,
    has_lost_input: bool,
    bindings: BTreeMap<u32, String>,
    warnings: BTreeSet<String>,
    /// The number of reports received from agents, not counting rank exits.
    messages: u64,
}

/// What the ranks of these agents occupy on each node.
fn shares<'a>(launch: &LaunchSpec, links: impl IntoIterator<Item = &'a AgentLink>) -> Vec<NodeShare> {
    let mut by_node: BTreeMap<NodeId, Vec<u32>> = BTreeMap::new();
    links.into_iter().for_each(|link| by_node.entry(link.node).or_default().extend(&link.ranks));
    let mut by_node = Vec::from_iter(by_node);
    by_node.sort_by_key(|(_, ranks)| ranks.first().copied());
    let width = launch.binding.map_or(1, |binding| binding.width.max(1));
    let width = launch.step.as_ref().map_or(width, |step| step.cpus_per_task);
    let share = |(node, ranks): (NodeId, Vec<u32>)| NodeShare {
        node: node.0,
        cores: width.saturating_mul(ranks.len() as u32),
        ranks: ranges(&ranks).replace(' ', ""),
    };
    by_node.into_iter().map(share).collect()
}

impl<'a> Controller<'a> {
    pub fn start(
        launch: &'a LaunchSpec,
        socket: &'a Path,
        reservation: Option<registry::Client>,
        attachment: Option<BatchAttachment<'a>>,
        direct_max: usize,
    ) -> Result<Self, Error> {
        let here = TaskSpec::from_here(Vec::new())?;
        let (mut plan, mut nodes) = launch.plan(&here)?;
        launch.checkpoint.iter().for_each(|checkpoint| checkpoint.contain(&mut plan, &mut nodes));
        let saving = launch.checkpoint.as_ref().map(|checkpoint| Saving::new(checkpoint, &plan));
        let node_of = |index: &u32| (nodes[*index as usize], plan.nodes[*index as usize].name.clone());
        // Catch signals before the first rank starts, so that ^C always shuts the job down cleanly.
        let signals = match launch.checkpoint.as_ref().and_then(|own| own.run().signals.take()) {
            Some(caught) => caught,
            None => {
                CaughtSignals::catch(&[SIGINT, SIGTERM, SIGHUP, SIGQUIT, SIGTSTP, SIGCONT, SIGUSR1, SIGUSR2])?
            }
        };
        let mut agents = Agents::open(socket, here, direct_max)?;
        agents.add_world(&plan, &nodes, 0);
        let info = JobInfo {
            id: plan.job,
            ranks: plan.placement.len() as u32,
            shares: shares(launch, &agents.links),
            command: launch.command(),
            is_batch_script: launch.batch_script.is_some(),
            batch_job: launch.allocation.as_ref().map(|allocation| allocation.job.clone()),
            started: SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs(),
            save_status: saving.as_ref().map(Saving::status),
            ..JobInfo::default()
        };
        let start = Instant::now();
        let mut controller = Controller {
            job: Job::new(Config {
                placement: plan.placement.iter().map(node_of).collect(),
                grace: plan.kill_grace(),
            }),
            fences: FenceTracker::default(),
            names: ServiceNameTable::default(),
            worlds: Worlds::default(),
            directory: PublishedValues::default(),
            spawns: Vec::new(),
            has_new_slots: false,
            input: StdinForwarder::new(&plan),
            output: OutputMerger::new(launch, &plan),
            registration: Registration::new(socket, reservation, info),
            wake: None,
            timeout: launch.timeout.and_then(|timeout| start.checked_add(timeout)),
            slot_check: (launch.allocation.is_some()
                && launch.batch_script.is_none()
                && launch.step.is_none())
            .then(|| start + slots::check_delay()),
            last_progress: start,
            aborted: None,
            was_interrupted: false,
            code: None,
            verdict: None,
            has_lost_output: false,
            has_lost_input: false,
            bindings: BTreeMap::new(),
            warnings: BTreeSet::new(),
            messages: 0,
            launch,
            socket,
            plan: plan.clone(),
            agents,
            signals,
            attachment,
            saving,
            start,
        };
        if launch.kill_on_bad_exit {
            controller.job.kill_on_bad_exit();
        }
        if launch.step.is_some() {
            controller.job.end_as_step();
        }
        controller.start_world(plan, &nodes)?;
        controller.begin_saving();
        Ok(controller)
    }

    /// Starts the agents of the newest world, whose links have been added already.
    fn start_world(&mut self, mut plan: LaunchPlan, nodes: &[NodeId]) -> Result<(), Error> {
        self.attachment.iter().for_each(|attachment| attachment.extend(&mut plan, nodes));
        self.worlds.add(&plan, (self.agents.links.len() - nodes.len()) as u32);
        match self.output.add_world(self.launch, &plan) {
            Ok(()) => self.agents.spawn(self.launch, &plan, &mut self.input)?,
            failed => self.check_written(failed),
        }
        Ok(())
    }

    /// Tells the registry of the worlds that run now.
    fn update_registration(&mut self) {
        let links = self.agents.links.iter().filter(|link| self.worlds.get(link.world).is_some());
        let ranks = self.worlds.sizes().map(|size| size.ranks).sum();
        self.registration.set_shares(ranks, shares(self.launch, links));
    }

    pub fn run(mut self) -> Result<u8, Error> {
        while !self.agents.alive.is_empty() || self.output.outputs.is_waiting() {
            self.step()?;
        }
        let saved = self.saving_exit_code();
        if self.launch.verbose {
            let (nodes, fences, messages) = (self.plan.nodes.len(), self.fences.completed, self.messages);
            self.output.say(&format!(
                "ssirun: {nodes} nodes, {fences} fences, {messages} wire-up messages received"
            ));
        }
        if let Some(warning) = self.output.split_warning() {
            let rank = if self.plan.is_step { "%t" } else { "%r" };
            self.output.say(&format!("ssirun: {warning}; -o out.{rank} keeps each rank's bytes exact"));
        }
        match self.verdict.take() {
            // The requeue and the resume must not wait for this line, whereas the reason for a failure is worth it.
            Some(verdict) if saved == Some(crate::checkpoint::SAVED) => self.output.say(&verdict),
            Some(verdict) => self.output.outputs.say(&verdict),
            None => {}
        }
        while self.output.outputs.is_waiting() {
            self.step()?;
        }
        self.agents.tasks.flush(FLUSH_TIMEOUT);
        self.end_slurm_step();
        let code = saved.unwrap_or(match self.has_lost_output {
            true => 1,
            false => self.code.unwrap_or(u8::MAX).max(self.has_lost_input.into()),
        });
        let code = self.record_end(code);
        if let Some(checkpoint) = self.launch.checkpoint.as_ref().filter(|own| own.is_lost()) {
            checkpoint.run().signals = Some(self.signals);
        }
        Ok(code)
    }

    /// Aborts the job for a user, a time limit or the batch system.
    fn stop(&mut self, code: u8, why: String) {
        self.periodic().into_iter().for_each(|periodic| periodic.is_stopped = true);
        self.fail(code, why)
    }

    fn cancel(&mut self) {
        self.saving.iter_mut().for_each(|saving| saving.is_cut_short = true);
        self.stop(128 + SIGTERM as u8, "the job was cancelled".into())
    }

    fn holds_output(&self) -> bool {
        self.saving.as_ref().is_some_and(Saving::holds_output)
    }

    /// Waits until Slurm has recorded what the ranks have used, unless the job has been aborted or a signal comes.
    fn end_slurm_step(&mut self) {
        let Some(step) = self.attachment.as_mut().and_then(BatchAttachment::take_step) else { return };
        step.end(|is_overdue| {
            let signal =
                self.signals.take().into_iter().find(|own| [SIGINT, SIGTERM, SIGHUP, SIGQUIT].contains(own));
            // A job with `--checkpoint` records its code, which must stay that of its ranks.
            self.code =
                signal.filter(|_| self.saving.is_none()).map(|number| 128 + number as u8).or(self.code);
            signal.is_none() && !(is_overdue && self.aborted.is_some())
        });
    }

    /// Waits for one round of events and handles them.
    fn step(&mut self) -> Result<(), Error> {
        self.agents.flush(!self.output.outputs.is_waiting());
        let batch = self.attachment.as_ref().and_then(BatchAttachment::deadline);
        let deadlines = [
            self.wake,
            self.timeout,
            self.slot_check,
            self.give_up_at(),
            self.output.deadline().filter(|_| !self.holds_output()),
            self.saving_deadline(),
            self.registration.deadline(),
            self.request_deadline(),
            batch,
        ];
        let timeout =
            deadlines.into_iter().flatten().map(|at| at - Instant::now()).chain(self.input.timeout()).min();
        let mut watches = vec![PollEntry::new(self.signals.as_fd(), PollFlags::IN)];
        watches.extend(self.registration.fd().map(|fd| PollEntry::new(fd, PollFlags::IN)));
        watches.extend(self.input.watch(&self.agents.tasks));
        self.output.outputs.watch(&mut watches);
        let events = self.agents.tasks.wait(&mut watches, timeout)?;
        let caught = watches[0].is_ready();
        let ready: Vec<i32> =
            watches.iter().filter(|watch| watch.is_ready()).map(|watch| watch.fd.as_raw_fd()).collect();
        if !events.is_empty() || !ready.is_empty() {
            self.last_progress = Instant::now();
        }
        if caught {
            self.signals.take().into_iter().for_each(|number| self.on_signal(number));
        }
        for event in events {
            for event in self.agents.receive(event)? {
                match event {
                    TreeEvent::Agent(event) => self.on_task(event),
                    TreeEvent::RelayLost { agents, is_down } => self.lose_relay(agents, is_down),
                }
            }
        }
        for control in self.registration.poll(&ready) {
            match control {
                JobControl::SAVE_OR_KILL if self.save_before_end() => {}
                JobControl::Kill(()) | JobControl::SAVE_OR_KILL => self.cancel(),
                JobControl::SAVE => _ = self.request_save(false, false),
                JobControl::SAVE_AND_REQUEUE => _ = self.request_save(false, true),
                JobControl::CHECK_SAVE => _ = self.request_save(true, false),
                JobControl::SAVE_AND_CONTINUE => {
                    self.saving.iter_mut().for_each(|saving| saving.is_awaited = true);
                    self.save_and_continue()
                }
                JobControl::Signal(number) => self.forward(number),
            }
        }
        self.input.feed(&ready, &mut self.agents.tasks);
        if let Some(why) = self.input.take_failure() {
            self.output.say(&format!("ssirun: cannot read the input: {why}"));
            self.has_lost_input = true;
        }
        if let Err((_, error)) = self.output.outputs.write(&ready, &mut self.agents.tasks) {
            self.has_lost_output |= self.output.outputs.tell_lost(&error, "ssirun: cannot write the output");
            self.on_signal(SIGPIPE);
        }
        self.output.write_messages();
        self.tick(Instant::now());
        Ok(())
    }

    fn give_up_at(&self) -> Option<Instant> {
        let is_due = self.aborted.is_some() && self.code.is_some() && !self.needs_all_answers();
        is_due
            .then(|| self.last_progress + ABORT_TIMEOUT + self.plan.kill_grace().saturating_sub(KILL_GRACE))
            .filter(|_| self.was_interrupted || !self.output.outputs.is_waiting())
    }

    fn tick(&mut self, now: Instant) {
        if self.wake.take_if(|wake| *wake <= now).is_some() {
            self.handle(Event::Tick);
        }
        if let Some(first) = self.timeout.take_if(|timeout| *timeout <= now).and(self.launch.timeout) {
            let time = TimeLimit::read(first, self.start, self.launch.raised_timeout.as_deref());
            match time.until(Duration::ZERO) {
                Duration::ZERO => self.stop(
                    TIMED_OUT,
                    format!("the job exceeded its time limit of {} s", time.limit.as_secs_f64()),
                ),
                left => self.timeout = now.checked_add(left),
            }
        }
        for notice in self.attachment.as_mut().map(|attachment| attachment.check(now)).unwrap_or_default() {
            match notice {
                BatchNotice::Abort(why) => self.stop(128 + SIGTERM as u8, why),
                BatchNotice::Signal(number) => self.forward(number),
            }
        }
        if self.slot_check.take_if(|at| *at <= now).is_some() && self.code.is_none() {
            self.check_slots();
        }
        self.tick_requests(now);
        self.tick_saving();
        if !self.holds_output() {
            let written = self.output.tick(now);
            self.check_written(written);
        }
        if self.give_up_at().is_some_and(|at| at <= now) {
            // After a signal, stop waiting for a blocked reader of our output too.
            self.output.outputs = pm::client::OutputQueues::here();
            self.last_progress = now;
            self.agents.alive.clone().into_iter().for_each(|node| self.drop_agent(node));
        }
    }

    fn now(&self) -> Time {
        Time(0) + self.start.elapsed()
    }

    fn handle(&mut self, event: Event) {
        let effects = self.job.handle(self.now(), event);
        self.apply(effects);
    }

    fn fail(&mut self, code: u8, why: String) {
        if self.code.is_some() && self.aborted.is_none() {
            // All ranks have ended; only processes that they left behind still run.
            (self.code, self.verdict) = (Some(code), Some(format!("ssirun: {why}")));
            return self.abort(KillMode::Terminate);
        }
        let effects = self.job.fail(self.now(), code, why);
        self.apply(effects);
    }

    fn apply(&mut self, effects: Vec<Effect>) {
        if let Some(severity) = self.job.severity() {
            self.abort(severity);
        }
        for effect in effects {
            match effect {
                // Per-rank effects are not needed: an abort is sent to each agent, and agents that have not responded by `give_up_at` are dropped.
                Effect::Signal(..) | Effect::Forget(_) => {}
                Effect::Say(line) => self.verdict = Some(line),
                Effect::Wake(at) => self.wake = Some(self.start + at.since(Time(0))),
                Effect::Done(code) => {
                    self.code = Some(code);
                    if self.launch.batch_script.is_some() {
                        self.abort(KillMode::Terminate);
                    }
                    self.agents.broadcast(AgentCommand::Finish(()));
                }
            }
        }
    }

    fn abort(&mut self, severity: KillMode) {
        if self.aborted != Some(severity) && self.aborted != Some(KillMode::Kill) {
            (self.aborted, self.last_progress) = (Some(severity), Instant::now());
            self.agents.broadcast(AgentCommand::Abort(if severity == KillMode::Kill {
                SIGKILL
            } else {
                SIGTERM
            }));
        }
    }

    fn check_written(&mut self, result: Result<(), FileError>) {
        if let Err(error) = result
            && !std::mem::replace(&mut self.has_lost_output, true)
        {
            self.output.say(&format!("ssirun: {error}"));
            self.on_signal(SIGPIPE);
        }
    }

    fn on_signal(&mut self, number: i32) {
        if number == SIGTERM && self.request_save(false, false) || number == SIGHUP && self.defer_hangup() {
            return;
        }
        match number {
            SIGCONT | SIGUSR1 | SIGUSR2 => self.forward(number),
            SIGTSTP => {
                self.forward(SIGSTOP);
                // If this fails, SIGCONT still resumes the job.
                let _ =
                    rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::STOP);
            }
            _ if std::mem::replace(&mut self.was_interrupted, true) => self.abort(KillMode::Kill),
            _ if self.aborted.is_some() => {}
            _ => {
                // A job that is being resumed ends without a verdict of its ranks.
                let is_resuming = self.saving.as_ref().is_some_and(Saving::is_resuming);
                self.code = self
                    .code
                    .or(is_resuming.then_some(0))
                    .map(|code| if number == SIGPIPE && code != 0 { code } else { 128 + number as u8 });
                self.abort(KillMode::Terminate);
                self.handle(Event::Interrupted(number as u8));
            }
        }
    }

    fn forward(&mut self, number: i32) {
        self.agents.broadcast(AgentCommand::Signal(number));
        if matches!(number, SIGSTOP | SIGCONT) {
            // Flush now, because this process may be stopped next.
            self.agents.flush(false);
            self.agents.tasks.flush(FLUSH_TIMEOUT);
            self.registration.set_stopped(number == SIGSTOP);
        }
    }

    fn on_task(&mut self, TaskEvent { index: node, news }: TaskEvent) {
        if let Some(periodic) = self.periodic() {
            periodic.has_lost_node |= tells_of_lost_node(&news);
            if let TaskEventKind::Changed(change) = &news {
                let code = TaskOutcome::of(change).map_or(0, |ending| ending.code());
                periodic.has_lost_keeper |= ![0, crate::agent::USAGE_ERROR].contains(&code);
            }
        }
        let AgentLink { name, ranks, .. } = &self.agents.links[node as usize];
        if let (TaskEventKind::Failed(_), Some(saving)) = (&news, &mut self.saving) {
            saving.note_unstarted(ranks.len());
        }
        match news {
            TaskEventKind::Started(started) => self.input.started(node, &started),
            TaskEventKind::Output { stream: STDERR, data } => self.output.push_message(data),
            TaskEventKind::Output { stream, data } => {
                let message = format!("the job agent on {name} sent a malformed message");
                if self.on_frames(node, stream, &data).is_err() {
                    self.lose_agent(node, &TaskOutcome::Lost { message });
                }
            }
            TaskEventKind::OutputEnd { .. } | TaskEventKind::InputRoom { .. } => {}
            TaskEventKind::Changed(change) => {
                if let Some(warning) = change.taken.and_then(|taken| self.input.ended(node, taken)) {
                    self.output.say(&format!("ssirun: the job: {warning}"));
                }
                match TaskOutcome::of(&change) {
                    None => {}
                    Some(_)
                        if self.code.is_some()
                            || self.worlds.get(self.agents.links[node as usize].world).is_none() =>
                    {
                        self.agents.forget(node)
                    }
                    Some(TaskOutcome::Exited(crate::agent::USAGE_ERROR)) if self.launch.is_protected() => {
                        let message = format!("{name} is too old for --every; upgrade and restart it");
                        self.periodic().into_iter().for_each(|periodic| periodic.is_stopped = true);
                        self.lose_agent(node, &TaskOutcome::NotStarted { code: 255, message });
                    }
                    Some(TaskOutcome::Exited(crate::agent::USAGE_ERROR)) if self.launch.is_for_slurm() => {
                        let message =
                            format!("{name} is too old for sbatch and srun; upgrade and restart it");
                        self.lose_agent(node, &TaskOutcome::NotStarted { code: 255, message });
                    }
                    Some(TaskOutcome::Exited(crate::agent::USAGE_ERROR)) if self.plan.needs_new_agent() => {
                        let message = format!(
                            "{name} is too old for --gpus-per-task, --torch and SSIRUN_SLURM_CGROUPS=require; upgrade and restart it"
                        );
                        self.lose_agent(node, &TaskOutcome::NotStarted { code: 255, message });
                    }
                    Some(ending) => {
                        let message = format!("the job agent on {name} ended with status {}", ending.code());
                        self.lose_agent(node, &TaskOutcome::Lost { message });
                    }
                }
            }
            TaskEventKind::Failed(failed)
                if failed.errno == libc::ENOENT as u32
                    && failed.failure_kind() == pm::wire::FailureKind::Exec =>
            {
                let lack =
                    if self.saving.is_some() { "is too old for --checkpoint" } else { "has no job agent" };
                let message = format!("{name} {lack}; upgrade that node and restart it");
                self.lose_agent(node, &TaskOutcome::NotStarted { code: 255, message });
            }
            TaskEventKind::Failed(failed) => self.lose_agent(node, &TaskOutcome::not_started(&failed, name)),
            TaskEventKind::Lost(failed) => self.lose_agent(node, &TaskOutcome::lost(&failed, name)),
        }
    }

    fn on_frames(&mut self, node: u32, stream: u32, data: &[u8]) -> Result<(), prost::DecodeError> {
        let link = &mut self.agents.links[node as usize];
        if stream == CHANNEL {
            link.reports.push(data);
        } else {
            link.chunks.push(data);
        }
        while let Some(mut chunk) = self.agents.links[node as usize].chunks.pop::<OutputChunk>()? {
            if let Some(warning) = chunk.warning.take() {
                self.warn(node, warning);
                continue;
            }
            if let Some(attempt) = chunk.pause {
                self.on_pause_marker(node, attempt);
                continue;
            }
            chunk.rank += self.agents.links[node as usize].first_rank;
            let written = self.output.push(chunk);
            self.check_written(written);
        }
        while let Some(ReportFrame { report }) = self.agents.links[node as usize].reports.pop()? {
            report.into_iter().for_each(|report| self.on_report(node, report));
        }
        Ok(())
    }

    fn lose_relay(&mut self, mut agents: Vec<u32>, is_down: bool) {
        let name = &self.agents.links[agents[0] as usize].name;
        let message =
            if is_down { format!("{name} is DOWN") } else { format!("the job's relay on {name} has ended") };
        agents.retain(|agent| self.agents.alive.contains(agent));
        self.periodic().into_iter().for_each(|own| own.has_lost_node |= is_down && !agents.is_empty());
        for agent in agents {
            self.lose_agent(agent, &TaskOutcome::Lost { message: message.clone() });
        }
        if self.aborted.is_none() {
            // The group's ranks had all ended, but their output may not have arrived.
            self.output.say(&format!("ssirun: {message}; output of other nodes may be missing"));
            self.has_lost_output = true;
        }
    }

    fn lose_agent(&mut self, node: u32, ending: &TaskOutcome) {
        self.periodic()
            .into_iter()
            .for_each(|own| own.has_lost_keeper |= matches!(ending, TaskOutcome::Lost { .. }));
        self.saving.iter_mut().for_each(|saving| saving.is_cut_short = true);
        self.drop_agent(node);
        for rank in self.agents.links[node as usize].ranks.clone() {
            self.handle(Event::Ended(rank, ending.clone(), RankPhase::Fresh));
        }
    }

    /// Drops an agent that has not exited cleanly, and writes its ranks' partial lines.
    fn drop_agent(&mut self, node: u32) {
        self.agents.forget(node);
        if self.saving.as_ref().is_some_and(Saving::is_resuming) {
            return;
        }
        for rank in self.agents.links[node as usize].ranks.clone() {
            for stderr in [false, true] {
                let written =
                    self.output.push(OutputChunk { rank, stderr, end: true, ..OutputChunk::default() });
                self.check_written(written);
            }
        }
    }

    /// Prints a warning, unless the same text was already printed for another node.
    fn warn(&mut self, agent: u32, text: String) {
        if self.warnings.insert(text.clone()) {
            self.output.say(&format!("ssirun: {}: {text}", self.agents.links[agent as usize].name));
        }
    }

    fn on_report(&mut self, node: u32, mut report: AgentReport) {
        let AgentLink { world, first_rank, .. } = self.agents.links[node as usize];
        self.saving.iter_mut().for_each(|saving| saving.note(node, &report, self.fences.has_open()));
        if let AgentReport::Exited(event)
        | AgentReport::NotStarted(event)
        | AgentReport::Aborted(event)
        | AgentReport::Broken(event)
        | AgentReport::Failed(event)
        | AgentReport::Bound(event) = &mut report
        {
            event.rank += first_rank;
        }
        self.messages += u64::from(!matches!(report, AgentReport::Exited(_)));
        if let AgentReport::Exited(event) | AgentReport::Aborted(event) | AgentReport::Broken(event) = &report
        {
            self.handle(Event::Started(event.rank, event.pid));
        }
        if matches!(report, AgentReport::Exited(_))
            && self.agents.links[node as usize].is_outside_step
            && !self.agents.is_muted
        {
            self.warn(node, "its ranks were outside Slurm's cgroups; upgrade and restart this node".into());
        }
        let name = &self.agents.links[node as usize].name;
        match report {
            AgentReport::StepHandled(()) => self.agents.links[node as usize].is_outside_step = false,
            AgentReport::Step(reply) => self.on_step_reply(node, reply),
            AgentReport::MasterPort(port) => {
                let is_of_world = |agent: &u32| self.agents.links[*agent as usize].world == world;
                let agents: Vec<u32> = self.agents.alive.iter().copied().filter(is_of_world).collect();
                self.agents.send(agents, AgentCommand::MasterPort(port));
            }
            AgentReport::Exited(event) => {
                if let Some(ending) = TaskOutcome::of(&StatusChange {
                    wait_status: event.code,
                    ended: true,
                    ..StatusChange::default()
                }) {
                    if self.plan.is_step && self.aborted.is_none() && ending.code() != 0 {
                        let how = match ending {
                            TaskOutcome::Killed { signal, .. } => pm::client::signal_text(signal).to_string(),
                            _ => format!("Exited with exit code {}", ending.code()),
                        };
                        self.output.say(&format!("srun: error: {name}: task {}: {how}", event.rank));
                    }
                    self.handle(Event::Ended(event.rank, ending, event.phase()));
                    self.release_slot(world);
                }
            }
            AgentReport::NotStarted(RankEvent { rank, code, text, .. }) => {
                let ending = TaskOutcome::NotStarted { code: code as u8, message: format!("{name}: {text}") };
                self.handle(Event::Ended(rank, ending, RankPhase::Fresh));
            }
            AgentReport::Joined(rank) => self.handle(Event::Joined(first_rank + rank)),
            AgentReport::Aborted(event) => {
                self.handle(Event::Abort(event.rank, event.code as u8, event.text))
            }
            AgentReport::Broken(event) => self.handle(Event::Broken(event.rank, event.text)),
            AgentReport::Failed(RankEvent { rank, code, text, .. }) => {
                self.fail(code as u8, format!("rank {rank}: {name}: {text}"))
            }
            AgentReport::Fence(part) => match self.fences.contribute(node, world, part, &self.worlds) {
                Ok(Some((fence, nodes))) => self.agents.send(nodes, AgentCommand::Fence(fence)),
                Ok(None) => {}
                Err(error) => self.fail(1, format!("{name}: {error}")),
            },
            AgentReport::ModexRequest(request) => match self.worlds.agent_of(request.member()) {
                Ok(owner) => self.agents.send([owner], AgentCommand::ModexRequest(Modex { node, ..request })),
                Err(_) => self
                    .agents
                    .send([node], AgentCommand::ModexReply(Modex { status: Modex::NOT_FOUND, ..request })),
            },
            AgentReport::Request(request) => self.on_request(node, request),
            AgentReport::ModexReply(reply) => self.agents.send([reply.node], AgentCommand::ModexReply(reply)),
            AgentReport::NameRequest(request) => match self.names.serve(&request.text) {
                Ok(text) => self.agents.send([node], AgentCommand::NameReply(RankEvent { text, ..request })),
                Err(why) => self.handle(Event::Broken(first_rank + request.rank, why)),
            },
            AgentReport::Bound(RankEvent { rank, text, .. }) => {
                self.bindings.insert(rank, format!("rank {rank} on {name}: {text}\n"));
                if world != 0 || self.bindings.len() >= self.plan.placement.len() {
                    let lines: String = std::mem::take(&mut self.bindings).into_values().collect();
                    self.output.outputs.push(
                        if self.plan.dry_run { STDOUT } else { STDERR },
                        lines.into(),
                        None,
                    );
                }
            }
            AgentReport::Warning(text) => self.warn(node, text),
            AgentReport::HostPid(pid) => self
                .attachment
                .iter_mut()
                .for_each(|attachment| attachment.track(self.agents.links[node as usize].node, pid)),
        }
    }
}

/// True if the task's node has died or hangs, whether or not the task had started.
fn tells_of_lost_node(news: &TaskEventKind) -> bool {
    match news {
        TaskEventKind::Failed(failed) => {
            failed.failure_kind() == pm::wire::FailureKind::Node
                && [libc::EHOSTDOWN, libc::EHOSTUNREACH, libc::ETIMEDOUT]
                    .contains(&failed.errno.cast_signed())
        }
        other => matches!(other, TaskEventKind::Lost(_)),
    }
}
