//! Finds an instance's processes without their runner. They carry its id in the hard limit `RLIMIT_RTTIME`, at a value that is no
//! limit in effect. It survives fork, exec and a change of user, and needs no control groups.

use crate::model::RecordId;
use base::status::StatusFile;
use pm::rights::SERVICE_MARKS;
use rustix::fs::{Dir, Mode, OFlags, openat};
use rustix::io::Errno;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, setrlimit};
use std::ffi::CStr;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::OwnedFd;

const TAG: u64 = SERVICE_MARKS.start;
const CHECK: u64 = TAG - 1;
const FLAGS: OFlags = OFlags::RDONLY.union(OFlags::CLOEXEC);

/// Marks this process and all that it will start.
pub fn set(instance: RecordId) -> rustix::io::Result<()> {
    let limit = Some(TAG | instance.0);
    setrlimit(Resource::Rttime, Rlimit { current: limit, maximum: limit })
}

/// Marks this process and all that it will start as a health check's, by the soft limit. It only makes system calls.
pub fn set_check() -> rustix::io::Result<()> {
    setrlimit(Resource::Rttime, Rlimit { current: Some(CHECK), ..getrlimit(Resource::Rttime) })
}

/// True if this text of `/proc/PID/limits` has the mark of a health check.
pub fn is_check(limits: &str) -> bool {
    column(limits, 0) == Some(CHECK)
}

fn column(limits: &str, index: usize) -> Option<u64> {
    let line = limits.lines().find_map(|line| line.strip_prefix("Max realtime timeout"))?;
    line.split_whitespace().nth(index)?.parse().ok()
}

fn parse(limits: &str) -> Option<RecordId> {
    let hard = column(limits, 1)?;
    SERVICE_MARKS.contains(&hard).then(|| RecordId(hard - TAG))
}

/// The directory of a process, if it is alive and its mark is `wanted`.
fn marked(procfs: &OwnedFd, name: &CStr, wanted: impl Fn(RecordId) -> bool) -> io::Result<Option<OwnedFd>> {
    let directory = openat(procfs, name, FLAGS, Mode::empty())?;
    let read = |name: &str| {
        let mut bytes = Vec::with_capacity(4 << 10);
        File::from(openat(&directory, name, FLAGS, Mode::empty())?).read_to_end(&mut bytes)?;
        Ok::<_, io::Error>(String::from_utf8_lossy(&bytes).into_owned())
    };
    if !parse(&read("limits")?).is_some_and(wanted) {
        return Ok(None);
    }
    // A runner's other thread only writes the log, so the runner has ended with its main thread.
    let status = StatusFile(read("status")?);
    let has_ended =
        status.has_ended() || status.field("State").starts_with('Z') && status.field("Name") == "ssi-service";
    Ok((!has_ended).then_some(directory))
}

/// Calls `visit` with the pid and the directory in `procfs` of each live process whose mark is `wanted`. True only if there
/// certainly is none: a scan that lacks descriptors or memory proves nothing.
pub fn scan(
    procfs: &OwnedFd,
    wanted: impl Fn(Pid, RecordId) -> bool,
    mut visit: impl FnMut(Pid, &OwnedFd),
) -> bool {
    let Ok(entries) = openat(procfs, ".", FLAGS, Mode::empty()).and_then(Dir::new) else { return false };
    let mut is_clean = true;
    for entry in entries {
        let Ok(entry) = entry else { return false };
        let number = entry.file_name().to_str().ok().and_then(|name| name.parse().ok());
        let Some(pid) = number.and_then(Pid::from_raw) else { continue };
        match marked(procfs, entry.file_name(), |mark| wanted(pid, mark)) {
            Ok(None) => {}
            Ok(Some(directory)) => {
                visit(pid, &directory);
                is_clean = false;
            }
            // Other errors mean that the process has gone, or is not ours.
            Err(error) => {
                is_clean &=
                    !matches!(Errno::from_io_error(&error), Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM));
            }
        }
    }
    is_clean
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_that_fails_is_not_clean() {
        let is_clean = |path| scan(&File::open(path).unwrap().into(), |_, _| false, |_, _| ());
        assert_eq!([is_clean("/proc"), is_clean("/dev/null")], [true, false]);
    }
}
