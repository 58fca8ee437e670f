//! A job's checkpoint directory. The messages here are stored: their tags never change.
//!
//! | file | content |
//! |---|---|
//! | `ssi-lock` | nothing; the job's `ssirun` holds a `flock` on it |
//! | `ssi-job` | the [`JobRecord`] |
//! | `ssi-input` | a copy of the standard input |
//! | `ssi-image-ATTEMPT-N` | the image of container N |
//! | `ssi-anchor-NUMBER` | nothing; the filesystem keeps undo records for it |
//! | `ssi-program-DIGEST` | a copy of the program that the agents run |

use super::CheckpointError;
use super::owner::Owner;
use crate::protocol::ReportFrame;
use base::NodeId;
use pm::client::CaughtSignals;
use pm::migrate::checkpoint::container::anchor::{Anchor, RunId};
use pm::migrate::checkpoint::container::{self, FileMark, PROGRAM_PREFIX, StoreError};
use pm::wire::ProcessClocks;
use prost::{Enumeration, Message};
use rustix::fs::FlockOperation;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

const LOCK: &str = "ssi-lock";
const RECORD: &str = "ssi-job";
/// An empty file by which release 0.4 has marked a job that still needs its logs.
pub const UNFINISHED: &str = "ssi-unfinished";
const ANCHOR_PREFIX: &str = "ssi-anchor-";
const IMAGE_PREFIX: &str = "ssi-image-";
/// What an image or anchor begins with once it must not be used. A hard link or the trash may still have it.
const SPENT: [u8; 8] = *b"ssispent";
pub const INPUT: &str = "ssi-input";

pub fn random() -> u64 {
    use std::hash::BuildHasher;
    std::hash::RandomState::new().hash_one(0)
}

pub fn anchor_path(directory: &Path, number: u64) -> PathBuf {
    directory.join(format!("{ANCHOR_PREFIX}{number:x}"))
}

pub fn image_path(directory: &Path, attempt: u64, container: u32) -> PathBuf {
    directory.join(format!("{IMAGE_PREFIX}{attempt:x}-{container}"))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum JobState {
    Running = 0,
    Saved = 1,
    Finished = 2,
}

#[derive(Clone, PartialEq, Message)]
pub struct JobRecord {
    #[prost(enumeration = "JobState", tag = "1")]
    pub state: i32,
    /// The words that a resume must repeat.
    #[prost(bytes = "vec", repeated, tag = "2")]
    pub command: Vec<Vec<u8>>,
    /// How often the job has been saved.
    #[prost(uint64, tag = "3")]
    pub saves: u64,
    /// The exit code of a finished job.
    #[prost(uint32, tag = "4")]
    pub code: u32,
    #[prost(message, optional, tag = "5")]
    pub saved: Option<SavedJob>,
    /// Release 0.3 has recorded none.
    #[prost(message, optional, tag = "6")]
    pub owner: Option<Owner>,
    /// A finished job was cancelled or has lost a node, so its exit code is not its program's result.
    #[prost(bool, tag = "7")]
    pub was_cut_short: bool,
    /// Set for a job with `--every`, which has its save also while it runs. Without a save it begins at its start.
    #[prost(message, optional, tag = "8")]
    pub protection: Option<Protection>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Protection {
    /// While the job runs, the number in the name of its anchor.
    #[prost(uint64, tag = "1")]
    pub anchor: u64,
    #[prost(uint64, tag = "2")]
    pub anchor_inode: u64,
    /// The absolute paths of `--keep`.
    #[prost(bytes = "vec", repeated, tag = "3")]
    pub kept: Vec<Vec<u8>>,
    /// The number of ranks of each program, which fewer nodes must not change.
    #[prost(uint32, repeated, tag = "4")]
    pub ranks: Vec<u32>,
    /// How often the job has gone back to this save by itself.
    #[prost(uint32, tag = "5")]
    pub returns: u32,
    /// The job is saved because it was recovered.
    #[prost(bool, tag = "6")]
    pub has_returned: bool,
    /// That recovery has not cut back its standard output or error.
    #[prost(bool, tag = "7")]
    pub has_left_stream: bool,
}

/// What changes during a launch with `--every`.
#[derive(Debug, Default)]
pub struct ProtectedRun {
    /// The anchor that `ssirun` has joined.
    pub anchor: Option<(Anchor, Protection)>,
    /// The message that says why the job was lost.
    pub loss: Option<String>,
    /// They pass from a lost launch to the next, so that none is missed in between.
    pub signals: Option<CaughtSignals>,
}

/// What `ssirun` itself knows of a saved job.
#[derive(Clone, PartialEq, Message)]
pub struct SavedJob {
    #[prost(uint64, tag = "1")]
    pub job: u64,
    /// The attempt whose images were committed.
    #[prost(uint64, tag = "2")]
    pub attempt: u64,
    /// The container of each rank.
    #[prost(uint32, repeated, tag = "3")]
    pub placement: Vec<u32>,
    /// The host name of each container.
    #[prost(string, repeated, tag = "4")]
    pub names: Vec<String>,
    #[prost(message, repeated, tag = "5")]
    pub clocks: Vec<ProcessClocks>,
    /// The reports from which the controller's state follows.
    #[prost(message, repeated, tag = "6")]
    pub history: Vec<PastReport>,
    #[prost(message, required, tag = "7")]
    pub output: SavedOutput,
    /// The inode of the first image. A resume removes that, so no copy of the directory has it.
    #[prost(uint64, tag = "8")]
    pub image_inode: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct PastReport {
    #[prost(uint32, tag = "1")]
    pub agent: u32,
    #[prost(message, required, tag = "2")]
    pub frame: ReportFrame,
}

#[derive(Clone, PartialEq, Message)]
pub struct SavedOutput {
    /// What `%j` stands for in the names of output files.
    #[prost(string, tag = "1")]
    pub job: String,
    /// One for each destination.
    #[prost(message, repeated, tag = "2")]
    pub lines: Vec<UnfinishedLines>,
    #[prost(message, repeated, tag = "3")]
    pub marks: Vec<FileMark>,
}

/// The state of a `LineMux`.
#[derive(Clone, PartialEq, Message)]
pub struct UnfinishedLines {
    #[prost(uint32, optional, tag = "1")]
    pub open: Option<u32>,
    #[prost(btree_map = "uint32, bytes", tag = "2")]
    pub held: BTreeMap<u32, Vec<u8>>,
}

/// The locked checkpoint directory of a job, for [`crate::LaunchSpec::checkpoint`].
#[derive(Debug)]
pub struct Checkpoint {
    pub(crate) path: PathBuf,
    /// The record as it was found, unless that is `abandoned`.
    pub(crate) record: Option<JobRecord>,
    /// The record of an earlier run of the caller's batch job, which was neither saved nor completed.
    pub(crate) abandoned: Option<JobRecord>,
    pub(crate) caller: Owner,
    pub(crate) addresses: BTreeMap<NodeId, IpAddr>,
    pub(crate) wants_requeue: AtomicBool,
    pub(crate) may_be_copy: bool,
    /// The job was lost, and `record` is what the directory will say after the recovery.
    pub(crate) needs_undo: bool,
    pub(crate) interval: Option<Duration>,
    pub(crate) kept: Vec<PathBuf>,
    pub(crate) run_id: RunId,
    run: Mutex<ProtectedRun>,
    _lock: File,
}

fn entries(directory: &Path, prefix: &str) -> impl Iterator<Item = PathBuf> {
    let all = directory.read_dir().into_iter().flatten().flatten();
    all.filter(|entry| entry.file_name().as_encoded_bytes().starts_with(prefix.as_bytes()))
        .map(|entry| entry.path())
}

fn load(directory: &Path) -> Result<Option<JobRecord>, CheckpointError> {
    let Some(bytes) = container::load_record(&directory.join(RECORD))? else { return Ok(None) };
    let record = JobRecord::decode(&bytes[..]).ok().filter(|record| JobState::try_from(record.state).is_ok());
    record.map(Some).ok_or_else(|| CheckpointError::Newer(directory.into()))
}

pub fn peek(directory: &Path) -> Option<JobRecord> {
    JobRecord::decode(&container::peek_record(&directory.join(RECORD))?[..]).ok()
}

/// False only if the directory is known to have no job, or a finished one.
pub fn may_be_unfinished(directory: &Path) -> bool {
    !load(directory).is_ok_and(|record| record.is_none_or(|record| record.state() == JobState::Finished))
}

impl Checkpoint {
    /// Creates the directory if it is missing, locks it, and reads its record. `addresses` are those of the cluster's
    /// nodes.
    ///
    /// # Errors
    /// It cannot be written, is in use, or has a damaged record.
    pub fn open(path: &Path, addresses: BTreeMap<NodeId, IpAddr>) -> Result<Checkpoint, CheckpointError> {
        let lock = || {
            std::fs::create_dir_all(path)?;
            let lock = File::options().append(true).create(true).mode(0o600).open(path.join(LOCK))?;
            rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive)?;
            io::Result::Ok((path.canonicalize()?, lock))
        };
        let (path, _lock) = lock().map_err(|source| match source.kind() {
            io::ErrorKind::WouldBlock => CheckpointError::InUse(path.into()),
            _ => CheckpointError::Directory { path: path.into(), source },
        })?;
        let mut checkpoint = Checkpoint {
            record: None,
            abandoned: None,
            caller: Owner::of_caller(),
            path,
            addresses,
            wants_requeue: AtomicBool::new(false),
            may_be_copy: false,
            needs_undo: false,
            interval: None,
            kept: Vec::new(),
            run_id: RunId(0),
            run: Mutex::default(),
            _lock,
        };
        checkpoint.reload().map(|()| checkpoint)
    }

    /// Reads the record for a new launch.
    pub(crate) fn reload(&mut self) -> Result<(), CheckpointError> {
        self.run().anchor = None;
        (self.record, self.needs_undo, self.run_id) = (load(&self.path)?, false, RunId(random().max(1)));
        if let Some(record) = self.record.as_mut().filter(|record| record.state() == JobState::Running)
            && let Some(protection) = &mut record.protection
        {
            (protection.has_returned, self.needs_undo) = (true, true);
            record.set_state(JobState::Saved);
        }
        self.abandoned = self.record.take_if(|record| {
            (record.state() == JobState::Running || record.was_cut_short)
                && record.owner.as_ref().is_some_and(|owner| self.caller.is_rerun_of(owner))
        });
        Ok(())
    }

    pub(crate) fn run(&self) -> MutexGuard<'_, ProtectedRun> {
        self.run.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What the record has to say of the present launch, if that has `--every`.
    pub(crate) fn protection(&self) -> Option<Protection> {
        self.run().anchor.as_ref().map(|(_, protection)| protection.clone())
    }

    /// Replaces the nodes' addresses, once it is known which nodes the job gets.
    #[doc(hidden)]
    pub fn set_addresses(&mut self, addresses: BTreeMap<NodeId, IpAddr>) {
        self.addresses = addresses;
    }

    /// With `is_allowed`, a copy of a saved job is resumed too. The caller vouches that no other copy ever is.
    pub fn allowing_copy(self, is_allowed: bool) -> Checkpoint {
        Checkpoint { may_be_copy: is_allowed, ..self }
    }

    /// How often the job of a directory has been saved; `None` if the caller cannot tell.
    pub fn saves_in(directory: &Path) -> Option<u64> {
        peek(directory).map(|record| record.saves)
    }

    pub(crate) fn owner(&self) -> Option<&Owner> {
        self.record.as_ref()?.owner.as_ref()
    }

    /// The owner to record from now on.
    pub(crate) fn next_owner(&self) -> Owner {
        self.caller.succeeding(self.owner().unwrap_or(&self.caller))
    }

    /// True if a directory beside this one holds a saved launch of the same batch job.
    pub(crate) fn has_saved_sibling(&self, owner: &Owner) -> bool {
        let siblings = entries(self.path.parent().unwrap_or(&self.path), "").filter_map(|path| peek(&path));
        let mut owners =
            siblings.filter(|record| record.state() == JobState::Saved).filter_map(|record| record.owner);
        owners.any(|other| other.has_job_of(owner))
    }

    /// Refuses a directory to which another job of the cluster's queue will return. `returns` tells that from the job's
    /// id, and from how often it had been run again when it last had the directory.
    #[doc(hidden)]
    pub fn check_unclaimed(&self, returns: impl FnOnce(&str, u32) -> bool) -> Result<(), CheckpointError> {
        match self.owner().filter(|owner| owner.job() != self.caller.job()) {
            Some(owner) if owner.restarts.is_some_and(|restarts| returns(owner.job(), restarts)) => {
                Err(CheckpointError::Requeued { path: self.path.clone(), owner: owner.name() })
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn saved(&self) -> Option<&SavedJob> {
        self.record.as_ref().filter(|record| record.state() == JobState::Saved)?.saved.as_ref()
    }

    /// On how many nodes the saved job ran, if there is one. Ranks that shared a node stay together.
    pub fn saved_nodes(&self) -> Option<u32> {
        self.saved().map(|saved| saved.names.len() as u32)
    }

    /// True after a launch that was saved for the time limit of its batch job, or for a drain.
    pub fn wants_requeue(&self) -> bool {
        self.wants_requeue.load(Ordering::Relaxed)
    }

    pub(crate) fn image_inode(&self, attempt: u64) -> io::Result<u64> {
        image_path(&self.path, attempt, 0).metadata().map(|found| found.ino())
    }

    pub(crate) fn store(&self, record: &JobRecord) -> Result<(), StoreError> {
        container::store_record(&self.path.join(RECORD), &record.encode_to_vec())
    }

    /// How much of a save has been written to a directory.
    pub fn image_bytes_in(directory: &Path) -> u64 {
        entries(directory, IMAGE_PREFIX)
            .filter_map(|path| path.metadata().ok())
            .map(|found| found.len())
            .sum()
    }

    /// True if the job has gone on from this image already.
    pub(crate) fn is_spent(&self, attempt: u64) -> bool {
        let (mut start, image) = ([0; SPENT.len()], File::open(image_path(&self.path, attempt, 0)));
        image.and_then(|image| image.read_exact_at(&mut start, 0)).is_ok() && start == SPENT
    }

    /// Removes what the record of a saved job does not name.
    pub(crate) fn discard_unrecorded(&self) {
        if let Some(record) = peek(&self.path).filter(|record| record.state() == JobState::Saved) {
            self.discard_except(record.saved.as_ref(), None);
        }
    }

    /// Removes all other images and anchors. The record has no use for them already, so errors are ignored.
    pub(crate) fn discard_except(&self, save: Option<&SavedJob>, anchor: Option<u64>) {
        let images = save.into_iter().flat_map(|save| {
            (0..save.names.len() as u32).map(|number| image_path(&self.path, save.attempt, number))
        });
        let needed = BTreeSet::from_iter(images.chain(anchor.map(|number| anchor_path(&self.path, number))));
        let others = |prefix| entries(&self.path, prefix).filter(|path| !needed.contains(path));
        // The copy of the program may be only half made.
        let program = others(PROGRAM_PREFIX).filter(|_| save.is_none() && anchor.is_some());
        program.for_each(|path| _ = std::fs::remove_file(path));
        for path in others(ANCHOR_PREFIX).chain(others(IMAGE_PREFIX)) {
            let image =
                File::options().write(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(&path);
            let _ = image.and_then(|image| image.write_all_at(&SPENT, 0));
            let _ = std::fs::remove_file(path);
        }
    }

    /// For a job that has ended, or has never been saved. It only frees space, so errors are ignored.
    pub(crate) fn discard_all(&self) {
        let files = [IMAGE_PREFIX, PROGRAM_PREFIX, ANCHOR_PREFIX]
            .into_iter()
            .flat_map(|prefix| entries(&self.path, prefix));
        files.chain([self.path.join(UNFINISHED)]).for_each(|path| _ = std::fs::remove_file(path));
    }

    /// Lets the same command start afresh.
    pub(crate) fn forget(&self) -> io::Result<()> {
        std::fs::remove_file(self.path.join(RECORD))
    }
}
