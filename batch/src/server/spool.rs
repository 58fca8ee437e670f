//! A started job's files on a node: `spool/NUMBER/` beside the admin socket.
//!
//! The directory belongs to the daemon. `nodes` and `script` belong to the submitter. The runner gets `job`, `status` and
//! `log` as its standard streams, and with `status` a lock that lasts as long as it lives.
#![allow(unsafe_code)]

use crate::job::{Job, Number, Submission};
use crate::runner;
use crate::wire::Finish;
use prost::Message;
use rustix::fs::{FlockOperation, flock};
use rustix::process::{Gid, Uid};
use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use tokio::process::{Child, Command};

const MESSAGE_BYTES_MAX: u64 = 512;

/// The jobs that have a directory.
pub fn numbers(run_dir: &Path) -> Vec<Number> {
    let entries = fs::read_dir(run_dir.join("spool")).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}

pub struct Entry {
    run_dir: PathBuf,
    path: PathBuf,
}

impl Entry {
    pub fn of(run_dir: &Path, number: Number) -> Entry {
        Entry { run_dir: run_dir.into(), path: run_dir.join(runner::spool_path(number)) }
    }

    pub fn exists(&self) -> bool {
        self.path.exists()
    }

    pub fn remove(&self) {
        if let Err(error) = fs::remove_dir_all(&self.path) {
            tracing::warn!("cannot remove {}: {error}", self.path.display());
        }
    }

    fn write(&self, name: &str, content: &[u8], owner: Option<u32>) -> io::Result<File> {
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(self.path.join(name))?;
        file.write_all(content)?;
        fchown(&file, owner, None)?;
        Ok(file)
    }

    /// Fails if the job has a node file here already.
    pub fn create(&self, job: &Job, nodes: &str) -> io::Result<()> {
        fs::create_dir_all(&self.path)?;
        self.path
            .ancestors()
            .take(2)
            .try_for_each(|directory| fs::set_permissions(directory, Permissions::from_mode(0o711)))?;
        self.write("nodes", nodes.as_bytes(), Some(job.uid)).map(drop)
    }

    pub fn spawn_runner(&self, submission: &Submission) -> io::Result<Child> {
        let Submission { job, payload } = submission;
        self.write("script", &payload.script, Some(job.uid))?;
        self.write("job", &submission.encode_to_vec(), None)?;
        let status = self.write("status", b"", None)?;
        flock(&status, FlockOperation::LockExclusive)?;
        let mut command = Command::new("/proc/self/exe");
        command.arg0(runner::NAME).env_clear().current_dir(&self.run_dir);
        command
            .stdin(File::open(self.path.join("job"))?)
            .stdout(status)
            .stderr(self.write("log", b"", None)?);
        let (uid, gid) = (Uid::from_raw(job.uid), Gid::from_raw(job.gid));
        let groups: Vec<Gid> = payload.groups.iter().copied().map(Gid::from_raw).collect();
        let become_submitter = move || {
            rustix::process::setsid()?;
            // Neither the daemon's priority, nor its blocked signals, nor its descriptors are for the job.
            rustix::process::setpriority_process(None, rustix::process::getpriority_process(None)?.max(0))?;
            pm::sys::signal::block_only(0);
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

    /// What the runner has left.
    pub fn outcome(&self) -> Finish {
        let read = |name: &str| {
            let mut bytes = Vec::new();
            let _ = File::open(self.path.join(name))
                .and_then(|file| file.take(MESSAGE_BYTES_MAX).read_to_end(&mut bytes));
            String::from_utf8_lossy(&bytes).trim().replace("ssirun: ", "")
        };
        match (read("status").parse().ok(), read("log")) {
            (None, log) if log.is_empty() => {
                Finish { exit_code: None, message: "its runner was killed".into() }
            }
            (exit_code, message) => Finish { exit_code, message },
        }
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
