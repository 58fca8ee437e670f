//! Converts the fabric's status and the accounting records to admin protocol messages.

use admin::wire::{
    FabricChannel, FabricPeer, FabricRail, FabricStatus, FinishedCommand, RdmaReport, RefusalCount, Response,
};
use fabric::session::Lane;
use fabric::{ChannelStatus, Endpoint, LinkStatus, PeerStatus, Priority, RailState, RefusalCounts, Role};
use pm::wire::usage::UsageRecord;
use std::time::Instant;

/// The reply with the resource usage of finished commands.
pub fn usage(records: Vec<UsageRecord>) -> Response {
    let told = |record: UsageRecord| FinishedCommand {
        ended_ms: record.ended_ms,
        home: record.home,
        uid: record.uid,
        command: record.command,
        nodes: record.nodes,
        tasks: record.tasks,
        lost: record.lost,
        elapsed_ms: record.elapsed_ms,
        user_us: record.user_us,
        system_us: record.system_us,
        rss_peak_kib: record.rss_peak_kib,
        wait_status: record.wait_status,
    };
    Response { finished: records.into_iter().map(told).collect(), ..Response::default() }
}

/// A snapshot of `endpoint`, whose daemon started at `started`.
pub fn fabric(endpoint: &Endpoint, started: Instant) -> FabricStatus {
    let status = endpoint.status();
    let daemon = match status.local.role {
        Role::Control => "ssid",
        Role::Data => "ssid-data",
    };
    FabricStatus {
        node: status.local.node.0,
        daemon: daemon.into(),
        address: status.address.to_string(),
        age_us: u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX),
        peers: status.peers.iter().map(peer).collect(),
        accepted: status.accepted as u64,
        half_open: status.half_open as u64,
        refused: refused(status.refused),
        rdma: Some(rdma(endpoint.rdma_status())),
    }
}

fn rdma(status: fabric::RdmaStatus) -> RdmaReport {
    let mut rdma = RdmaReport::default();
    rdma.ports = status.ports.iter().map(|(ip, port)| (ip.to_string(), port.to_string())).collect();
    rdma.problems = status.problems;
    rdma.fallbacks = status.fallbacks.into_iter().map(|(peer, why)| (peer.to_string(), why)).collect();
    (rdma.read_bytes, rdma.write_bytes) = (status.read_bytes, status.write_bytes);
    (rdma.registrations, rdma.encrypted) = (status.registrations, status.encrypted);
    rdma
}

fn peer(peer: &PeerStatus) -> FabricPeer {
    FabricPeer {
        peer: peer.peer.to_string(),
        address: peer.address.map(|address| address.to_string()).unwrap_or_default(),
        state: state(peer).into(),
        in_flight: peer.in_flight as u64,
        calls: peer.calls,
        sent: peer.bytes_sent,
        received: peer.bytes_received,
        rails: peer.links.iter().map(rail).collect(),
        channels: peer.channels.iter().map(channel).collect(),
    }
}

/// A peer's state: the best state among its links.
fn state(peer: &PeerStatus) -> &'static str {
    let any = |states: &[RailState]| peer.links.iter().any(|link| states.contains(&link.state));
    if peer.down {
        "declared down"
    } else if any(&[RailState::Calls, RailState::Bulk, RailState::Standby]) {
        "up"
    } else if any(&[RailState::Connecting]) {
        "connecting"
    } else if any(&[RailState::Failed]) {
        "not reached"
    } else {
        "idle"
    }
}

fn rail(link: &LinkStatus) -> FabricRail {
    let lane = match link.lane {
        Lane::Urgent => "urgent",
        Lane::Bulk => "bulk",
    };
    let state = match link.state {
        RailState::Idle => "idle",
        RailState::Connecting => "connecting",
        RailState::Failed => "failed",
        RailState::Standby => "standby",
        RailState::Bulk => "bulk",
        RailState::Calls => "calls",
    };
    FabricRail {
        provider: link.provider.to_string(),
        place: link.place.clone(),
        lane: lane.into(),
        state: state.into(),
        sent: link.traffic.bytes_sent,
        received: link.traffic.bytes_received,
        frames_sent: link.traffic.frames_sent,
        frames_received: link.traffic.frames_received,
    }
}

fn channel(status: &ChannelStatus) -> FabricChannel {
    let channel = match status.channel {
        Priority::Control => "control",
        Priority::Lock => "lock",
        Priority::Meta => "meta",
        Priority::Data => "data",
    };
    FabricChannel { channel: channel.into(), slots: status.slots.into(), credit_kib: status.credit_kib }
}

fn refused(refusals: RefusalCounts) -> Vec<RefusalCount> {
    let RefusalCounts { stranger: other, wrong_key, wrong_cluster, version, garbage, too_slow, crowded } =
        refusals;
    let causes = [
        ("stranger", other),
        ("wrong key", wrong_key),
        ("wrong cluster", wrong_cluster),
        ("version", version),
        ("garbage", garbage),
        ("too slow", too_slow),
        ("crowded", crowded),
    ];
    causes.into_iter().map(|(cause, count)| RefusalCount { cause: cause.into(), count }).collect()
}
