//! Counts the leader's requests by node and user, and the time under its lock.

use crate::rpc::{LeaderLoad, RequestSource};
use base::NodeId;
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Rates cover the last complete window and the present one.
const WINDOW: Duration = Duration::from_secs(10);
const SOURCES_MAX: usize = 5;
/// The leader is in demand while so many requests come within this time.
const DEMAND: (u64, Duration) = (64, Duration::from_millis(4));

pub struct LoadMeter {
    busy_ns: AtomicU64,
    is_in_demand: AtomicBool,
    counts: Mutex<Counts>,
}

#[derive(Default)]
struct Counts {
    requests: u64,
    /// When the demand was last judged.
    judged: Duration,
    windows: [Window; 2],
}

#[derive(Default)]
struct Window {
    start: Duration,
    busy_ns_before: u64,
    nodes: BTreeMap<u32, u64>,
    users: BTreeMap<u32, u64>,
}

impl LoadMeter {
    pub fn new(start: Duration) -> LoadMeter {
        let windows = [(); 2].map(|()| Window { start, ..Window::default() });
        LoadMeter {
            busy_ns: 0.into(),
            is_in_demand: false.into(),
            counts: Counts { windows, ..Counts::default() }.into(),
        }
    }

    pub fn add_busy(&self, time: Duration) {
        self.busy_ns.fetch_add(time.as_nanos() as u64, Relaxed);
    }

    /// Whether requests come faster than one client could send them one after the other.
    pub fn is_in_demand(&self) -> bool {
        self.is_in_demand.load(Relaxed)
    }

    pub fn count_request(&self, now: Duration, node: NodeId) {
        let Counts { requests, judged, windows: [earlier, present] } = &mut *self.counts.lock();
        if now >= present.start + WINDOW {
            let next = Window { start: now, busy_ns_before: self.busy_ns.load(Relaxed), ..Window::default() };
            *earlier = std::mem::replace(present, next);
        }
        *present.nodes.entry(node.0).or_default() += 1;
        *requests += 1;
        if requests.is_multiple_of(DEMAND.0) {
            self.is_in_demand.store(now < std::mem::replace(judged, now) + DEMAND.1, Relaxed);
        }
    }

    /// The daemons' own requests have no user.
    pub fn count_user(&self, uid: Option<u32>) {
        if let Some(uid) = uid {
            *self.counts.lock().windows[1].users.entry(uid).or_default() += 1;
        }
    }

    pub fn report(&self, now: Duration) -> LeaderLoad {
        let Counts { requests, windows, .. } = &*self.counts.lock();
        let (busy_ns, seconds) =
            (self.busy_ns.load(Relaxed), now.saturating_sub(windows[0].start).as_secs_f64().max(1.0));
        let busiest = |of: fn(&Window) -> &BTreeMap<u32, u64>| {
            let mut sums = of(&windows[0]).clone();
            of(&windows[1]).iter().for_each(|(id, count)| *sums.entry(*id).or_default() += count);
            let mut sums = Vec::from_iter(sums);
            sums.sort_by_key(|(_, count)| Reverse(*count));
            let source = |(id, count)| RequestSource { id, requests_per_second: count as f64 / seconds };
            sums.into_iter().take(SOURCES_MAX).map(source).collect()
        };
        LeaderLoad {
            utilisation: ((busy_ns - windows[0].busy_ns_before) as f64 / 1e9 / seconds).min(1.0),
            requests_per_second: windows.iter().flat_map(|window| window.nodes.values()).sum::<u64>() as f64
                / seconds,
            busy_seconds: busy_ns as f64 / 1e9,
            requests: *requests,
            nodes: busiest(|window| &window.nodes),
            users: busiest(|window| &window.users),
            ..LeaderLoad::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_cover_two_windows_and_name_the_busiest_first() {
        let (meter, at) = (LoadMeter::new(Duration::ZERO), Duration::from_secs);
        for (second, node, requests) in [(0, 1, 500), (10, 2, 16), (20, 3, 32)] {
            (0..requests).for_each(|_| meter.count_request(at(second), NodeId(node)));
            meter.add_busy(at(2));
        }
        let load = meter.report(at(26));
        assert_eq!(
            (load.utilisation, load.busy_seconds, load.requests_per_second, load.requests),
            (0.25, 6.0, 3.0, 548)
        );
        assert_eq!(
            Vec::from_iter(load.nodes.iter().map(|node| (node.id, node.requests_per_second))),
            [(3, 2.0), (2, 1.0)]
        );
    }
}
