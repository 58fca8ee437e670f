//! The mark by which a job's processes are found on any node.
//!
//! It is the value of the hard limit RLIMIT_RTTIME, over 100,000 years and so no limit in effect. Like every resource limit
//! it survives fork, exec, setsid, a remote start and a migration, and it needs neither root nor control groups. It holds
//! the job's number and a part of the queue's id, so that a cluster inside another cluster's job is not confused.

use rustix::process::{Resource, Rlimit, setrlimit};

const NUMBER_BITS: u32 = 40;
const GROUP_BITS: u32 = 22;
const TAG: u64 = 1 << (NUMBER_BITS + GROUP_BITS);
const NUMBER_MASK: u64 = (1 << NUMBER_BITS) - 1;

/// The mark of job `number` in the queue with the Raft group `group`.
pub fn of(group: u64, number: u64) -> u64 {
    TAG | ((group << NUMBER_BITS) & (TAG - 1)) | (number & NUMBER_MASK)
}

/// The job's number, if the mark is of this queue.
pub fn job(group: u64, mark: u64) -> Option<u64> {
    Some(mark & NUMBER_MASK).filter(|number| of(group, *number) == mark)
}

/// Marks this process and all that it will start.
pub fn set(mark: u64) -> rustix::io::Result<()> {
    setrlimit(Resource::Rttime, Rlimit { current: Some(mark), maximum: Some(mark) })
}

/// The mark in the text of /proc/PID/limits.
pub fn in_limits(text: &str) -> Option<u64> {
    let values = text.lines().find_map(|line| line.strip_prefix("Max realtime timeout"))?;
    values.split_whitespace().nth(1)?.parse().ok().filter(|mark| mark & !(TAG - 1) == TAG)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_marks_of_the_same_queue_name_a_job() {
        let limits = |hard: &str| in_limits(&format!("Limit\nMax realtime timeout      5   {hard}   us\n"));
        let mark = limits(&of(u64::MAX, 7).to_string()).unwrap();
        assert_eq!((job(u64::MAX, mark), job(1, mark)), (Some(7), None));
        assert_eq!((limits("unlimited"), limits("200000")), (None, None));
    }
}
