//! Computes a load sample from per-process statistics, without I/O.
//!
//! A process's CPU time is in its own stat line while it lives, and in its parent's (`cutime`) once it is reaped. So between two
//! samples the node view (the node's namespaces) has used
//!
//! ```text
//!   growth of own times  +  max(0, growth of children's times - total time of processes that are gone)
//! ```
//!
//! Short-lived children are counted through their parents, no time is counted twice, and a child that is never waited for
//! (SIGCHLD ignored) does not reduce the time of the others.

use crate::wire::Sample;
use base::{NodeId, Time};
use std::collections::BTreeMap;

/// One process's statistics from /proc/PID/stat.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProcessStat {
    /// The pid in the node's pid namespace.
    pub pid: u32,
    /// Start time in clock ticks since boot, which guards against pid reuse.
    pub start: u64,
    /// True if the process is runnable (state R).
    pub runnable: bool,
    /// The process's own user and system CPU time, in clock ticks.
    pub own_ticks: u64,
    /// User and system time of the children that it has waited for, clock ticks.
    pub children_ticks: u64,
    /// Resident set, bytes.
    pub rss_bytes: u64,
    /// The number of runnable threads, not counting the main thread.
    pub runnable_threads: u32,
}

/// The resources that the node offers, against which its load is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capacity {
    pub node: NodeId,
    pub cpus: u32,
    pub memory_bytes: u64,
    /// Relative speed of a core; 100 is the reference.
    pub speed: u32,
}

/// Process statistics by pid and start time.
type StatsByProcess = BTreeMap<(u32, u64), ProcessStat>;

/// Turns successive process listings into load samples.
#[derive(Clone, Debug)]
pub struct Sampler {
    capacity: Capacity,
    ticks_per_second: u64,
    last: Option<(Time, StatsByProcess)>,
    /// A moving average that weights the old value and the new measurement equally.
    busy_millicores: u64,
    demands: Vec<(ProcessStat, u64)>,
}

impl Sampler {
    /// A sampler for a node that offers these resources, on a kernel with `ticks_per_second` (sysconf `_SC_CLK_TCK`).
    pub fn new(node: NodeId, cpus: u32, memory_bytes: u64, speed: u32, ticks_per_second: u64) -> Sampler {
        let capacity = Capacity { node, cpus: cpus.max(1), memory_bytes, speed: speed.max(1) };
        Sampler {
            capacity,
            ticks_per_second: ticks_per_second.max(1),
            last: None,
            busy_millicores: 0,
            demands: Vec::new(),
        }
    }

    /// Each process of the last sample, and the thousandths of cores that it wants.
    pub(crate) fn demands(&self) -> &[(ProcessStat, u64)] {
        &self.demands
    }

    /// Samples from the statistics of all the node view's processes at `now`. The first call only records a CPU time baseline.
    pub fn sample(&mut self, now: Time, rows: &[ProcessStat]) -> Sample {
        let present: StatsByProcess = rows.iter().map(|row| ((row.pid, row.start), *row)).collect();
        if let Some((then, past)) = &self.last {
            let elapsed_ms = u64::try_from(now.since(*then).as_millis()).unwrap_or(u64::MAX).max(1);
            let used_ms = used_ticks(past, &present).saturating_mul(1_000) / self.ticks_per_second;
            let seen = used_ms.saturating_mul(1_000) / elapsed_ms;
            self.busy_millicores = self.busy_millicores.midpoint(seen);
            let demand = |row: &ProcessStat| {
                // On a busy node a process gets less than it wants, so count the threads that were runnable in both samples.
                let before = past.get(&(row.pid, row.start));
                let runnable = |row: &ProcessStat| u64::from(row.runnable) + u64::from(row.runnable_threads);
                let ticks = before.map_or(0, |before| row.own_ticks.saturating_sub(before.own_ticks));
                let used = ticks.saturating_mul(1_000_000) / self.ticks_per_second / elapsed_ms;
                (*row, used.max(runnable(row).min(runnable(before.unwrap_or(row))) * 1_000))
            };
            self.demands = rows.iter().map(demand).collect();
        }
        self.last = Some((now, present));
        let permille = self.busy_millicores / u64::from(self.capacity.cpus);
        Sample {
            node: self.capacity.node.0,
            cpus: self.capacity.cpus,
            busy_permille: u32::try_from(permille).unwrap_or(u32::MAX),
            runnable: u32::try_from(rows.iter().filter(|row| row.runnable).count()).unwrap_or(u32::MAX),
            memory_used: rows.iter().fold(0, |sum, row| row.rss_bytes.saturating_add(sum)),
            memory_total: self.capacity.memory_bytes,
            speed: self.capacity.speed,
            at_ms: now.0 / 1_000_000,
            demand_millicores: self.demands.iter().fold(0, |sum, (_, demand)| demand.saturating_add(sum)),
        }
    }
}

/// Clock ticks used between two samples.
fn used_ticks(past: &StatsByProcess, present: &StatsByProcess) -> u64 {
    let (mut own, mut children) = (0u64, 0u64);
    for (id, row) in present {
        let before = past.get(id).copied().unwrap_or_default();
        own = own.saturating_add(row.own_ticks.saturating_sub(before.own_ticks));
        children = children.saturating_add(row.children_ticks.saturating_sub(before.children_ticks));
    }
    let gone = past.iter().filter(|(id, _)| !present.contains_key(id));
    let gone = gone.fold(0u64, |sum, (_, row)| sum.saturating_add(row.own_ticks + row.children_ticks));
    own.saturating_add(children.saturating_sub(gone))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    const HALF_SECOND: u64 = 50; // ticks

    fn sampler() -> Sampler {
        Sampler::new(NodeId(2), 2, 1 << 30, 100, 100)
    }

    fn row(pid: u32, own_ticks: u64, children_ticks: u64) -> ProcessStat {
        ProcessStat {
            pid,
            start: u64::from(pid),
            own_ticks,
            children_ticks,
            rss_bytes: 1 << 20,
            runnable: pid > 1,
            runnable_threads: 0,
        }
    }

    /// Samples these listings half a second apart.
    fn sample_series(rows: &[Vec<ProcessStat>]) -> Vec<Sample> {
        let mut sampler = sampler();
        let times = (0..).map(|n: u32| Time(1) + Duration::from_millis(500) * n);
        rows.iter().zip(times).map(|(rows, now)| sampler.sample(now, rows)).collect()
    }

    #[test]
    fn a_new_spinner_is_seen_within_one_and_a_half_seconds() {
        let rows: Vec<Vec<ProcessStat>> =
            (0..4).map(|n| vec![row(1, 500, 900), row(7, HALF_SECOND * n, 0)]).collect();
        let busy: Vec<u32> = sample_series(&rows).iter().map(|sample| sample.busy_permille).collect();
        assert_eq!(busy, [0, 250, 375, 437], "one of two cores, smoothed");
        assert_eq!(sample_series(&rows)[3].memory_used, 2 << 20);
        assert_eq!(sample_series(&rows)[3].runnable, 1);
    }

    #[test]
    fn short_lived_children_count_through_their_parent() {
        let rows: Vec<Vec<ProcessStat>> =
            (0..4).map(|n| vec![row(1, 0, 0), row(7, 0, HALF_SECOND * 2 * n)]).collect();
        assert_eq!(sample_series(&rows)[3].busy_permille, 875, "two cores");
    }

    #[test]
    fn time_that_moves_from_child_to_parent_counts_once() {
        let rows = vec![
            vec![row(1, 0, 0), row(7, 0, 0), row(8, 400, 50)],
            vec![row(1, 0, 0), row(7, 0, 460)], // 8 ended after 10 more ticks and was waited for
        ];
        assert_eq!(
            sample_series(&rows)[1].busy_permille,
            50,
            "10 ticks in half a second, on two cores, smoothed"
        );
    }

    #[test]
    fn a_child_that_nobody_waits_for_takes_nothing_from_the_others() {
        let rows = vec![vec![row(7, 0, 0), row(8, 100_000, 0)], vec![row(7, HALF_SECOND, 0)]];
        assert_eq!(sample_series(&rows)[1].busy_permille, 250);
    }

    #[test]
    fn a_reused_pid_is_a_new_process_and_clocks_that_jump_are_clamped() {
        let later = ProcessStat { start: 99, ..row(7, 20, 0) };
        let rows = vec![vec![row(7, 1_000, 0)], vec![later], vec![row(7, 5, 0)]];
        let samples = sample_series(&rows);
        assert_eq!(samples[1].busy_permille, 100, "20 ticks");
        assert!(samples[2].busy_permille < 100);
        let mut sampler = sampler();
        sampler.sample(Time(10), &[row(7, 10, 0)]);
        assert_eq!(sampler.sample(Time(5), &[row(7, 10, 0)]).busy_permille, 0);
    }

    #[test]
    fn demand_counts_threads_that_wait_for_a_core() {
        let mut sampler = Sampler::new(NodeId(1), 1, 1 << 30, 100, 100);
        let process = |pid, own_ticks, runnable, runnable_threads| ProcessStat {
            pid,
            own_ticks,
            runnable,
            runnable_threads,
            ..ProcessStat::default()
        };
        sampler.sample(Time(0), &[process(1, 0, true, 2), process(2, 0, false, 0)]);
        let sample = sampler.sample(Time(1_000_000_000), &[process(1, 90, true, 2), process(2, 10, true, 0)]);
        assert_eq!(sample.demand_millicores, 3_100);
    }
}
