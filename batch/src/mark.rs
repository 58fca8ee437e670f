//! The mark by which a job's processes are found on any node: a supplementary group of their own.
//!
//! It survives fork, exec, setsid, a remote start and a migration, and it takes privilege to drop or to gain one. A node in a user
//! namespace that cannot give processes such a group keeps the same number in the hard limit RLIMIT_RTTIME instead, at a
//! value that is no limit in effect.

use pm::batch_job::MARKS;
use rustix::process::{Resource, Rlimit, setrlimit};
use std::sync::LazyLock;

const FIRST: u64 = MARKS.start as u64;
const COUNT: u64 = (MARKS.end - MARKS.start) as u64;
/// Added to a mark that is stored in RLIMIT_RTTIME, so that the limit is over 100,000 years.
const LIMIT_TAG: u64 = 1 << 62;

/// Where this node stores a process's job mark: in a supplementary group, or in RLIMIT_RTTIME.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MarkStorage {
    Group,
    Limit,
}

/// The mark of job `number` in the queue with the id `queue`.
pub fn of(queue: u64, number: u64) -> u64 {
    FIRST + queue.wrapping_add(number) % COUNT
}

pub fn is_mark(gid: u64) -> bool {
    (FIRST..FIRST + COUNT).contains(&gid)
}

/// The job numbers up to `last` that map to this mark. There may be several, because marks wrap around.
pub fn jobs(queue: u64, mark: u64, last: u64) -> impl Iterator<Item = u64> {
    let first = mark.wrapping_sub(of(queue, 1)) % COUNT + 1;
    (first..=last).step_by(COUNT as usize).filter(move |_| is_mark(mark))
}

/// Marks this process and all that it will start, for [`MarkStorage::Limit`].
pub fn set_limit(mark: u64) -> rustix::io::Result<()> {
    setrlimit(Resource::Rttime, Rlimit { current: Some(LIMIT_TAG | mark), maximum: Some(LIMIT_TAG | mark) })
}

/// True if this process could give jobs the supplementary group by which they are put into their cgroups.
pub fn can_mark_jobs() -> bool {
    MarkStorage::here() == MarkStorage::Group
}

/// The start of a command line that does what [`set_limit`] does.
pub fn limit_command(mark: u64) -> [String; 2] {
    ["prlimit".into(), format!("--rttime={}", LIMIT_TAG | mark)]
}

impl MarkStorage {
    pub fn here() -> MarkStorage {
        static HERE: LazyLock<MarkStorage> = LazyLock::new(|| {
            // A kernel without user namespaces lacks these files.
            let read = |name| std::fs::read_to_string(format!("/proc/self/{name}")).ok();
            let has_all_ids =
                read("gid_map").is_none_or(|map| map.split_whitespace().eq(["0", "0", "4294967295"]));
            let may_set = rustix::process::geteuid().is_root()
                && read("setgroups").is_none_or(|rule| rule.trim() == "allow");
            if has_all_ids && may_set { MarkStorage::Group } else { MarkStorage::Limit }
        });
        *HERE
    }

    /// The file of /proc/PID that shows the marks.
    pub fn file(self) -> &'static str {
        if self == MarkStorage::Group { "status" } else { "limits" }
    }

    /// Parses the job marks from the text of the /proc/PID file that shows them.
    pub fn marks_in(self, text: &str) -> Vec<u64> {
        if self == MarkStorage::Group {
            let [groups] = base::status::fields(text, ["Groups"]);
            return base::status::ids(groups).map(u64::from).filter(|group| is_mark(*group)).collect();
        }
        let limits =
            text.lines().find_map(|line| line.strip_prefix("Max realtime timeout")).unwrap_or_default();
        let values = limits
            .split_whitespace()
            .skip(1)
            .filter_map(|word| word.parse::<u64>().ok()?.checked_sub(LIMIT_TAG));
        values.filter(|value| is_mark(*value)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_names_only_jobs_that_the_queue_has_had() {
        for queue in [0, COUNT - 3, u64::MAX] {
            let numbers = |mark, last| jobs(queue, mark, last).collect::<Vec<_>>();
            assert_eq!(numbers(of(queue, 7), COUNT + 7), [7, COUNT + 7]);
            assert_eq!((numbers(of(queue, 7), 6), numbers(100, u64::from(u32::MAX))), (vec![], vec![]));
        }
    }

    #[test]
    fn marks_are_read_from_groups_or_from_the_hard_limit() {
        let mark = of(1, 7);
        assert_eq!(MarkStorage::Group.marks_in(&format!("Gid:\t{mark}\nGroups:\t4 {mark} \n")), [mark]);
        let limits = |hard: &str| {
            MarkStorage::Limit.marks_in(&format!("Limit\nMax realtime timeout      5   {hard}   us\n"))
        };
        assert_eq!(limits(&(LIMIT_TAG | mark).to_string()), [mark]);
        assert_eq!((limits("unlimited"), limits(&mark.to_string())), (vec![], vec![]));
    }
}
