//! A job with `--every`: its anchors, and the recovery that turns it back into a saved job after it was lost.
//!
//! Invariant: while its ranks run, the record names a save and the anchor that has all changes since. The first start
//! counts as a save without images. Each run has anchors of its own, so a late recovery cannot touch a later run.

use super::directory::{self, JobRecord, Protection, anchor_path};
use super::{Checkpoint, CheckpointError, RecoveryError, logs};
use crate::LaunchSpec;
use crate::messages::say;
use pm::migrate::checkpoint::container::anchor::{Anchor, Recovery, RunId};
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::process::{Signal, getpid, kill_process};
use rustix::stdio::{dup2_stderr, dup2_stdout, stderr, stdout};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How often a job goes back to one save by itself.
const RETURNS_MAX: u32 = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

fn link_of(stream: BorrowedFd<'_>) -> PathBuf {
    format!("/proc/self/fd/{}", stream.as_raw_fd()).into()
}

/// Recovers the lost launches of a requeued batch `job` that have written to `log`. The queue calls this before it
/// or the script writes there again, which would count as another writer. The next `ssirun` reports any failure.
pub fn recover_for_log(log: &Path, job: &str) {
    for directory in logs::directories_of(log).iter().filter(|directory| directory.is_dir()) {
        if let Ok(checkpoint) = Checkpoint::open(directory, Default::default())
            && checkpoint.owner().is_some_and(|owner| owner.job() == job)
        {
            let _ = checkpoint.undo();
        }
    }
}

impl Checkpoint {
    /// Has the job saved at this `interval`, if there is one. No recovery undoes changes to the `kept` paths.
    #[doc(hidden)]
    pub fn saving_every(mut self, interval: Option<Duration>, kept: &[PathBuf]) -> Checkpoint {
        (self.interval, self.kept) = (interval, kept.iter().flat_map(std::path::absolute).collect());
        self
    }

    /// Whether the job that runs in a directory has `--every`; `None` if the caller cannot tell.
    #[doc(hidden)]
    pub fn is_protected_in(directory: &Path) -> Option<bool> {
        directory::peek(directory).map(|record| record.protection.is_some())
    }

    /// The number of ranks of each program, if an earlier run with `--every` is to be continued.
    #[doc(hidden)]
    pub fn protected_ranks(&self) -> Option<&[u32]> {
        Some(&self.record.as_ref()?.protection.as_ref()?.ranks)
    }

    /// True after a launch with `--every` that has lost some of its ranks.
    #[doc(hidden)]
    pub fn is_lost(&self) -> bool {
        self.run().loss.is_some()
    }

    /// True for a file that a recovery has left as it was.
    pub(crate) fn has_kept(&self, file: &Path) -> bool {
        let earlier = self.record.as_ref().and_then(|record| record.protection.as_ref());
        earlier.filter(|own| own.has_returned).zip(file.canonicalize().ok()).is_some_and(|(earlier, file)| {
            self.all_kept(earlier)
                .iter()
                .flat_map(|path| path.canonicalize())
                .any(|path| file.starts_with(path))
        })
    }

    /// The paths of `--keep` of this command, and of the run that was lost.
    fn all_kept(&self, lost: &Protection) -> Vec<PathBuf> {
        let earlier = lost.kept.iter().map(|path| PathBuf::from(OsStr::from_bytes(path)));
        earlier.filter(|path| !self.kept.contains(path)).chain(self.kept.clone()).collect()
    }

    fn is_on_filesystem(&self, file: &Path) -> bool {
        let device = self.path.metadata().ok().map(|found| found.dev());
        file.metadata().is_ok_and(|found| found.is_file() && Some(found.dev()) == device)
    }

    /// The files that are our standard output and error in a job of the cluster's queue.
    pub(crate) fn queue_logs(&self) -> Vec<PathBuf> {
        let links = [stdout(), stderr()].into_iter().map(link_of).filter(|_| self.caller.restarts.is_some());
        links.filter(|link| self.is_on_filesystem(link)).flat_map(|link| link.read_link()).collect()
    }

    /// Returns a new anchor, and what the record has to say of it.
    pub(crate) fn new_anchor(&self, launch: &LaunchSpec) -> io::Result<(Anchor, Protection)> {
        let number = directory::random();
        let anchor = Anchor::create(anchor_path(&self.path, number))?;
        let protection = Protection {
            anchor: number,
            anchor_inode: anchor.inode()?,
            kept: self.kept.iter().map(|path| path.as_os_str().as_bytes().into()).collect(),
            ranks: launch.apps.iter().map(|app| app.placement.len() as u32).collect(),
            ..Protection::default()
        };
        Ok((anchor, protection))
    }

    /// Begins a run, if the job has `--every`. Our standard streams are opened anew, because the filesystem knows the
    /// job's writes by their open file, which the shell shares with us.
    pub(super) fn protect(&self, launch: &LaunchSpec) -> Result<(), CheckpointError> {
        let earlier = self.record.as_ref().and_then(|record| record.protection.as_ref());
        if earlier.is_some_and(|earlier| earlier.has_returned) {
            self.announce_return(launch);
        }
        if self.interval.is_none() {
            return Ok(());
        }
        let failed = |source: io::Error| match Errno::from_io_error(&source) {
            Some(Errno::NOTTY | Errno::NOSYS) => RecoveryError::Unsupported(self.path.clone()).into(),
            Some(Errno::MEDIUMTYPE) => RecoveryError::OneCopy(self.path.clone()).into(),
            _ => CheckpointError::Directory { path: self.path.clone(), source },
        };
        let (anchor, protection) = self.new_anchor(launch).map_err(failed)?;
        // This refuses a list of paths that would be too long for a recovery.
        anchor.conflicts(&self.kept).and_then(|_| anchor.join_as_launcher(self.run_id)).map_err(failed)?;
        for stream in
            [stdout(), stderr()].into_iter().filter(|stream| self.is_on_filesystem(&link_of(*stream)))
        {
            let adopt = || {
                if rustix::fs::fcntl_getfl(stream)?.contains(OFlags::APPEND) {
                    let file = File::options().append(true).open(link_of(stream))?;
                    self.run_id.add_output(&file, true)?;
                    if stream.as_raw_fd() == 1 { dup2_stdout(file)? } else { dup2_stderr(file)? }
                }
                Ok(())
            };
            adopt().map_err(RecoveryError::Stream)?;
        }
        let returns = earlier.map_or(0, |earlier| earlier.returns);
        self.run().anchor = Some((anchor, Protection { returns, ..protection }));
        Ok(())
    }

    fn announce_return(&self, launch: &LaunchSpec) {
        let stored = directory::peek(&self.path).and_then(|record| record.protection);
        let is_elsewhere = launch.output_files[0].is_none() && !self.is_on_filesystem(&link_of(stdout()));
        let repeats = match stored.is_some_and(|stored| stored.has_left_stream) {
            true => {
                "; others have written to its standard output or error too, so its lines there will repeat"
            }
            false if is_elsewhere => {
                "; its standard output is no file on /ssi, so the lines since then will repeat"
            }
            false => "",
        };
        let goal = if self.saved().is_some() { "last save" } else { "start" };
        say(&format!("ssirun: the job and its files have gone back to its {goal}{repeats}"));
    }

    /// The run under which output files are to be opened, if the job has `--every`.
    pub(crate) fn protected_run(&self) -> Option<RunId> {
        self.interval.map(|_| self.run_id)
    }

    /// Recovers a launch that [`Checkpoint::is_lost`], and returns the directory for the next one.
    #[doc(hidden)]
    pub fn go_back(mut self) -> Result<Checkpoint, CheckpointError> {
        let cause = self.run().loss.take().unwrap_or_default();
        self.reload()?;
        let protection = self.record.as_mut().and_then(|record| record.protection.as_mut());
        let returns = protection.map_or(u32::MAX, |own| {
            own.returns += 1;
            own.returns
        });
        let undone = match &self.record {
            Some(record) if !self.needs_undo => self.store_recovered(record),
            _ => self.undo(),
        };
        // Any earlier, this line would be cut off, or count as another writer's.
        say(&cause);
        undone.and_then(|()| self.reload())?;
        match returns <= RETURNS_MAX {
            true => Ok(self),
            false => Err(RecoveryError::TooOften { path: self.path, returns }.into()),
        }
    }

    fn store_recovered(&self, record: &JobRecord) -> Result<(), CheckpointError> {
        self.store(record)
            .map_err(|error| CheckpointError::Directory { path: self.path.clone(), source: error.source })
    }

    /// Undoes the changes of a job that was lost, and records that it is saved.
    pub(super) fn undo(&self) -> Result<(), CheckpointError> {
        let Some(mut record) = self.record.clone().filter(|_| self.needs_undo) else { return Ok(()) };
        let protection = record.protection.get_or_insert_default();
        protection.has_left_stream = self.undo_files(protection)?;
        self.store_recovered(&record).map(|()| self.discard_except(record.saved.as_ref(), None))
    }

    /// Ends at a signal without a word, which would count as another writer's. SIGTERM asks for a saved job, which is
    /// what the recovery makes, so it stays pending.
    fn obey_signals(&self) {
        let caught = self.run().signals.as_mut().map(|signals| signals.take()).unwrap_or_default();
        for signal in caught {
            match signal {
                libc::SIGTERM => _ = kill_process(getpid(), Signal::TERM),
                libc::SIGINT | libc::SIGHUP | libc::SIGQUIT => std::process::exit(128 + signal),
                _ => {}
            }
        }
    }

    /// Returns true if a standard stream was not cut back.
    fn undo_files(&self, protection: &Protection) -> Result<bool, RecoveryError> {
        let path = self.path.clone();
        let failed = |source: io::Error| match Errno::from_io_error(&source) {
            Some(Errno::NOENT | Errno::IDRM) => RecoveryError::NoRecords(path.clone()),
            _ => RecoveryError::Failed { path: path.clone(), source },
        };
        let anchor = Anchor::open(anchor_path(&path, protection.anchor)).map_err(failed)?;
        let has_images = |saved: &directory::SavedJob| {
            (0..saved.names.len() as u32)
                .all(|number| directory::image_path(&path, saved.attempt, number).is_file())
        };
        let is_spent = anchor_path(&path, protection.anchor).metadata().map_err(failed)?.len() > 0
            || self.saved().is_some_and(|saved| self.is_spent(saved.attempt));
        if is_spent
            || anchor.inode().map_err(failed)? != protection.anchor_inode
            || !self.saved().is_none_or(has_images)
        {
            return Err(RecoveryError::NoRecords(path));
        }
        let kept = self.all_kept(protection);
        if io::stderr().is_terminal() {
            say("ssirun: waiting until all ranks of the last run are gone, and then undoing their changes");
        }
        loop {
            match anchor.recover(&kept) {
                Ok(Recovery::Done { has_left_stream }) => return Ok(has_left_stream),
                Ok(Recovery::Refused(conflicts)) => return Err(RecoveryError::Refused { path, conflicts }),
                Ok(Recovery::Overtaken(conflicts)) => {
                    return Err(RecoveryError::Overtaken { path, conflicts });
                }
                Err(error)
                    if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
                Err(error) => return Err(failed(error)),
            }
            self.obey_signals();
            std::thread::park_timeout(POLL_INTERVAL);
        }
    }
}
