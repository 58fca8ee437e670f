//! A started job's files on a node: `spool/NUMBER/` beside the admin socket.
//!
//! The directory belongs to the daemon, and `run` in it says which run of the job it is for. The host files and
//! `script` belong to the submitter, and so does the job's TMPDIR, to which `tmpdir` links. The runner gets `job`, `status`
//! and `log` as its standard streams, and with `status` a lock that lasts as long as it lives.
#![allow(unsafe_code)]

use crate::accounting::EndCause;
use crate::job::{Job, JobNumber, SlurmOptions, Submission};
use crate::runner::environment::{GPU_LIST_FILE, SLOTS_FILE};
use crate::wire::{JobAssignment, JobExit};
use crate::{mark, runner};
use launcher::allocation::{CORES_FILE, KILL_DELAY_VARIABLE, THREADS_FILE};
use launcher::time_limit::{SUSPENSIONS_FILE, Suspensions};
use prost::Message;
use rustix::fs::{CWD, FallocateFlags, FlockOperation, Mode, OFlags, fallocate, flock, mkfifoat, openat};
use rustix::process::{Gid, Uid};
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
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

/// The jobs whose time limit this node enforces. A runner of release 0.3 leaves that of Maui's jobs to Maui.
pub fn timed_jobs(run_dir: &Path) -> Vec<u64> {
    let is_timed = |number: &JobNumber| {
        SpoolDirectory::of(run_dir, *number).assignment().is_none_or(|run| !run.submission.job.external)
    };
    numbers(run_dir).into_iter().filter(is_timed).map(|number| number.0).collect()
}

/// Removes the files of all jobs of a node that has ended for good, with their temporary directories.
pub fn remove_spool(run_dir: &Path) {
    numbers(run_dir).into_iter().for_each(|number| SpoolDirectory::of(run_dir, number).remove());
}

fn allow_existing(error: io::Error) -> io::Result<()> {
    if error.kind() == io::ErrorKind::AlreadyExists { Ok(()) } else { Err(error) }
}

/// Keeps a child from inheriting the daemon's session, priority, blocked or ignored signals, and descriptors.
pub fn apart_from_daemon(command: &mut Command) -> &mut Command {
    let reset = || {
        rustix::process::setsid()?;
        pm::sys::isolation::leave_daemon_priority()?;
        pm::sys::isolation::reset_signals();
        // SAFETY: only sets a flag on descriptors.
        unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_CLOEXEC) };
        Ok(())
    };
    // SAFETY: between fork and exec the closure only makes system calls.
    unsafe { command.pre_exec(reset) }
}

/// The contents of a job's host files.
#[derive(Default)]
pub struct HostFiles {
    pub nodes: String,
    pub cores: String,
    /// The OpenMP thread count of each rank; empty if all ranks have the same.
    pub threads: String,
    pub slots: String,
    pub gpus: String,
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

    pub fn file(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// Writes a file of the daemon in one step, so that a reader sees all of it or nothing.
    pub fn replace(&self, name: &str, content: &[u8], mode: u32) -> io::Result<File> {
        let new = self.path.join(format!("{name}.new"));
        let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
        file.write_all(content)?;
        file.set_permissions(Permissions::from_mode(mode))?;
        fs::rename(new, self.path.join(name)).map(|()| file)
    }

    /// The beginning of a file as text; empty if it is missing.
    pub fn read_message(&self, name: &str) -> String {
        let mut bytes = Vec::new();
        let _ = File::open(self.path.join(name))
            .and_then(|file| file.take(MESSAGE_BYTES_MAX).read_to_end(&mut bytes));
        String::from_utf8_lossy(&bytes).trim().into()
    }

    /// Creates the job's directory, and those of its host files that are missing.
    pub fn create(&self, job: &Job, hosts: &HostFiles) -> io::Result<()> {
        fs::create_dir_all(&self.path)?;
        self.path
            .ancestors()
            .take(2)
            .try_for_each(|directory| fs::set_permissions(directory, Permissions::from_mode(0o711)))?;
        let HostFiles { nodes, cores, threads, slots, gpus } = hosts;
        let files = [
            ("nodes", nodes),
            (CORES_FILE, cores),
            (THREADS_FILE, threads),
            (SLOTS_FILE, slots),
            (GPU_LIST_FILE, gpus),
        ];
        for (name, text) in files.into_iter().filter(|(_, text)| !text.is_empty()) {
            self.write(name, text.as_bytes(), Some(job.uid)).map(drop).or_else(allow_existing)?;
        }
        Ok(())
    }

    /// Records which run the directory is for. `run` has no payload.
    pub fn set_run(&self, run: &JobAssignment) -> io::Result<()> {
        self.replace("run", &run.encode_to_vec(), 0o600).map(drop)
    }

    /// The run that the directory is for. A daemon of protocol version 1 has recorded it only on the job's first node.
    pub fn run(&self) -> Option<JobAssignment> {
        self.decode("run").or_else(|| self.assignment())
    }

    /// The user may not write this file: it says which GPUs the job has, and root's hooks get its variables.
    pub fn set_gpu_variables(&self, pairs: &[String]) -> io::Result<()> {
        if pairs.is_empty() {
            return Ok(());
        }
        self.replace(launcher::gpus::FILE, pairs.join("\n").as_bytes(), 0o644).map(drop)
    }

    pub fn gpu_variables(&self) -> io::Result<Vec<String>> {
        let path = self.path.join(launcher::gpus::FILE);
        // Release 0.3 has given the file to the job's user, who must not choose the job's GPUs.
        if rustix::fs::stat(&path).is_ok_and(|found| found.st_uid != rustix::process::geteuid().as_raw()) {
            return Ok(Vec::new());
        }
        pm::environment::read(&path)
    }

    /// Tells the runner of a time limit that the operator has raised.
    pub fn update_time_limit(&self, job: &Job) {
        let started_with = self.run().and_then(|run| run.submission.job.walltime);
        if let Some(seconds) =
            job.walltime.filter(|_| job.walltime > started_with).map(|limit| limit.to_string())
            && self.read_message(runner::time_limit::FILE) != seconds
            && let Err(error) = self.replace(runner::time_limit::FILE, seconds.as_bytes(), 0o644)
        {
            tracing::warn!("cannot tell job {} its new time limit: {error}", job.full_id());
        }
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
        created.map_err(|error| {
            let remedy = "`ssi job config --tmpdir` must name a directory on each node's own disk";
            io::Error::new(error.kind(), format!("TMPDIR {path}: {error}; {remedy}"))
        })?;
        symlink(path, self.path.join("tmpdir")).or_else(allow_existing)
    }

    /// Starts the process of [`runner::closing`], which holds a lock on `job` for as long as it lives. `procfs` is that
    /// of the node view.
    pub fn spawn_closer(
        &self,
        procfs: &OwnedFd,
        releases: bool,
        requeues: bool,
        notes: &[String],
    ) -> io::Result<Child> {
        let root = openat(procfs, "1/root", OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        let mut command = Command::new("/proc/self/exe");
        command
            .arg0(runner::NAME)
            .arg(runner::closing::ARGUMENT)
            .arg(releases.to_string())
            .arg(requeues.to_string())
            .args(notes)
            .env_clear();
        let job = File::open(self.file("job"))?;
        flock(&job, FlockOperation::NonBlockingLockShared)?;
        command.stdin(job).stdout(root).stderr(std::process::Stdio::null());
        let closer = apart_from_daemon(&mut command).spawn()?;
        // Without this mark, the notes may only be repeated.
        let _ = self.write("closed", b"", None);
        Ok(closer)
    }

    /// True once the closer has been started. The report of a run's end may have to be repeated, but its notes not.
    pub fn has_begun_closing(&self) -> bool {
        self.file("closed").exists()
    }

    pub fn is_closing(&self) -> bool {
        let Ok(job) = File::open(self.file("job")) else { return false };
        let is_locked = flock(&job, FlockOperation::NonBlockingLockExclusive).is_err();
        // A child that another thread has just forked would keep the lock beyond our close.
        let _ = flock(&job, FlockOperation::Unlock);
        is_locked
    }

    pub fn spawn_runner(&self, assignment: &JobAssignment) -> io::Result<Child> {
        let Submission { job, payload } = &assignment.submission;
        self.write("script", &payload.script, Some(job.uid))?;
        if crate::job::SlurmOptions::of(&payload.env).is_some() {
            self.write(crate::slurm::claim::FILE, b"", Some(job.uid))?;
        }
        if job.truncates {
            self.write(runner::TRUNCATED_FILE, b"", Some(job.uid))?;
        }
        for name in crate::interactive::FIFOS.iter().filter(|_| job.interactive) {
            mkfifoat(CWD, self.path.join(name), Mode::RUSR | Mode::WUSR)?;
            lchown(self.path.join(name), Some(job.uid), None)?;
        }
        if job.interactive {
            self.write(crate::interactive::CONNECTED_FILE, b"\n", Some(job.uid))?;
        }
        self.write("job", &assignment.encode_to_vec(), None)?;
        let status = self.write("status", b"", None)?;
        // The disk may be full by the time that the runner writes the exit code.
        match fallocate(&status, FallocateFlags::KEEP_SIZE, 0, MESSAGE_BYTES_MAX) {
            Err(rustix::io::Errno::OPNOTSUPP) => {}
            allocated => allocated?,
        }
        flock(&status, FlockOperation::LockExclusive)?;
        let mut command = Command::new("/proc/self/exe");
        command.arg0(runner::NAME).env_clear().current_dir(&self.run_dir);
        let kill_delay = assignment.settings.clone().unwrap_or_default().kill_delay_seconds();
        command.env(KILL_DELAY_VARIABLE, kill_delay.to_string());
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
        let become_submitter = move || runner::set_credentials(uid, gid, &groups);
        let command = apart_from_daemon(&mut command);
        // SAFETY: between fork and exec the closure only makes system calls.
        unsafe { command.pre_exec(become_submitter) }.spawn()
    }

    /// True once this node has tried to start the runner. It never tries twice for one run.
    pub fn has_started(&self) -> bool {
        self.path.join("script").exists()
    }

    pub fn is_running(&self) -> bool {
        match File::open(self.path.join("status")) {
            Ok(status) => flock(status, FlockOperation::NonBlockingLockShared).is_err(),
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        }
    }

    /// The exit code and the message that the runner has left in the spool directory.
    pub fn outcome(&self, job: &Job) -> JobExit {
        let (status, log) = (self.read_message("status"), self.read_message("log").replace("ssirun: ", ""));
        let exit_code = status.lines().next().and_then(|code| code.parse().ok());
        let cause =
            if status.ends_with(runner::TIME_LIMIT_LINE) { EndCause::TimeLimit } else { EndCause::Exit };
        let message =
            if exit_code.is_none() && log.is_empty() { "its runner was killed".into() } else { log };
        let requeues = job.rerunnable && status.lines().any(|line| line == runner::UNSAVED_LINE);
        JobExit { exit_code, message, cause: cause.into(), requeues, ..JobExit::default() }
    }

    /// What the runner was started with.
    pub fn assignment(&self) -> Option<JobAssignment> {
        self.decode("job")
    }

    /// True if the runner was started for a job of Slurm's commands.
    pub fn is_of_slurm(&self) -> bool {
        self.assignment().is_some_and(|run| SlurmOptions::of(&run.submission.payload.env).is_some())
    }

    fn decode(&self, name: &str) -> Option<JobAssignment> {
        JobAssignment::decode(&fs::read(self.path.join(name)).ok()?[..]).ok()
    }

    pub fn has_truncated(&self) -> bool {
        self.path.join(runner::TRUNCATED_FILE).metadata().is_ok_and(|file| file.len() > 0)
    }

    /// True if this is an interactive job whose shell has gone without an exit code.
    pub fn has_hung_up(&self) -> bool {
        self.path.join(crate::interactive::CONNECTED_FILE).metadata().is_ok_and(|file| file.len() == 0)
    }

    pub fn is_suspended(&self) -> bool {
        self.path.join("suspended").exists()
    }

    pub fn set_suspended(&self, suspended: bool) {
        let before = Suspensions::read(&self.file(SUSPENSIONS_FILE));
        let after = before.with_state(suspended);
        if after != before
            && let Err(error) = self.replace(SUSPENSIONS_FILE, after.to_string().as_bytes(), 0o644)
        {
            tracing::warn!("cannot record a suspension in {}: {error}", self.path.display());
            if !suspended {
                // The job's clock would stand still for ever. The mark stays, so that the next round tries again.
                return;
            }
        }
        let mark = self.path.join("suspended");
        if let Err(error) = if suspended { fs::write(&mark, "") } else { fs::remove_file(&mark) } {
            tracing::warn!("{}: {error}", mark.display());
        }
    }
}
