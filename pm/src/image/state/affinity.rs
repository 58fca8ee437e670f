//! CPU affinity moves as a number of cores: each core that the process uses is replaced by one of the target.

use crate::image::process::Process;
use crate::image::tracee::SyscallBatch;
use std::collections::{BTreeMap, BTreeSet};

pub fn allowed(thread: Process) -> Vec<u32> {
    let Ok(status) = thread.status() else { return Vec::new() };
    let digits = status.field("Cpus_allowed").chars().rev().filter_map(|digit| digit.to_digit(16));
    let bits = digits.flat_map(|digit| [1, 2, 4, 8].map(|bit| digit & bit != 0));
    (0..).zip(bits).filter_map(|(cpu, is_set)| is_set.then_some(cpu)).collect()
}

/// The cores of a thread that is bound; none otherwise.
pub fn of(thread: Process) -> Vec<u32> {
    Some(allowed(thread)).filter(|cpus| *cpus != allowed(Process::own())).unwrap_or_default()
}

#[derive(Debug)]
pub struct CoreMap {
    pub available: Vec<u32>,
    /// Pairs of an earlier core and one that replaces it.
    pub chosen: Vec<(u32, u32)>,
}

impl CoreMap {
    pub fn choose(process: Process, used: BTreeSet<u32>) -> CoreMap {
        let others = if used.is_empty() { Vec::new() } else { Process::all() };
        let threads =
            others.into_iter().filter(|pid| *pid != process.0).flat_map(|pid| Process(pid).list("task"));
        let mut users = BTreeMap::new();
        threads
            .flatten()
            .flat_map(|tid| allowed(Process(tid)))
            .for_each(|cpu| *users.entry(cpu).or_default() += 1);
        // The cpuset of a batch job may leave the process fewer cores than we have.
        CoreMap::new(&used, allowed(process), &users)
    }

    /// Prefers the cores that the fewest threads may use, and then the same numbers.
    fn new(used: &BTreeSet<u32>, available: Vec<u32>, users: &BTreeMap<u32, u32>) -> CoreMap {
        let mut best = available.clone();
        best.sort_by_key(|cpu| (users.get(cpu), !used.contains(cpu)));
        best.truncate(used.len());
        best.sort_unstable();
        CoreMap { available, chosen: used.iter().copied().zip(best.into_iter().cycle()).collect() }
    }

    pub fn bind(&self, calls: &mut SyscallBatch, cpus: &[u32]) {
        let mut mask = vec![0u64; self.available.last().map_or(0, |last| *last as usize / 64) + 1];
        let all = self.available.iter().filter(|_| cpus.is_empty());
        for cpu in self.chosen.iter().filter(|(old, _)| cpus.contains(old)).map(|(_, new)| new).chain(all) {
            mask[*cpu as usize / 64] |= 1 << (cpu % 64);
        }
        let arguments = [0, 8 * mask.len() as u64, calls.words(&mask)];
        calls.may(libc::SYS_sched_setaffinity, &arguments);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cores_stay_distinct_and_avoid_bound_threads_as_far_as_the_target_allows() {
        let chosen = |available: &[u32], users: &[(u32, u32)]| -> Vec<u32> {
            let users = users.iter().copied().collect();
            CoreMap::new(&[2, 3, 40].into(), available.into(), &users)
                .chosen
                .into_iter()
                .map(|(_, new)| new)
                .collect()
        };
        assert_eq!(chosen(&[0, 1, 2, 3, 40], &[]), [2, 3, 40]);
        assert_eq!(chosen(&[0, 1, 2, 3], &[(2, 1)]), [0, 1, 3]);
        assert_eq!(chosen(&[6, 7], &[]), [6, 7, 6]);
    }
}
