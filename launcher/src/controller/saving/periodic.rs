//! The controller's part in `--every`: the saves after which the job runs on, and telling a loss from a result.

use super::Controller;
use crate::checkpoint::directory::{JobRecord, JobState, SavedJob};
use crate::checkpoint::machine::{Effect, Event, Outcome, StoreFailure};
use crate::checkpoint::{Checkpoint, conflict_lines};
use pm::migrate::checkpoint::container::anchor::Anchor;
use std::time::{Duration, Instant};

/// A save that has failed is tried again after this time, unless the interval is shorter.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
pub struct Periodic {
    interval: Duration,
    /// The save that the job would go back to; `None` for its start.
    pub save: Option<SavedJob>,
    pub due: Option<Instant>,
    /// When the save that is under way was asked for.
    began: Option<Instant>,
    /// The anchor of the save that has just been replaced.
    replaced: Option<Anchor>,
    /// The last warnings, which are not repeated.
    failure: Option<String>,
    conflicts: String,
    has_warned_of_pause: bool,
    pub has_lost_node: bool,
    pub has_lost_keeper: bool,
    /// A user, a time limit or the batch system has ended the job.
    pub is_stopped: bool,
}

impl Periodic {
    pub fn of(checkpoint: &Checkpoint) -> Option<Periodic> {
        let (interval, save) = (checkpoint.interval?, checkpoint.saved().cloned());
        let due = Instant::now().checked_add(interval).filter(|_| save.is_none());
        Some(Periodic { interval, save, due, ..Periodic::default() })
    }

    pub fn schedule(&mut self) {
        self.due = Instant::now().checked_add(self.interval);
    }
}

impl Controller<'_> {
    pub(in crate::controller) fn periodic(&mut self) -> Option<&mut Periodic> {
        self.saving.as_mut()?.periodic.as_mut()
    }

    /// True if a silent node must be waited for: should it be DOWN, the failure of a rank may only be its consequence.
    pub(in crate::controller) fn needs_all_answers(&self) -> bool {
        let periodic = self.saving.as_ref().and_then(|saving| saving.periodic.as_ref());
        periodic.is_some_and(|own| !own.is_stopped && !self.was_interrupted)
    }

    pub(in crate::controller) fn save_and_continue(&mut self) {
        let Some(periodic) = self.periodic() else {
            return self.apply_saving(vec![Effect::Answer(Err(
                "--continue needs a job that was started with --every".into(),
            ))]);
        };
        periodic.due = None;
        periodic.began.get_or_insert_with(Instant::now);
        self.drive_saving(Event::SaveAndContinue);
    }

    /// Commits the images of `attempt` together with a new anchor, while the job stands still.
    pub(super) fn advance(&mut self, attempt: u64) {
        let Some(checkpoint) = &self.launch.checkpoint else { return };
        let commit = || {
            let saved = self.saved_record(attempt)?.saved;
            let (anchor, protection) = checkpoint.new_anchor(self.launch).map_err(|error| StoreFailure {
                text: format!("cannot write to {}: {error}", checkpoint.path.display()),
                is_undecided: false,
            })?;
            self.store(JobRecord {
                saved: saved.clone(),
                protection: Some(protection.clone()),
                ..self.record(JobState::Running)
            })?;
            Ok((saved, anchor, protection))
        };
        let event = match commit() {
            Ok((saved, anchor, protection)) => {
                let joined = anchor.join_as_launcher(checkpoint.run_id);
                let replaced = checkpoint.run().anchor.replace((anchor, protection)).map(|(old, _)| old);
                if let Some(periodic) = self.periodic() {
                    (periodic.save, periodic.replaced) = (saved, replaced);
                }
                joined.map_or_else(
                    |error| Event::Unprotected(format!("its output could not be undone: {error}")),
                    |()| Event::Stored(Ok(())),
                )
            }
            Err(failure) => Event::Stored(Err(failure)),
        };
        self.drive_saving(event);
    }

    /// Removes all but the present save, once the ranks run again.
    pub(super) fn discard_replaced(&mut self) {
        let launch = self.launch;
        let Some((checkpoint, periodic)) = launch.checkpoint.as_ref().zip(self.periodic()) else { return };
        let conflicts = periodic.replaced.take().and_then(|anchor| anchor.conflicts(&checkpoint.kept).ok());
        checkpoint.discard_except(periodic.save.as_ref(), checkpoint.protection().map(|own| own.anchor));
        if let Some(lines) = conflicts.as_ref().filter(|all| all.count > 0).map(conflict_lines)
            && std::mem::replace(&mut periodic.conflicts, lines.clone()) != lines
        {
            self.say(&format!("warning: without --keep, these paths would have refused a recovery:{lines}"));
        }
    }

    /// Schedules the next save, if `answer` ends one after which the job was to run on.
    pub(super) fn conclude_periodic(&mut self, answer: &Result<(), String>) {
        let Some(periodic) = self.periodic() else { return };
        let Some(pause) = periodic.began.take().map(|began| began.elapsed()) else { return };
        let is_news = std::mem::replace(&mut periodic.failure, answer.clone().err()) != periodic.failure;
        periodic.schedule();
        if let Err(why) = answer {
            periodic.due = Some(Instant::now() + periodic.interval.min(RETRY_INTERVAL));
            if is_news {
                self.say(&format!("warning: the job cannot be saved, and runs on: {why}"));
            }
        } else if pause > periodic.interval / 10
            && !std::mem::replace(&mut periodic.has_warned_of_pause, true)
        {
            let seconds = pause.as_secs_f64();
            self.say(&format!(
                "warning: a save took {seconds:.1} s, over a tenth of the interval; raise --every"
            ));
        }
    }

    /// Once the keepers have ended: notes a loss, and keeps its cause for after the recovery.
    pub(super) fn judge_loss(&mut self) {
        let Some((saving, periodic)) =
            self.saving.as_ref().and_then(|own| Some((own, own.periodic.as_ref()?)))
        else {
            return;
        };
        let has_lost_ranks =
            periodic.has_lost_node || periodic.has_lost_keeper && saving.unstarted_ranks == 0;
        // The queue may be the first to notice. Its script must not go on as if the launch had failed.
        let is_requeued = saving.must_end && periodic.is_stopped;
        if (is_requeued || has_lost_ranks && self.needs_all_answers())
            && matches!(saving.outcome, None | Some(Outcome::NotResumed(_)))
        {
            saving.checkpoint.run().loss =
                self.verdict.take().or(Some("ssirun: the job has lost a node".into()));
        }
    }

    /// Returns the exit code unless the job has a result, which is then to be recorded. `code` is that of its ranks.
    pub(super) fn end_without_result(&self, code: u8) -> Option<u8> {
        let saving = self.saving.as_ref().filter(|saving| saving.periodic.is_some())?;
        let checkpoint = saving.checkpoint;
        match &saving.outcome {
            _ if checkpoint.is_lost() => return Some(u8::MAX),
            Some(Outcome::Undecided(_)) => return Some(code),
            Some(_) => {
                checkpoint.discard_unrecorded();
                return Some(code);
            }
            None if self.needs_all_answers() => match self.output.sync() {
                Ok(()) => return None,
                Err(error) => crate::messages::say(&format!("ssirun: {error}")),
            },
            None => {}
        }
        let directory = checkpoint.path.display();
        crate::messages::say(&format!(
            "ssirun: the same command takes the job and its files back to its last save; \
             remove {directory} to keep them as they are"
        ));
        Some(code.max(1))
    }
}
