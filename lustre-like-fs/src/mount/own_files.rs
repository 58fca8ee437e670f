//! Syncs the files of one job or one user, for a save that must not wait for anybody else's.
//!
//! The mount notes who opens a file for writing or truncates it, because write-back has no caller.
//! `pm::migrate::checkpoint::own_files` gives the commands, by reading extended attributes of the root.
//!
//! Invariant: a file is left out only if all writers of its unsynced data are known, and are others.

use super::{MountState, ReplyResult, RequestTask};
use crate::rpc::WRITING_HANDLE;
use fuse::{Header, Operation};
use rustix::io::Errno;
use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Files that are closed and synced are dropped when the table has doubled, but not below this size.
const PRUNED_FROM: usize = 4_096;

pub enum Command {
    /// The caller's pid namespace is a job, for as long as the caller lives.
    RegisterJob,
    /// Syncs the files of the caller's job. Where the job is not known, those of the caller and of this user count.
    Sync { uid: u32 },
}

impl Command {
    pub fn parse(ino: u64, attribute: &OsStr) -> Option<Command> {
        match attribute.to_str().filter(|_| ino == fuse::ROOT_ID)?.strip_prefix("system.ssi.")? {
            "job" => Some(Command::RegisterJob),
            other => Some(Command::Sync { uid: other.strip_prefix("sync.")?.parse().ok()? }),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct PidNamespace(u64);

impl PidNamespace {
    fn of(procfs: &Path, thread: u32) -> Option<PidNamespace> {
        procfs.join(format!("{thread}/ns/pid")).metadata().ok().map(|found| PidNamespace(found.ino()))
    }
}

struct Job {
    namespace: PidNamespace,
    /// The thread that has registered it.
    keeper: u32,
    /// Keeps the kernel from giving the number to another namespace.
    _pin: File,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Origin {
    /// In no job that was registered then.
    Outside,
    Job(PidNamespace),
    /// For example in a namespace that a job may have made.
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Writer {
    uid: u32,
    origin: Origin,
}

#[derive(Default)]
struct WrittenFile {
    writers: Vec<Writer>,
    handles: Vec<u64>,
    /// It may have writes from a handle that an earlier daemon has opened.
    has_unknown_writer: bool,
}

impl WrittenFile {
    fn may_be_of(&self, asker: Writer, user: u32) -> bool {
        let is_own = |writer: &Writer| match (asker.origin, writer.origin) {
            (Origin::Job(_), Origin::Job(_) | Origin::Outside) => asker.origin == writer.origin,
            _ => [asker.uid, user].contains(&writer.uid),
        };
        self.has_unknown_writer || self.writers.iter().any(is_own)
    }
}

/// Who has written to which files through this mount.
#[derive(Default)]
pub struct FileWriters {
    files: HashMap<u64, WrittenFile>,
    size_after_pruning: usize,
    jobs: Vec<Job>,
    /// The namespace of the mount itself, once a job has been registered.
    outside: Option<PidNamespace>,
}

impl FileWriters {
    pub fn release(&mut self, ino: u64, handle: u64) {
        self.files.entry(ino).and_modify(|file| file.handles.retain(|open| *open != handle));
    }

    fn forget_ended_jobs(&mut self, procfs: &Path) {
        self.jobs.retain(|job| PidNamespace::of(procfs, job.keeper) == Some(job.namespace));
    }
}

impl MountState {
    /// Reads procfs only while a job is registered.
    fn writer_of(&self, &Header { uid, pid, .. }: &Header) -> Writer {
        if pid == 0 || self.writers.lock().jobs.is_empty() {
            return Writer { uid, origin: Origin::Outside };
        }
        let (namespace, table) = (PidNamespace::of(&self.processes.procfs(), pid), self.writers.lock());
        let origin = match namespace {
            Some(_) if namespace == table.outside => Origin::Outside,
            Some(own) if table.jobs.iter().any(|job| job.namespace == own) => Origin::Job(own),
            _ => Origin::Unknown,
        };
        Writer { uid, origin }
    }

    /// Notes that the caller is about to change a file, through a new `handle` or by its name.
    pub(super) fn note_writer(&self, header: &Header, ino: u64, handle: Option<u64>) {
        let (writer, mut table) = (self.writer_of(header), self.writers.lock());
        if table.files.len() >= PRUNED_FROM.max(2 * table.size_after_pruning) {
            table.files.retain(|ino, file| !file.handles.is_empty() || self.client.is_unsynced(*ino));
            table.size_after_pruning = table.files.len();
            table.forget_ended_jobs(&self.processes.procfs());
        }
        let first =
            || WrittenFile { has_unknown_writer: self.client.is_unsynced(ino), ..WrittenFile::default() };
        let file = table.files.entry(ino).or_insert_with(first);
        file.handles.extend(handle);
        if !file.writers.contains(&writer) {
            file.writers.push(writer);
        }
    }

    /// Called for every request, before it is executed.
    pub(super) fn track_writers(&self, header: &Header, operation: &Operation) {
        match operation {
            Operation::SetAttr(set) if set.size.is_some() && set.fh.is_none() => {
                self.note_writer(header, header.nodeid, None)
            }
            Operation::Flush { fh, .. } | Operation::Release { fh, .. } if fh & WRITING_HANDLE != 0 => {
                let mut table = self.writers.lock();
                if let Some(file) = table.files.get_mut(&header.nodeid) {
                    file.has_unknown_writer |= !file.handles.contains(fh);
                }
                if matches!(operation, Operation::Release { .. }) {
                    table.release(header.nodeid, *fh);
                }
            }
            _ => {}
        }
    }

    fn register_job(&self, keeper: u32) -> Option<()> {
        let procfs = self.processes.procfs();
        let (outside, pin) =
            (PidNamespace::of(&procfs, 1)?, File::open(procfs.join(format!("{keeper}/ns/pid"))).ok()?);
        let (namespace, mut table) = (PidNamespace(pin.metadata().ok()?.ino()), self.writers.lock());
        table.forget_ended_jobs(&procfs);
        table.outside = Some(outside);
        let is_new = namespace != outside && table.jobs.iter().all(|job| job.namespace != namespace);
        is_new.then(|| table.jobs.push(Job { namespace, keeper, _pin: pin }))
    }
}

impl RequestTask {
    pub(super) async fn own_files(&self, command: Command, size: u32) -> ReplyResult {
        match command {
            Command::RegisterJob => self.mount.register_job(self.header.pid).ok_or(Errno::INVAL)?,
            Command::Sync { uid } => {
                let (asker, mut files) =
                    (self.mount.writer_of(&self.header), self.client().unsynced_files().await);
                files.retain(|ino| {
                    self.mount.writers.lock().files.get(ino).is_none_or(|file| file.may_be_of(asker, uid))
                });
                self.client().sync_files(&files).await?;
            }
        }
        Ok(Box::new(move |reply| if size == 0 { reply.xattr_size(0) } else { reply.data(&[]) }))
    }
}
