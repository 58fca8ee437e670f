//! The resource limits of another process, getrlimit(2).

use crate::sys::kernel_file::read_text;
use crate::sys::native::limit;
use crate::wire::ResourceLimit;

/// How many resources have limits: RLIM_NLIMITS of all Linux machines.
const RESOURCES: u32 = 16;
/// Where the numbers begin in a line of /proc/PID/limits.
const NUMBERS: usize = 26;

/// All limits of a process in the caller's pid namespace; empty if it is gone.
pub fn of(pid: u32) -> Vec<ResourceLimit> {
    // prlimit on another user's process needs CAP_SYS_RESOURCE, which a container's root may lack. The /proc file is
    // world-readable.
    let asked: Result<Vec<_>, _> = (0..RESOURCES).map(|resource| limit(pid, resource)).collect();
    asked.unwrap_or_else(|_| in_text(&read_text(format!("/proc/{pid}/limits")).unwrap_or_default()))
}

/// The hard limit of one resource (`RLIMIT_*`); `u64::MAX` is infinity. `None`: the process is gone.
pub fn hard(pid: u32, resource: u32) -> Option<u64> {
    one(pid, resource).map(|limit| limit.hard)
}

pub(crate) fn one(pid: u32, resource: u32) -> Option<ResourceLimit> {
    limit(pid, resource).ok().or_else(|| of(pid).into_iter().find(|limit| limit.resource == resource))
}

/// Parses the text of `/proc/PID/limits`: a header, then one line per resource in numerical order.
pub fn in_text(text: &str) -> Vec<ResourceLimit> {
    let number = |word: &str| if word == "unlimited" { Some(u64::MAX) } else { word.parse().ok() };
    let limit = |(resource, line): (u32, &str)| {
        let mut words = line.get(NUMBERS..)?.split_ascii_whitespace().map(number);
        Some(ResourceLimit { resource, soft: words.next()??, hard: words.next()?? })
    };
    (0..RESOURCES).zip(text.lines().skip(1)).filter_map(limit).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whoever_is_asked_says_the_same() {
        let own = std::process::id();
        let read = in_text(&read_text(format!("/proc/{own}/limits")).unwrap());
        assert_eq!(read.len(), RESOURCES as usize);
        assert_eq!(of(own), read);
        assert_eq!(hard(own, libc::RLIMIT_NOFILE), Some(read[libc::RLIMIT_NOFILE as usize].hard));
        assert_eq!((of(u32::MAX >> 1), in_text("nonsense\nmore")), (Vec::new(), Vec::new()));
    }
}
