//! A started job's files on a node: `spool/NUMBER/` beside the admin socket.
//!
//! The directory belongs to the daemon. `nodes`, `cores`, `threads`, `script` and `reason` belong to the submitter, and so does the job's
//! TMPDIR, to which `tmpdir` links. The runner gets `job`, `status` and
//! `log` as its standard streams, and with `status` a lock that lasts as long as it lives.
#![allow(unsafe_code)]

use crate::job::{Job, JobNumber, Submission};
use crate::wire::{JobAssignment, JobExit};
use crate::{mark, runner};
use launcher::allocation::{CORES_FILE, KILL_DELAY_VARIABLE, THREADS_FILE};
use prost::Message;
use rustix::fs::{FlockOperation, flock};
use rustix::process::{Gid, Uid};
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{
    DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown, lchown, symlink,
};
use std::path::{Path, PathBuf};
use tokio::process::{Child, Command};

const MESSAGE_BYTES_MAX: u64 = 512;

/// The numbers of the jobs that have a spool directory.
pub fn numbers(run_dir: &Path) -> Vec<JobNumber> {
    let entries = fs::read_dir(run_dir.join("spool")).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}

/// Removes the files of all jobs of a node that has ended for good, with their temporary directories.
pub fn remove_spool(run_dir: &Path) {
    numbers(run_dir).into_iter().for_each(|number| SpoolDirectory::of(run_dir, number).remove());
}

pub fn allow_existing(error: io::Error) -> io::Result<()> {
    if error.kind() == io::ErrorKind::AlreadyExists { Ok(()) } else { Err(error) }
}

/// The contents of a job's host files.
#[derive(Default)]
pub struct HostFiles {
    pub nodes: String,
    pub cores: String,
    /// The OpenMP thread count of each rank; empty if all ranks have the same.
    pub threads: String,
}

/// The spool directory of one job.
pub struct SpoolDirectory {
    run_dir: PathBuf,
    path: PathBuf,
}

impl SpoolDirectory {
    pub fn of(run_dir: &Path, number: JobNumber) -> SpoolDirectory {
        SpoolDirectory { run_dir: run_dir.into(), path: run_dir.join(runner::spool_path(number)) }
    }

    pub fn exists(&self) -> bool {
        self.path.exists()
    }

    pub fn remove(&self) {
        for path in fs::read_link(self.path.join("tmpdir")).iter().chain([&self.path]) {
            // The nodes of a local cluster share one TMPDIR, and each removes it.
            if let Err(error) = fs::remove_dir_all(path)
                && error.kind() != io::ErrorKind::NotFound
            {
                tracing::warn!("cannot remove {}: {error}", path.display());
            }
        }
    }

    fn write(&self, name: &str, content: &[u8], owner: Option<u32>) -> io::Result<File> {
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(self.path.join(name))?;
        file.write_all(content)?;
        fchown(&file, owner, None)?;
        Ok(file)
    }

    /// Creates the job's directory and host files. Fails if the job has a node file here already.
    pub fn create(&self, job: &Job, hosts: &HostFiles) -> io::Result<()> {
        fs::create_dir_all(&self.path)?;
        self.path
            .ancestors()
            .take(2)
            .try_for_each(|directory| fs::set_permissions(directory, Permissions::from_mode(0o711)))?;
        self.write("nodes", hosts.nodes.as_bytes(), Some(job.uid))?;
        if !hosts.threads.is_empty() {
            self.write(THREADS_FILE, hosts.threads.as_bytes(), Some(job.uid))?;
        }
        self.write(CORES_FILE, hosts.cores.as_bytes(), Some(job.uid)).map(drop)
    }

    pub fn create_tmpdir(&self, job: &Job, path: &str) -> io::Result<()> {
        let is_ours = || {
            let owners = [job.uid, rustix::process::geteuid().as_raw()];
            fs::symlink_metadata(path).is_ok_and(|found| found.is_dir() && owners.contains(&found.uid()))
        };
        let created = match DirBuilder::new().mode(0o700).create(path) {
            Ok(()) => lchown(path, Some(job.uid), Some(job.gid)),
            Err(_) if is_ours() => Ok(()),
            Err(error) => Err(error),
        };
        created.map_err(|error| io::Error::new(error.kind(), format!("TMPDIR {path}: {error}")))?;
        symlink(path, self.path.join("tmpdir")).or_else(allow_existing)
    }

    /// Tells the runner why the job is being killed.
    pub fn set_reason(&self, job: &Job) {
        if let Err(error) = self
            .write(runner::REASON_FILE, job.message.as_bytes(), Some(job.uid))
            .map(drop)
            .or_else(allow_existing)
        {
            tracing::warn!("cannot tell job {} why it ends: {error}", job.full_id());
        }
    }

    pub fn spawn_runner(&self, assignment: &JobAssignment, kill_delay: u32) -> io::Result<Child> {
        let Submission { job, payload } = &assignment.submission;
        self.write("script", &payload.script, Some(job.uid))?;
        if job.truncates {
            self.write(runner::TRUNCATED_FILE, b"", Some(job.uid))?;
        }
        self.write("job", &assignment.encode_to_vec(), None)?;
        let status = self.write("status", b"", None)?;
        flock(&status, FlockOperation::LockExclusive)?;
        let mut command = Command::new("/proc/self/exe");
        command
            .arg0(runner::NAME)
            .env_clear()
            .env(KILL_DELAY_VARIABLE, kill_delay.to_string())
            .current_dir(&self.run_dir);
        command
            .stdin(File::open(self.path.join("job"))?)
            .stdout(status)
            .stderr(self.write("log", b"", None)?);
        let (uid, gid) = (Uid::from_raw(job.uid), Gid::from_raw(job.gid));
        // Drop job marks from the groups, so that a job that another job has submitted is not killed along with that
        // job.
        let groups = payload.groups.iter().copied().filter(|gid| !mark::is_mark((*gid).into()));
        let own = assignment.mark.filter(|_| assignment.has_mark_group).and_then(|mark| mark.try_into().ok());
        let groups: Vec<Gid> = groups.chain(own).map(Gid::from_raw).collect();
        let become_submitter = move || {
            rustix::process::setsid()?;
            pm::sys::isolation::new_session_keyring(uid.as_raw())?;
            // The job must not inherit the daemon's priority, blocked or ignored signals, or descriptors.
            rustix::process::setpriority_process(None, rustix::process::getpriority_process(None)?.max(0))?;
            pm::sys::isolation::reset_signals();
            // SAFETY: only sets a flag on descriptors.
            unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_CLOEXEC) };
            // A user namespace with a single user forbids setgroups, and has nothing to drop.
            if let Err(errno) = rustix::thread::set_thread_groups(&groups)
                && uid != rustix::process::geteuid()
            {
                return Err(errno.into());
            }
            rustix::thread::set_thread_res_gid(gid, gid, gid)?;
            Ok(rustix::thread::set_thread_res_uid(uid, uid, uid)?)
        };
        // SAFETY: between fork and exec the closure only makes system calls.
        unsafe { command.pre_exec(become_submitter) }.spawn()
    }

    pub fn is_running(&self) -> bool {
        match File::open(self.path.join("status")) {
            Ok(status) => flock(status, FlockOperation::NonBlockingLockShared).is_err(),
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        }
    }

    /// The exit code and the message that the runner has left in the spool directory.
    pub fn outcome(&self) -> JobExit {
        let read = |name: &str| {
            let mut bytes = Vec::new();
            let _ = File::open(self.path.join(name))
                .and_then(|file| file.take(MESSAGE_BYTES_MAX).read_to_end(&mut bytes));
            String::from_utf8_lossy(&bytes).trim().replace("ssirun: ", "")
        };
        match (read("status").parse().ok(), read("log")) {
            (None, log) if log.is_empty() => {
                JobExit { exit_code: None, message: "its runner was killed".into() }
            }
            (exit_code, message) => JobExit { exit_code, message },
        }
    }

    /// The mark of the job's processes.
    pub fn mark(&self) -> Option<u64> {
        self.assignment()?.mark
    }

    fn assignment(&self) -> Option<JobAssignment> {
        JobAssignment::decode(&fs::read(self.path.join("job")).ok()?[..]).ok()
    }

    /// True if an earlier incarnation of this node has left the directory, before the job was queued again.
    pub fn is_of_earlier_run(&self, job: &Job) -> bool {
        job.checkpoint_ms.is_some()
            && self.assignment().is_some_and(|own| own.submission.job.incarnation != job.incarnation)
    }

    pub fn has_truncated(&self) -> bool {
        self.path.join(runner::TRUNCATED_FILE).metadata().is_ok_and(|file| file.len() > 0)
    }

    pub fn is_suspended(&self) -> bool {
        self.path.join("suspended").exists()
    }

    pub fn set_suspended(&self, suspended: bool) {
        let mark = self.path.join("suspended");
        if let Err(error) = if suspended { fs::write(&mark, "") } else { fs::remove_file(&mark) } {
            tracing::warn!("{}: {error}", mark.display());
        }
    }
}
