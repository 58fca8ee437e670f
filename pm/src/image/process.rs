//! Reads a process through the node's own procfs.

use super::{Error, ErrorContext};
use crate::procfs::LOCAL_PROC;
use crate::procfs::stat::StatFields;
use crate::wire::process_image::ThreadCredentials;
use base::status::StatusFile;
use std::fs::File;
use std::io::Read;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

/// A process or thread of this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Process(pub u32);

impl Process {
    pub fn own() -> Process {
        Process(std::process::id())
    }

    pub fn all() -> Vec<u32> {
        numbers_in(LOCAL_PROC.into()).unwrap_or_default()
    }

    pub fn path(self, name: &str) -> PathBuf {
        format!("{LOCAL_PROC}/{}/{name}", self.0).into()
    }

    pub fn read(self, name: &str) -> Result<Vec<u8>, Error> {
        let mut bytes = Vec::with_capacity(16 << 10);
        let read = File::open(self.path(name)).and_then(|mut file| file.read_to_end(&mut bytes));
        self.outcome(name, read.map(|_| bytes))
    }

    pub fn text(self, name: &str) -> Result<String, Error> {
        Ok(String::from_utf8_lossy(&self.read(name)?).into_owned())
    }

    pub fn link(self, name: &str) -> Result<Vec<u8>, Error> {
        self.outcome(name, std::fs::read_link(self.path(name))).map(|path| path.into_os_string().into_vec())
    }

    /// The numeric entries of a directory, in ascending order.
    pub fn list(self, name: &str) -> Result<Vec<u32>, Error> {
        self.outcome(name, numbers_in(self.path(name)))
    }

    /// The program's threads. The kernel's workers for io_uring are listed with them, but run none of its code.
    pub fn threads(self) -> Result<Vec<u32>, Error> {
        const FLAGS: usize = 9;
        const IO_WORKER: i64 = 0x10;
        let is_worker = |tid: u32| Process(tid).stat([FLAGS]).is_ok_and(|[flags]| flags & IO_WORKER != 0);
        Ok(self.list("task")?.into_iter().filter(|tid| *tid == self.0 || !is_worker(*tid)).collect())
    }

    pub fn status(self) -> Result<StatusFile, Error> {
        self.text("status").map(StatusFile)
    }

    pub fn credentials(self) -> Result<ThreadCredentials, Error> {
        Ok(credentials_in(&self.status()?))
    }

    /// Fields of `stat`, numbered as in proc_pid_stat(5).
    pub fn stat<const N: usize>(self, fields: [usize; N]) -> Result<[i64; N], Error> {
        let text = self.read("stat")?;
        let parsed = StatFields::parse(&text).ok_or(Error::Ended)?;
        Ok(fields.map(|field| parsed.number(field).unwrap_or(0)))
    }

    /// A variable of the environment with which the process was started.
    pub fn variable(self, name: &str) -> Option<Vec<u8>> {
        let value = |entry: &[u8]| Some(entry.strip_prefix(name.as_bytes())?.strip_prefix(b"=")?.to_vec());
        self.read("environ").ok()?.split(|byte| *byte == 0).find_map(value)
    }

    /// Duplicates one of the process's descriptors.
    pub fn descriptor(self, number: u32) -> Result<OwnedFd, Error> {
        let flags = rustix::process::PidfdGetfdFlags::empty();
        let pidfd = crate::sys::native::pidfd_open(self.0).context("open the process")?;
        rustix::process::pidfd_getfd(pidfd, number.cast_signed(), flags).context("copy a descriptor")
    }

    /// A warning if a process of this node has a pidfd of it. Such a pidfd ends with the local process or proxy.
    pub fn pidfd_warning(self, node: u32) -> Option<String> {
        let held = crate::procfs::held_pidfds(File::open(LOCAL_PROC).ok()?.as_fd())?;
        held.contains(&self.0)
            .then(|| format!("a pidfd of it on node {node} will report an exit, though it runs on"))
    }

    pub fn exists(self) -> bool {
        self.path("").exists()
    }

    fn outcome<T>(self, name: &str, result: std::io::Result<T>) -> Result<T, Error> {
        match result {
            Err(_) if !self.exists() => Err(Error::Ended),
            Err(error) => Err(error).context(format!("read /proc/{}/{name}", self.0)),
            Ok(value) => Ok(value),
        }
    }
}

fn numbers_in(directory: PathBuf) -> std::io::Result<Vec<u32>> {
    let entries = std::fs::read_dir(directory)?.flatten();
    let mut numbers: Vec<u32> =
        entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    numbers.sort_unstable();
    Ok(numbers)
}

/// The credentials in a `status` file.
pub fn credentials_in(status: &StatusFile) -> ThreadCredentials {
    let ids = |name| status.ids(name).collect();
    let sets = ["CapEff", "CapPrm", "CapInh", "CapBnd", "CapAmb"];
    ThreadCredentials {
        uids: ids("Uid"),
        gids: ids("Gid"),
        groups: ids("Groups"),
        capabilities: sets.map(|name| status.number(name, 16)).into(),
        no_new_privs: status.field("NoNewPrivs") == "1",
    }
}

/// A path or name for a message, with control characters escaped.
pub fn shown(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).escape_debug().to_string()
}
