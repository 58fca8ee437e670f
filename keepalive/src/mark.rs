//! Finds an instance's processes without their runner. They carry its id in the hard limit `RLIMIT_RTTIME`, at a value that is no
//! limit in effect. It survives fork, exec and a change of user, and needs no control groups.

use crate::model::RecordId;
use rustix::fs::{Dir, Mode, OFlags, openat};
use rustix::process::{Pid, Resource, Rlimit, setrlimit};
use std::fs::File;
use std::io::Read;
use std::os::fd::OwnedFd;

/// Batch jobs use the next higher bit.
const TAG: u64 = 1 << 61;

/// Marks this process and all that it will start.
pub fn set(instance: RecordId) -> rustix::io::Result<()> {
    let limit = Some(TAG | instance.0);
    setrlimit(Resource::Rttime, Rlimit { current: limit, maximum: limit })
}

fn parse(limits: &str) -> Option<RecordId> {
    let line = limits.lines().find_map(|line| line.strip_prefix("Max realtime timeout"))?;
    let hard: u64 = line.split_whitespace().nth(1)?.parse().ok()?;
    (TAG..2 * TAG).contains(&hard).then(|| RecordId(hard - TAG))
}

/// Calls `visit` with the pid and the directory in `procfs` of each live process whose mark is `wanted`.
pub fn scan(procfs: &OwnedFd, wanted: impl Fn(RecordId) -> bool, mut visit: impl FnMut(Pid, &OwnedFd)) {
    let flags = OFlags::RDONLY | OFlags::CLOEXEC;
    let marked = |entry: rustix::fs::DirEntry| {
        let pid = Pid::from_raw(entry.file_name().to_str().ok()?.parse().ok()?)?;
        let directory = openat(procfs, entry.file_name(), flags, Mode::empty()).ok()?;
        let read = |name: &str| {
            let mut bytes = Vec::with_capacity(4 << 10);
            File::from(openat(&directory, name, flags, Mode::empty()).ok()?).read_to_end(&mut bytes).ok()?;
            Some(String::from_utf8_lossy(&bytes).into_owned())
        };
        parse(&read("limits")?).filter(|mark| wanted(*mark))?;
        // A process whose main thread has exited looks like a zombie too.
        let status = read("status")?;
        let has_ended = status.contains("\nState:\tZ") && status.contains("\nThreads:\t1\n");
        (!has_ended).then_some((pid, directory))
    };
    let entries = openat(procfs, ".", flags, Mode::empty()).and_then(Dir::new).into_iter().flatten();
    for (pid, directory) in entries.map_while(Result::ok).filter_map(marked) {
        visit(pid, &directory);
    }
}
