//! Chooses the parameters of a link that depend on the machine and its network.

use crate::session::Lane;
use rustix::thread::CpuSet;
use std::path::Path;
use std::time::Duration;

/// The exponent of an urgent link's retransmission timeout: 134 ms, so that the link fails after 1.1 s. Leases travel
/// on it, and must move to another path before they end.
const URGENT_TIMEOUT_POWER: u8 = 15;
/// A packet is sent once, and repeated seven times.
const ATTEMPTS: u32 = 8;

/// The thread that serves a link.
#[derive(Clone, Copy, Default)]
pub struct ServingThread {
    /// 0 for the main engine, and from 1 for the shards.
    pub number: usize,
    /// The processors of the endpoint's I/O threads; `None` for all.
    pub cpus: Option<CpuSet>,
}

/// The exponent of the retransmission timeout. A bulk link gets the largest whose attempts end within `silence`.
pub fn timeout_power(lane: Lane, silence: Duration) -> u8 {
    let fits = |power: &u8| lane == Lane::Bulk && Duration::from_nanos(4_096 << power) * ATTEMPTS <= silence;
    (URGENT_TIMEOUT_POWER..32).rfind(fits).unwrap_or(URGENT_TIMEOUT_POWER)
}

/// One of a device's `count` completion vectors, if possible one that interrupts a processor of the I/O threads.
///
/// mlx5 binds its vectors to the processors of the device's NUMA node in order, and then to the others.
pub fn completion_vector(
    read: impl Fn(&str) -> String,
    device: &str,
    count: u32,
    thread: ServingThread,
) -> u32 {
    let mut order = cpu_list(&read(&format!("class/infiniband/{device}/device/local_cpulist")));
    let mut others = cpu_list(&read("devices/system/cpu/online"));
    others.retain(|cpu| !order.contains(cpu));
    order.extend(others);
    let is_ours = |cpu| thread.cpus.is_some_and(|cpus| cpus.is_set(cpu));
    let ours = Vec::from_iter((0..count).zip(order).filter(|(_, cpu)| is_ours(*cpu)));
    thread.number.checked_rem(ours.len()).map_or(thread.number as u32 % count.max(1), |at| ours[at].0)
}

/// The traffic class that the administrator has given a RoCE port: for all its traffic, or else for rdma_cm.
pub fn port_traffic_class(read: impl Fn(&str) -> String, device: &str, port: u8) -> Option<u8> {
    let rules = read(&format!("class/infiniband/{device}/tc/{port}/traffic_class"));
    let global = rules.lines().find_map(|line| line.strip_prefix("Global tclass=")?.parse().ok());
    global.or_else(|| {
        read(&format!("kernel/config/rdma_cm/{device}/ports/{port}/default_roce_tos")).parse().ok()
    })
}

/// An attribute below `/sys`; empty if there is none.
pub fn read_sysfs(attribute: &str) -> String {
    std::fs::read_to_string(Path::new("/sys").join(attribute)).unwrap_or_default().trim().to_owned()
}

/// The processors in a text such as `0-3,8`.
fn cpu_list(text: &str) -> Vec<usize> {
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.parse().ok()?..=last.parse::<usize>().ok()?.min(CpuSet::MAX_CPU - 1))
    };
    text.split(',').filter_map(range).flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sysfs(files: &[(&str, &str)]) -> impl Fn(&str) -> String {
        |attribute| files.iter().filter(|(name, _)| *name == attribute).map(|(_, text)| *text).collect()
    }

    #[test]
    fn only_a_bulk_link_retries_for_the_silence_limit() {
        let powers = |lane| [0, 5, 10, 60, u64::MAX].map(|s| timeout_power(lane, Duration::from_secs(s)));
        assert_eq!([Lane::Bulk, Lane::Urgent].map(powers), [[15, 17, 18, 20, 31], [15; 5]]);
    }

    #[test]
    fn interrupts_go_to_the_processors_of_the_threads() {
        let read = sysfs(&[
            ("class/infiniband/a/device/local_cpulist", "4-7,12"),
            ("devices/system/cpu/online", "0-15"),
        ]);
        let mut reserved = CpuSet::new();
        [1, 7].into_iter().for_each(|cpu| reserved.set(cpu));
        let vectors = |count, cpus| {
            [0, 1, 2].map(|number| completion_vector(&read, "a", count, ServingThread { number, cpus }))
        };
        assert_eq!(
            [16, 4, 2, 0].map(|count| vectors(count, Some(reserved))),
            [[3, 6, 3], [3; 3], [0, 1, 0], [0; 3]]
        );
        assert_eq!(vectors(16, None), [0, 1, 2]);
    }

    #[test]
    fn the_class_of_a_port_comes_from_its_driver_or_from_rdma_cm() {
        let files = [
            ("kernel/config/rdma_cm/a/ports/1/default_roce_tos", "106"),
            ("class/infiniband/a/tc/1/traffic_class", "Global tclass=160\ndst_ip=10.0.0.1,tclass=8"),
        ];
        let classes = [0, 1, 2].map(|count| port_traffic_class(sysfs(&files[..count]), "a", 1));
        assert_eq!(classes, [None, Some(106), Some(160)]);
    }

    #[test]
    fn any_text_yields_only_processors_that_a_set_can_hold() {
        let mut prng = base::Prng::new(1);
        for _ in 0..2_000 {
            let text =
                String::from_iter((0..prng.below(12)).map(|_| b"0199-,x"[prng.below(7) as usize] as char));
            assert!(cpu_list(&text).iter().all(|cpu| *cpu < CpuSet::MAX_CPU), "{text}");
        }
    }
}
