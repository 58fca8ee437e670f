//! Connects the [`SaveMachine`] of a job with `--checkpoint` to its keepers, its output and its directory.
//!
//! The controller's own state follows from the agents' reports. So those are saved, and a resume handles them again.

mod periodic;

use super::Controller;
use crate::checkpoint::directory::{JobRecord, JobState, PastReport, Protection, SavedJob, random};
use crate::checkpoint::machine::{Effect, Event, Outcome, SaveMachine, StoreFailure};
use crate::checkpoint::{Checkpoint, SAVED, start};
use crate::protocol::saving::{Obstacle, Step, StepOrder, StepReply};
use crate::protocol::{AgentCommand, AgentReport, CollectiveKind, LaunchPlan, Operation, ReportFrame};
use crate::registry::SaveStatus;
use base::Time;
use periodic::Periodic;
use std::collections::{BTreeMap, HashMap};
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// How many reasons for its delay one save prints. Those that name a port or a file may differ in each attempt.
const DELAYS_MAX: usize = 8;

/// What the controller of a job with `--checkpoint` keeps.
pub struct Saving<'a> {
    checkpoint: &'a Checkpoint,
    machine: SaveMachine,
    /// Set for a job with `--every`.
    periodic: Option<Periodic>,
    /// A command may be waiting for the next answer.
    pub is_awaited: bool,
    /// The first effects of a resume.
    first_effects: Vec<Effect>,
    history: Vec<PastReport>,
    /// The ranks have used the name service, whose waits and timeouts a replay would not repeat.
    uses_names: bool,
    /// How many of its two pause markers have come, by agent and attempt.
    markers: HashMap<(u32, u64), u8>,
    /// The agents' replies to [`Step::Write`].
    images: BTreeMap<u32, StepReply>,
    unstarted_ranks: usize,
    status: SaveStatus,
    is_asked_to_save: bool,
    /// SIGHUP has come during a save.
    is_hung_up: bool,
    /// The job may not run on if the save fails.
    must_end: bool,
    wants_requeue: bool,
    /// The job has been cancelled, or has lost an agent.
    pub is_cut_short: bool,
    /// The last obstacle that was printed.
    told: Option<String>,
    /// The reasons that were printed for the delay of the present save.
    delays: Vec<String>,
    /// When a save was first asked for after the end of all ranks.
    late_request: Option<Time>,
    outcome: Option<Outcome>,
}

impl<'a> Saving<'a> {
    pub fn new(checkpoint: &'a Checkpoint, plan: &LaunchPlan) -> Saving<'a> {
        let names = plan.nodes.iter().map(|node| node.name.clone()).collect();
        let (machine, first_effects) = match checkpoint.saved() {
            Some(saved) => SaveMachine::resume(names, saved.attempt),
            None => (SaveMachine::new(names, random()), Vec::new()),
        };
        let status = SaveStatus {
            directory: checkpoint.path.as_os_str().as_bytes().into(),
            saves: checkpoint.record.as_ref().map_or(0, |record| record.saves),
            ..SaveStatus::default()
        };
        Saving {
            checkpoint,
            machine,
            first_effects,
            periodic: Periodic::of(checkpoint),
            is_awaited: false,
            history: Vec::new(),
            uses_names: false,
            markers: HashMap::new(),
            images: BTreeMap::new(),
            unstarted_ranks: 0,
            status,
            is_asked_to_save: false,
            is_hung_up: false,
            must_end: false,
            wants_requeue: false,
            is_cut_short: false,
            told: None,
            delays: Vec::new(),
            late_request: None,
            outcome: None,
        }
    }

    pub fn status(&self) -> SaveStatus {
        self.status.clone()
    }

    /// True while nothing may be added to the ranks' output, because it may be saved as it is.
    pub fn holds_output(&self) -> bool {
        !self.machine.is_running()
    }

    /// True while the job's partial lines belong to its checkpoint, and not to this run.
    pub fn is_resuming(&self) -> bool {
        self.machine.is_resuming()
    }

    /// Takes note of a report before the controller handles it. `has_open_fence` is about the earlier ones.
    pub fn note(&mut self, agent: u32, report: &AgentReport, has_open_fence: bool) {
        if matches!(report, AgentReport::Fence(_)) && !has_open_fence {
            // Of completed fences, only the number of groups matters.
            self.history.retain_mut(|past| match &mut past.frame.report {
                Some(AgentReport::Fence(fence)) => {
                    fence.data.clear();
                    fence.kind() == CollectiveKind::GroupConstruct
                }
                _ => true,
            });
        }
        match report {
            AgentReport::Joined(_) | AgentReport::Exited(_) | AgentReport::Fence(_) => {
                self.history.push(PastReport { agent, frame: ReportFrame { report: Some(report.clone()) } })
            }
            AgentReport::Request(request) if matches!(request.operation, Some(Operation::Spawn(_))) => {}
            AgentReport::Request(_) | AgentReport::NameRequest(_) => self.uses_names = true,
            AgentReport::NotStarted(_) => self.note_unstarted(1),
            _ => {}
        }
    }

    pub fn note_unstarted(&mut self, ranks: usize) {
        self.unstarted_ranks += ranks;
    }
}

impl Controller<'_> {
    /// Says what the flag does, and for a saved job restores our own state and has the keepers restore theirs.
    pub(super) fn begin_saving(&mut self) {
        let Some(saving) = &mut self.saving else { return };
        let (checkpoint, effects) = (saving.checkpoint, std::mem::take(&mut saving.first_effects));
        let Some(saved) = checkpoint.saved() else {
            return self.say(
                "--checkpoint: the ranks use TCP and shared memory, \
                             and have a network and a /tmp of their own",
            );
        };
        // The agents have had their answers.
        self.agents.is_muted = true;
        for PastReport { agent, frame } in saved.history.clone() {
            frame.report.into_iter().for_each(|report| self.on_report(agent, report));
        }
        self.agents.is_muted = false;
        self.apply_saving(effects);
    }

    /// Writes a message of ours between the ranks' lines.
    fn say(&mut self, text: &str) {
        self.output.say(&format!("ssirun: {text}"));
    }

    /// Returns false if the job has no checkpoint directory, or is being aborted.
    pub(super) fn request_save(&mut self, is_check: bool, wants_requeue: bool) -> bool {
        let now = self.now();
        let Some(saving) =
            self.saving.as_mut().filter(|saving| self.aborted.is_none() || saving.outcome.is_some())
        else {
            return false;
        };
        saving.is_asked_to_save |= !is_check;
        saving.is_awaited = true;
        if self.code.is_some() && saving.outcome.is_none() {
            // The ranks' result stands. Only processes that they have left behind can keep the job from ending.
            if let Some(first) = saving.late_request {
                return !saving.must_end || now.since(first) <= self.plan.kill_grace().max(crate::KILL_GRACE);
            }
            if !is_check {
                saving.late_request = Some(now);
                self.say("the job is not saved, because all of its ranks have ended");
            }
            return true;
        }
        if wants_requeue && !std::mem::replace(&mut saving.wants_requeue, true) {
            saving.machine.persist_until(now + self.plan.kill_grace());
            // Stopped ranks cannot be saved, and this job has no time to wait for whoever has stopped them.
            if saving.machine.is_running() {
                if saving.told.is_none() {
                    self.say(
                        "saving the job for the queue; its work is lost if it is killed before that is done",
                    );
                }
                self.forward(libc::SIGCONT);
            }
        }
        self.drive_saving(Event::Request { is_check });
        true
    }

    /// As [`Controller::request_save`], but a failure cancels the job.
    pub(super) fn save_before_end(&mut self) -> bool {
        self.saving.iter_mut().for_each(|saving| saving.must_end = true);
        self.request_save(false, true)
    }

    /// Returns true if a save is under way. The end of a session sends SIGHUP right after SIGTERM.
    pub(super) fn defer_hangup(&mut self) -> bool {
        let saving = self.saving.as_mut().filter(|saving| saving.is_asked_to_save);
        saving.map(|saving| saving.is_hung_up = true).is_some()
    }

    pub(super) fn on_pause_marker(&mut self, agent: u32, attempt: u64) {
        self.saving.iter_mut().for_each(|saving| *saving.markers.entry((agent, attempt)).or_default() += 1);
    }

    pub(super) fn on_step_reply(&mut self, agent: u32, reply: StepReply) {
        match (reply.step(), &mut self.saving) {
            (Step::Pause, _) => return self.on_pause_marker(agent, reply.attempt),
            (Step::Write, Some(saving)) => drop(saving.images.insert(agent, reply.clone())),
            _ => {}
        }
        self.drive_saving(Event::Reply(agent, reply));
    }

    pub(super) fn saving_deadline(&self) -> Option<Instant> {
        let saving = self.saving.as_ref()?;
        let due = saving.periodic.as_ref().and_then(|periodic| periodic.due);
        saving.machine.deadline().map(|at| self.start + at.since(Time(0))).into_iter().chain(due).min()
    }

    /// An agent counts as paused once all that it has sent is written.
    pub(super) fn tick_saving(&mut self) {
        let Some(saving) = &mut self.saving else { return };
        let is_written = !self.output.outputs.is_waiting();
        let paused: Vec<_> = saving.markers.extract_if(|_, count| is_written && *count == 2).collect();
        let text = "it has published or looked up names, as MPI_Comm_connect and MPI_Comm_accept do";
        let obstacle = saving.uses_names.then(|| Obstacle { text: text.into(), is_transient: false });
        for ((agent, attempt), _) in paused {
            let reply =
                StepReply { obstacle: obstacle.clone(), ..StepOrder::new(Step::Pause, attempt).reply() };
            self.drive_saving(Event::Reply(agent, reply));
        }
        if self.periodic().and_then(|periodic| periodic.due).is_some_and(|due| due <= Instant::now()) {
            self.save_and_continue();
        }
        self.drive_saving(Event::Tick);
    }

    fn drive_saving(&mut self, event: Event) {
        let (now, is_ending) = (self.now(), self.aborted.is_some() || self.code.is_some());
        let Some(saving) = &mut self.saving else { return };
        let event = if is_ending && !matches!(event, Event::Stored(_) | Event::Unprotected(_)) {
            Event::Ending
        } else {
            event
        };
        let effects = saving.machine.handle(now, event);
        self.apply_saving(effects);
    }

    fn apply_saving(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            if let Effect::Answer(answer) = &effect {
                self.conclude_periodic(answer);
            }
            let Some(saving) = &mut self.saving else { return };
            match effect {
                Effect::Order(agent, order) => {
                    let anchor = saving.checkpoint.protection().map(|own| own.anchor);
                    self.agents.send([agent], AgentCommand::Step(StepOrder { anchor, ..order }))
                }
                Effect::Advance(attempt) => self.advance(attempt),
                Effect::Commit(attempt) => {
                    let stored = self.saved_record(attempt).and_then(|record| self.store(record));
                    self.drive_saving(Event::Stored(stored));
                }
                Effect::Claim => {
                    saving.periodic.iter_mut().for_each(Periodic::schedule);
                    let saved = saving.periodic.as_ref().and_then(|periodic| periodic.save.clone());
                    let protection = saving.checkpoint.protection();
                    let stored =
                        self.store(JobRecord { saved, protection, ..self.record(JobState::Running) });
                    self.drive_saving(Event::Stored(stored));
                }
                Effect::DiscardImages => {
                    // Removing large files takes a while, and the ranks need not wait for it.
                    self.agents.flush(false);
                    self.agents.tasks.flush(super::FLUSH_TIMEOUT);
                    if saving.periodic.is_some() {
                        self.discard_replaced();
                        continue;
                    }
                    saving.checkpoint.discard_except(None, None);
                    // The agents of a resumed job may be running the copy of the program.
                    if saving.checkpoint.saved().is_none() {
                        saving.checkpoint.discard_all();
                    }
                }
                Effect::Delayed(why) => {
                    let is_known = saving.delays.iter().chain(&saving.told).any(|told| *told == why);
                    if saving.is_asked_to_save && !is_known && saving.delays.len() < DELAYS_MAX {
                        saving.delays.push(why.clone());
                        self.say(&format!("the job is not saved yet: {why}"));
                    }
                }
                Effect::Answer(_) if !saving.is_awaited => {}
                Effect::Answer(answer) => {
                    saving.is_awaited = false;
                    saving.delays.clear();
                    // The queue asks again and again before a time limit.
                    let is_known = saving.wants_requeue
                        && !saving.must_end
                        && saving.told.as_ref() == answer.as_ref().err();
                    (saving.status.answers, saving.status.obstacle) =
                        (saving.status.answers + 1, answer.clone().err());
                    self.registration.set_save_status(saving.status());
                    saving.wants_requeue = false;
                    let (is_hung_up, must_end) = (std::mem::take(&mut saving.is_hung_up), saving.must_end);
                    if let (true, Err(why)) =
                        (std::mem::take(&mut saving.is_asked_to_save) && !is_known, answer)
                    {
                        saving.told = Some(why.clone());
                        let sequel = if is_hung_up || must_end { "" } else { ", and runs on" };
                        self.say(&format!("the job cannot be saved{sequel}: {why}"));
                    }
                    if must_end {
                        self.cancel();
                    } else if is_hung_up {
                        self.on_signal(libc::SIGHUP);
                    }
                }
                Effect::Over(outcome) => {
                    saving.outcome = Some(outcome);
                    self.output.forget_unfinished();
                    self.code.get_or_insert(SAVED);
                }
            }
        }
    }

    fn record(&self, state: JobState) -> JobRecord {
        let saves = self.saving.as_ref().map_or(0, |saving| saving.status.saves);
        JobRecord {
            state: state.into(),
            command: start::command_of(self.launch),
            saves,
            owner: self.saving.as_ref().map(|saving| saving.checkpoint.next_owner()),
            ..JobRecord::default()
        }
    }

    fn saved_record(&self, attempt: u64) -> Result<JobRecord, StoreFailure> {
        let failed = |text: String| StoreFailure { text, is_undecided: false };
        let (saving, container) =
            self.saving.as_ref().zip(self.plan.container.as_ref()).ok_or(failed(String::new()))?;
        if let Some(record) = &saving.checkpoint.record
            && record.saved.as_ref().is_some_and(|saved| saved.attempt == attempt)
        {
            return Ok(record.clone());
        }
        let saved = SavedJob {
            job: self.plan.job,
            attempt,
            placement: self.plan.placement.clone(),
            names: container.network.members.iter().map(|member| member.name.clone()).collect(),
            clocks: saving.images.values().map(|reply| reply.clocks.clone().unwrap_or_default()).collect(),
            history: saving.history.clone(),
            image_inode: saving
                .checkpoint
                .image_inode(attempt)
                .map_err(|error| failed(format!("cannot find the image: {error}")))?,
            output: self.output.save(&saving.checkpoint.path).map_err(|error| failed(error.to_string()))?,
        };
        let protection = saving.checkpoint.protection().map(|own| Protection { returns: 0, ..own });
        Ok(JobRecord {
            saves: saving.status.saves + 1,
            protection,
            saved: Some(saved),
            ..self.record(JobState::Saved)
        })
    }

    fn store(&self, record: JobRecord) -> Result<(), StoreFailure> {
        let Some(Saving { checkpoint, .. }) = &self.saving else { return Ok(()) };
        checkpoint.store(&record).map_err(|error| StoreFailure {
            text: format!("cannot write to {}: {}", checkpoint.path.display(), error.source),
            is_undecided: error.is_undecided,
        })
    }

    /// Once the keepers have ended: returns the exit code if the job was saved or was not resumed, and sets the last
    /// message.
    pub(super) fn saving_exit_code(&mut self) -> Option<u8> {
        self.drive_saving(Event::Ending);
        self.judge_loss();
        let saving = self.saving.as_ref().filter(|saving| !saving.checkpoint.is_lost())?;
        let (directory, outcome) = (saving.checkpoint.path.display(), saving.outcome.as_ref()?);
        let is_saved = matches!(outcome, Outcome::Saved | Outcome::StillSaved);
        saving.checkpoint.wants_requeue.store(is_saved && saving.wants_requeue, Ordering::Relaxed);
        let size = saving.images.values().map(|reply| reply.image_bytes).sum::<u64>().div_ceil(1 << 20);
        let text = match outcome {
            Outcome::Saved => {
                format!("the job is saved in {directory} ({size} MiB); the same command resumes it")
            }
            Outcome::StillSaved => format!("the job stays saved in {directory}; the same command resumes it"),
            Outcome::NotResumed(Some(why)) => format!("cannot resume the job of {directory}: {why}"),
            Outcome::NotResumed(None) => {
                let cause = self.verdict.take().map(|cause| cause + "\n").unwrap_or_default();
                self.verdict = Some(format!("{cause}ssirun: the job stays saved in {directory}"));
                return Some(self.code.filter(|code| *code != SAVED).unwrap_or(u8::MAX));
            }
            Outcome::Undecided(why) => {
                format!("the job has ended, and the same command tells whether it was saved: {why}")
            }
        };
        self.verdict = Some(format!("ssirun: {text}"));
        Some(if is_saved { SAVED } else { u8::MAX })
    }

    /// Records the exit code of a job that has run to its end, and returns ours. One whose ranks never started may be
    /// tried again.
    pub(super) fn record_end(&self, mut code: u8) -> u8 {
        if let Some(code) = self.end_without_result(code) {
            return code;
        }
        let Some(saving) = self.saving.as_ref().filter(|saving| saving.outcome.is_none()) else {
            return code;
        };
        if code == SAVED {
            // A batch script would requeue it for ever.
            crate::messages::say(&format!(
                "ssirun: the job has ended with code {SAVED}, which stands for a save here, so the code is 1"
            ));
            code = 1;
        }
        // A job with `--every` needs its save until its end is recorded.
        if saving.periodic.is_none() {
            saving.checkpoint.discard_all();
            saving.checkpoint.claim_logs();
        }
        let recorded = match saving.unstarted_ranks >= self.plan.placement.len() && saving.status.saves == 0 {
            true => saving.checkpoint.forget().map_err(|error| error.to_string()),
            false => self
                .store(JobRecord {
                    code: code.into(),
                    was_cut_short: saving.is_cut_short && code != 0,
                    ..self.record(JobState::Finished)
                })
                .map_err(|error| error.text),
        };
        if let Err(why) = recorded {
            crate::messages::say_last(&format!("ssirun: the job's end is not recorded: {why}"));
        } else if saving.periodic.is_some() {
            saving.checkpoint.discard_except(None, None);
            saving.checkpoint.discard_all();
            saving.checkpoint.claim_logs();
        }
        code
    }
}
