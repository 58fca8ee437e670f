//! `ssi fs stats`.

use super::bottleneck;
use crate::cli::commands::{CommandResult, print_json, print_table};
use crate::client::files::{call, health, leader};
use crate::say;
use crate::units::format_bytes;
use admin::SocketPaths;
use lustre_like_fs::local::{Call, Stats};
use std::time::Duration;

/// The node's own figures are shown also while there is no leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);

pub fn show(sockets: &SocketPaths, interval: Option<Duration>, json: bool) -> CommandResult {
    let fetch =
        || call(sockets, Call::Stats(()), "waiting for the data daemon").map(|response| response.stats);
    let mut stats = fetch()?;
    let mut busiest = Vec::new();
    if let Some(interval) = interval {
        let before = bottleneck::sample(sockets);
        #[expect(clippy::disallowed_methods, reason = "the length of time is what is measured")]
        std::thread::sleep(interval);
        busiest = bottleneck::sample(sockets).busiest_since(&before);
        stats = since(fetch()?, &stats);
    }
    let rate = |count: u64| count as f64 * 1_000.0 / stats.uptime_ms.max(1) as f64;
    let bytes = stats.local_bytes + stats.inline_bytes + stats.one_sided_bytes;
    let operations = stats.cache_hits + stats.cache_misses;
    let load = health(sockets, LEADER_TIMEOUT).ok().and_then(|health| health.leader);
    if json {
        let mut all = serde_json::to_value(&stats)?;
        all["per_second"] = serde_json::json!({"requests": rate(stats.requests), "bytes": rate(bytes),
            "metadata_operations": rate(operations), "revocations": rate(stats.revocations)});
        all["leader"] = serde_json::to_value(&load)?;
        all["limit"] = serde_json::to_value(crate::utilisation::limit(&busiest))?;
        all["utilisation"] = serde_json::to_value(&busiest)?;
        return print_json(&all);
    }
    let mut server = vec![stats.node.to_string(), stats.disk_io.clone(), stats.requests.to_string()];
    server.extend([stats.local_bytes, stats.inline_bytes, stats.one_sided_bytes].map(format_bytes));
    server.extend([format!("{:.0}", rate(stats.requests)), format_bytes(rate(bytes) as u64)]);
    print_table(
        &["NODE", "DISK-IO", "REQUESTS", "LOCAL", "INLINE", "ONE-SIDED", "REQUESTS/S", "BYTES/S"],
        &[server],
    )?;
    say!("")?;
    let mut cache =
        [stats.cache_hits, stats.cache_misses, stats.revocations, stats.flushes, stats.cache_locks]
            .map(|count| count.to_string())
            .to_vec();
    cache.extend([stats.cache_bytes, stats.dirty_bytes].map(format_bytes));
    cache.extend([operations, stats.revocations].map(|count| format!("{:.0}", rate(count))));
    let heads = [
        "CACHE-HITS",
        "MISSES",
        "REVOCATIONS",
        "FLUSHES",
        "LOCKS",
        "CACHED",
        "DIRTY",
        "OPS/S",
        "REVOCATIONS/S",
    ];
    print_table(&heads, &[cache])?;
    say!("")?;
    match load {
        Some(load) => {
            print_table(&leader::HEAD, &[leader::cells(&load, |node| node.to_string())])?;
            say!("")?;
            print_table(&leader::SOURCES_HEAD, &leader::source_rows(&load, |node| node.to_string()))?;
        }
        None => say!("The metadata's leader does not answer, or it or this node runs an older release.")?,
    }
    bottleneck::print(&busiest)?;
    stats.errors.iter().try_for_each(|error| say!("error: {error}")).map(|()| 0)
}

/// The counts since `before`, or since the daemon restarted.
fn since(now: Stats, before: &Stats) -> Stats {
    if now.uptime_ms < before.uptime_ms {
        return now;
    }
    let counted = |count: fn(&Stats) -> u64| count(&now).saturating_sub(count(before));
    Stats {
        requests: counted(|stats| stats.requests),
        local_bytes: counted(|stats| stats.local_bytes),
        inline_bytes: counted(|stats| stats.inline_bytes),
        one_sided_bytes: counted(|stats| stats.one_sided_bytes),
        cache_hits: counted(|stats| stats.cache_hits),
        cache_misses: counted(|stats| stats.cache_misses),
        revocations: counted(|stats| stats.revocations),
        flushes: counted(|stats| stats.flushes),
        uptime_ms: counted(|stats| stats.uptime_ms),
        ..now.clone()
    }
}
