//! Chooses how many threads carry a daemon's bulk data, and where they run.

use crate::adapters::{self, Adapter};
use crate::config::{AddedKeys, NodeConfig, ThreadCount, default_cpus};
use fabric::IoThreads;
use rustix::thread::{CpuSet, sched_getaffinity};

/// Replaces the default of `io_threads`, so that tests on a small machine can have the width of a large one.
const FORCED_VARIABLE: &str = "SSI_TEST_IO_THREADS";
/// What one thread is expected to carry, encrypted.
const BYTES_PER_S: u64 = 800_000_000;
/// The rate of links that report none, or are still down: 100 Gb/s.
const ASSUMED_BYTES_PER_S: u64 = 12_500_000_000;
const DEFAULT_MAX: usize = 32;
/// The part of `buffer_mib` that is left to the links of each thread. Together they get at most a quarter.
pub const LINK_MIB: usize = 4;

/// The I/O threads for the node's settings and this machine.
pub fn choose(config: &NodeConfig, added: &AddedKeys) -> IoThreads {
    let mut adapters = adapters::of_node(config);
    let rates = [false, true].map(|is_rdma| total_rate(&adapters, is_rdma));
    // The faster kind is taken to carry the data. A RoCE port counts as both.
    adapters.retain(|adapter| adapter.is_rdma == (rates[1] > rates[0]));
    let reserved = Vec::from_iter(config.reserved_cpus.iter().map(|cpu| *cpu as usize));
    let forced = || {
        ThreadCount::try_from(toml::Value::Integer(std::env::var(FORCED_VARIABLE).ok()?.parse().ok()?)).ok()
    };
    let default = default_count(default_cpus() as usize, reserved.len(), rates[0].max(rates[1]));
    let count = added.io_threads.or_else(forced).map_or(default, |count| count.0);
    let count = config.buffer_mib.map_or(count, |mib| count.min(mib / 4 / LINK_MIB));
    let near: Option<Vec<_>> = adapters.iter().map(Adapter::local_cpus).collect();
    let choices = [reserved, near.unwrap_or_default().concat()];
    IoThreads {
        count,
        cpus: sched_getaffinity(None).ok().and_then(|allowed| place(count, &allowed, &choices)),
    }
}

/// `None` without an adapter of this kind.
fn total_rate(adapters: &[Adapter], is_rdma: bool) -> Option<u64> {
    let mut kind = adapters.iter().filter(|adapter| adapter.is_rdma == is_rdma).peekable();
    kind.peek()?;
    kind.filter_map(Adapter::bytes_per_s).reduce(|sum, rate| sum + rate).or(Some(ASSUMED_BYTES_PER_S))
}

fn default_count(cpus: usize, reserved: usize, bytes_per_s: Option<u64>) -> usize {
    let needed = bytes_per_s.unwrap_or(ASSUMED_BYTES_PER_S).div_ceil(BYTES_PER_S) as usize;
    needed.min(if reserved > 0 { reserved } else { cpus / 2 }).clamp(1, DEFAULT_MAX)
}

/// The first of the choices that has an allowed processor for each thread.
fn place(count: usize, allowed: &CpuSet, choices: &[Vec<usize>]) -> Option<CpuSet> {
    choices.iter().find_map(|cpus| {
        let mut set = CpuSet::new();
        cpus.iter()
            .filter(|cpu| **cpu < CpuSet::MAX_CPU && allowed.is_set(**cpu))
            .for_each(|cpu| set.set(*cpu));
        (set.count() as usize >= count).then_some(set)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_count_follows_the_links_the_cores_and_the_reservation() {
        let count =
            |cpus, reserved, gigabits: u64| default_count(cpus, reserved, Some(gigabits * 125_000_000));
        assert_eq!([1, 25, 100, 200, 400].map(|rate| count(128, 0, rate)), [1, 4, 16, 32, 32]);
        assert_eq!([count(1, 0, 200), count(16, 0, 200), count(128, 6, 200)], [1, 8, 6]);
        assert_eq!(default_count(128, 0, None), 16);
    }

    #[test]
    fn threads_are_bound_only_where_each_has_a_processor() {
        let mut allowed = CpuSet::new();
        (0..8).for_each(|cpu| allowed.set(cpu));
        let size = |count| place(count, &allowed, &[vec![0, 1], (4..5_000).collect()]).map(|set| set.count());
        assert_eq!([2, 4, 5].map(size), [Some(2), Some(4), None]);
    }
}
