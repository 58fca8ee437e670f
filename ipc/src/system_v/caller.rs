//! The thread that waits in a trapped call.

use forwarder::extension::{Credentials, copy_memory};
use rustix::fs::{Mode, OFlags};
use rustix::io::Result;
use std::path::PathBuf;
use std::sync::LazyLock;

static USER_NAMESPACE: LazyLock<Option<PathBuf>> = LazyLock::new(|| namespace_of("self", "user"));

pub fn namespace_of(thread: impl std::fmt::Display, kind: &str) -> Option<PathBuf> {
    std::fs::read_link(format!("/proc/{thread}/ns/{kind}")).ok()
}

fn status(thread: u32) -> Option<String> {
    let file = rustix::fs::open(format!("/proc/{thread}/status"), OFlags::CLOEXEC, Mode::empty()).ok()?;
    let mut text = Vec::new();
    while text.len() == text.capacity() {
        text.reserve(4_096);
        rustix::io::read(&file, rustix::buffer::spare_capacity(&mut text)).ok()?;
    }
    Some(String::from_utf8_lossy(&text).into_owned())
}

pub struct Caller {
    pub thread: u32,
    pub process: i32,
    /// The process's id in the cluster.
    pub pid: i32,
    pub credentials: Credentials,
}

impl Caller {
    pub fn of(thread: u32) -> Option<Caller> {
        let text = status(thread)?;
        let mut lines = text.lines();
        let mut field =
            |name: &str| Some(lines.find_map(|line| line.strip_prefix(name))?.split_ascii_whitespace());
        let process = field("Tgid:")?.next()?.parse().ok()?;
        let (uid, gid) = (field("Uid:")?.nth(1)?.parse().ok()?, field("Gid:")?.nth(1)?.parse().ok()?);
        let groups = field("Groups:")?.filter_map(|group| group.parse().ok()).collect();
        let pid = field("NStgid:")?.nth(1).and_then(|pid| pid.parse().ok()).unwrap_or(0);
        let mut capabilities = u64::from_str_radix(field("CapEff:")?.next()?, 16).ok()?;
        if capabilities != 0 && namespace_of(thread, "user") != *USER_NAMESPACE {
            capabilities = 0;
        }
        Some(Caller { thread, process, pid, credentials: Credentials { uid, gid, groups, capabilities } })
    }

    pub fn has_own_users(&self) -> bool {
        namespace_of(self.thread, "user") != *USER_NAMESPACE
    }

    pub fn sees_cluster(&self) -> bool {
        pm::rights::Rights::of(self.thread).is_some_and(|rights| rights.include(pm::rights::Right::Cluster))
    }

    /// A signal or a stop does not end the wait for a trapped call, but makes it uninterruptible.
    pub fn is_interrupted(&self) -> bool {
        status(self.thread).is_some_and(|text| text.contains("\nState:\tD"))
    }

    pub fn read(&self, address: u64, bytes: usize) -> Result<Vec<u8>> {
        let mut data = vec![0; bytes];
        copy_memory(self.thread, address, &mut data, false).map(|()| data)
    }

    pub fn write(&self, address: u64, mut data: Vec<u8>) -> Result<()> {
        copy_memory(self.thread, address, &mut data, true)
    }
}
