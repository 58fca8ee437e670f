//! The thread that waits in a trapped call.

use base::status::{StatusFile, fields, ids, mask};
use forwarder::extension::{Credentials, copy_memory};
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags};
use rustix::io::Result;
use std::collections::VecDeque;
use std::ffi::CString;
use std::os::fd::OwnedFd;
use std::sync::{Arc, LazyLock};

const RECENT_MAX: usize = 16;

static USER_NAMESPACE: LazyLock<Option<CString>> = LazyLock::new(|| namespace_of("self", "user"));
/// Opening a caller's files costs as much as reading them.
static RECENT: Mutex<VecDeque<Arc<ProcFiles>>> = Mutex::new(VecDeque::new());

pub fn namespace_of(thread: impl std::fmt::Display, kind: &str) -> Option<CString> {
    rustix::fs::readlink(format!("/proc/{thread}/ns/{kind}"), Vec::new()).ok()
}

/// A thread's open files in /proc. Each read is current, and fails after the thread's end even if its id is in use again.
struct ProcFiles {
    thread: u32,
    status: OwnedFd,
    namespaces: OwnedFd,
}

impl ProcFiles {
    fn recent(thread: u32) -> Option<Arc<ProcFiles>> {
        RECENT.lock().iter().find(|files| files.thread == thread).cloned()
    }

    fn open(thread: u32) -> Option<Arc<ProcFiles>> {
        let open = |name: &str, flags: OFlags| {
            rustix::fs::open(format!("/proc/{thread}/{name}"), flags | OFlags::CLOEXEC, Mode::empty()).ok()
        };
        let (status, namespaces) = (open("status", OFlags::RDONLY)?, open("ns", OFlags::PATH)?);
        let (files, mut recent) = (Arc::new(ProcFiles { thread, status, namespaces }), RECENT.lock());
        recent.truncate(RECENT_MAX - 1);
        recent.push_front(files.clone());
        Some(files)
    }

    fn status(&self) -> Option<StatusFile> {
        let mut text = Vec::new();
        while text.len() == text.capacity() {
            text = Vec::with_capacity(4_096 + 2 * text.len());
            rustix::io::pread(&self.status, rustix::buffer::spare_capacity(&mut text), 0).ok()?;
        }
        Some(StatusFile::new(text))
    }

    fn namespace(&self, kind: &str) -> Option<CString> {
        rustix::fs::readlinkat(&self.namespaces, kind, Vec::new()).ok()
    }
}

pub struct Caller {
    pub thread: u32,
    pub process: i32,
    /// The process's id in the cluster.
    pub pid: i32,
    pub credentials: Credentials,
    files: Arc<ProcFiles>,
}

impl Caller {
    pub fn of(thread: u32) -> Option<Caller> {
        ProcFiles::recent(thread)
            .and_then(Caller::from_files)
            .or_else(|| Caller::from_files(ProcFiles::open(thread)?))
    }

    fn from_files(files: Arc<ProcFiles>) -> Option<Caller> {
        let (thread, status) = (files.thread, files.status()?);
        let [process, uids, gids, groups, pids, capabilities] =
            fields(&status.0, ["Tgid", "Uid", "Gid", "Groups", "NStgid", "CapEff"]);
        let (process, pid) = (process.parse().ok()?, ids(pids).nth(1).unwrap_or(0).cast_signed());
        let (uid, gid, groups) = (ids(uids).nth(1)?, ids(gids).nth(1)?, ids(groups).collect());
        let mut capabilities = mask(capabilities)?;
        if capabilities != 0 && files.namespace("user") != *USER_NAMESPACE {
            capabilities = 0;
        }
        Some(Caller {
            thread,
            process,
            pid,
            credentials: Credentials { uid, gid, groups, capabilities },
            files,
        })
    }

    pub fn namespace(&self, kind: &str) -> Option<CString> {
        self.files.namespace(kind)
    }

    pub fn has_own_users(&self) -> bool {
        self.namespace("user") != *USER_NAMESPACE
    }

    pub fn sees_cluster(&self) -> bool {
        pm::rights::Rights::of(self.thread).is_some_and(|rights| rights.include(pm::rights::Right::Cluster))
    }

    /// A signal or a stop does not end the wait for a trapped call, but makes it uninterruptible.
    pub fn is_interrupted(&self) -> bool {
        self.files.status().is_some_and(|status| status.field("State").starts_with('D'))
    }

    pub fn read(&self, address: u64, bytes: usize) -> Result<Vec<u8>> {
        let mut data = vec![0; bytes];
        copy_memory(self.thread, address, &mut data, false).map(|()| data)
    }

    pub fn write(&self, address: u64, mut data: Vec<u8>) -> Result<()> {
        copy_memory(self.thread, address, &mut data, true)
    }
}
