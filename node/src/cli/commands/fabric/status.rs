//! `ssi fabric status`: the endpoints of a node's two daemons.
//!
//! The daemons report counters. Rates are computed here, from two samples or from one since the daemon's start.

use crate::cli::commands::{CommandResult, print_json, print_table};
use crate::units::format_bytes;
use crate::{Error, say};
use admin::SocketPaths;
use admin::wire::{FabricPeer, FabricRail, FabricStatus, RdmaReport, RequestKind, Response};
use clap::Args;
use rustix::event::{Timespec, poll};
use serde_json::{Map, Value, json};
use std::path::Path;

/// Show the links of this node's daemons.
#[derive(Debug, Args)]
pub struct Status {
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Measure rates over this many seconds [default: since each daemon started].
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u16).range(1..))]
    interval: Option<u16>,
}

/// One daemon's counters at the end and the start of the measured interval.
struct RateSample {
    now: FabricStatus,
    before: FabricStatus,
    work_requests: Option<u64>,
}

impl Status {
    /// Samples the daemons and prints their status.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let sockets = SocketPaths::find(dir)?;
        let former = match self.interval {
            None => Vec::new(),
            Some(seconds) => {
                let former = query_daemons(&sockets)?.0;
                let pause = Timespec { tv_sec: seconds.into(), tv_nsec: 0 };
                poll(&mut [], Some(&pause)).map_err(Error::step("wait between two samples"))?;
                former
            }
        };
        let (daemons, silent) = query_daemons(&sockets)?;
        let sample = |now| RateSample {
            work_requests: crate::rdma_details::fetch(&sockets, &now).map(|details| details.work_requests),
            ..RateSample::new(now, &former)
        };
        let samples: Vec<RateSample> = daemons.into_iter().map(sample).collect();
        if self.json {
            print_json(&as_json(&samples, &silent))?;
        } else {
            for (at, sample) in samples.iter().enumerate() {
                if at > 0 {
                    say!("")?;
                }
                sample.print()?;
            }
        }
        silent.iter().for_each(|why| eprintln!("ssi: {why}"));
        Ok(u8::from(!silent.is_empty()))
    }
}

/// The status of each daemon that responds, and the errors of those that do not.
fn query_daemons(sockets: &SocketPaths) -> Result<(Vec<FabricStatus>, Vec<String>), Error> {
    let (mut daemons, mut silent) = (Vec::new(), Vec::new());
    let answers = [sockets.ask(RequestKind::Fabric(())), sockets.ask_data(RequestKind::Fabric(()))];
    let mut first = None;
    for reply in answers {
        match reply {
            Ok(Response { fabric, .. }) => daemons.extend(fabric),
            Err(error) => {
                silent.push(error.to_string());
                first = first.or(Some(error));
            }
        }
    }
    match first {
        Some(error) if daemons.is_empty() => Err(error.into()),
        _ => Ok((daemons, silent)),
    }
}

/// Bytes a second.
fn rate(now: u64, before: u64, us: u64) -> u64 {
    let bytes = u128::from(now.saturating_sub(before));
    u64::try_from(bytes * 1_000_000 / u128::from(us.max(1))).unwrap_or(u64::MAX)
}

impl RateSample {
    /// Pairs a daemon's status with its earlier one. Without one, or after a restart, rates count from the daemon's start.
    fn new(now: FabricStatus, former: &[FabricStatus]) -> RateSample {
        let same = |before: &&FabricStatus| before.daemon == now.daemon && before.age_us <= now.age_us;
        let before = former.iter().find(same).cloned().unwrap_or_default();
        RateSample { now, before, work_requests: None }
    }

    fn us(&self) -> u64 {
        self.now.age_us - self.before.age_us
    }

    /// Bytes a second to and from a peer.
    fn rates(&self, peer: &FabricPeer) -> (u64, u64) {
        let before =
            self.before.peers.iter().find(|before| before.peer == peer.peer).cloned().unwrap_or_default();
        (rate(peer.sent, before.sent, self.us()), rate(peer.received, before.received, self.us()))
    }

    fn rail_rates(&self, peer: &FabricPeer, rail: &FabricRail) -> (u64, u64) {
        let same = |before: &&FabricRail| {
            (&before.place, &before.lane) == (&rail.place, &rail.lane)
                && before.frames_sent <= rail.frames_sent
        };
        let peer = self.before.peers.iter().find(|before| before.peer == peer.peer);
        let before = peer.and_then(|peer| peer.rails.iter().find(same)).cloned().unwrap_or_default();
        (rate(rail.sent, before.sent, self.us()), rate(rail.received, before.received, self.us()))
    }

    fn print(&self) -> Result<(), Error> {
        let FabricStatus { node, daemon, address, accepted, half_open, .. } = &self.now;
        say!(
            "node {node} {daemon} at {address}: {accepted} links of others, {half_open} more not proved yet; rates over {:.1} s",
            self.us() as f64 / 1e6
        )?;
        self.now.rdma.iter().try_for_each(|rdma| print_rdma(rdma, self.work_requests))?;
        let peers: Vec<Vec<String>> = self.now.peers.iter().map(|peer| self.peer_row(peer)).collect();
        let head = ["PEER", "ADDRESS", "STATE", "IN FLIGHT", "CALLS", "SENT", "RECEIVED", "OUT/S", "IN/S"];
        print_table(&[&head[..], &["CONTROL", "LOCK", "META", "DATA"]].concat(), &peers)?;
        let rails = self
            .now
            .peers
            .iter()
            .flat_map(|peer| peer.rails.iter().map(move |rail| self.rail_row(peer, rail)));
        let rails: Vec<Vec<String>> = rails.collect();
        if !rails.is_empty() {
            print_table(
                &[
                    "RAIL TO",
                    "PROVIDER",
                    "LANE",
                    "STATE",
                    "FRAMES OUT",
                    "FRAMES IN",
                    "OUT/S",
                    "IN/S",
                    "PLACE",
                ],
                &rails,
            )?;
        }
        for refused in self.now.refused.iter().filter(|refused| refused.count > 0) {
            say!("refused: {} ({})", refused.count, refused.cause)?;
        }
        Ok(())
    }

    fn peer_row(&self, peer: &FabricPeer) -> Vec<String> {
        let (out, into) = self.rates(peer);
        let mut row = vec![
            peer.peer.clone(),
            peer.address.clone(),
            peer.state.clone(),
            peer.in_flight.to_string(),
            peer.calls.to_string(),
            format_bytes(peer.sent),
            format_bytes(peer.received),
            format_bytes(out),
            format_bytes(into),
        ];
        row.extend(peer.channels.iter().map(|channel| {
            format!("{} + {}", channel.slots, format_bytes(u64::from(channel.credit_kib) << 10))
        }));
        // Keep a column for each of the four channels, even if an older daemon reports fewer.
        row.resize(13, String::new());
        row
    }

    fn rail_row(&self, peer: &FabricPeer, rail: &FabricRail) -> Vec<String> {
        let (out, into) = self.rail_rates(peer, rail);
        vec![
            peer.peer.clone(),
            rail.provider.clone(),
            rail.lane.clone(),
            rail.state.clone(),
            rail.frames_sent.to_string(),
            rail.frames_received.to_string(),
            format_bytes(out),
            format_bytes(into),
            rail.place.clone(),
        ]
    }

    fn as_json(&self) -> Value {
        let refused: Map<String, Value> =
            self.now.refused.iter().map(|refused| (refused.cause.clone(), refused.count.into())).collect();
        json!({
            "node": self.now.node, "daemon": self.now.daemon, "address": self.now.address, "age_us": self.now.age_us,
            "rates_over_us": self.us(), "accepted": self.now.accepted, "half_open": self.now.half_open, "refused": refused,
            "rdma": self.now.rdma.as_ref().map(|rdma| rdma_json(rdma, self.work_requests)),
            "peers": self.now.peers.iter().map(|peer| self.peer_json(peer)).collect::<Vec<_>>(),
        })
    }

    fn peer_json(&self, peer: &FabricPeer) -> Value {
        let (out, into) = self.rates(peer);
        let rails = peer.rails.iter().map(|rail| {
            let (out, into) = self.rail_rates(peer, rail);
            json!({"provider": rail.provider, "place": rail.place, "lane": rail.lane, "state": rail.state,
                "sent": rail.sent, "received": rail.received, "frames_sent": rail.frames_sent,
                "frames_received": rail.frames_received, "out_per_s": out, "in_per_s": into})
        });
        let credits = peer.channels.iter().map(|channel| {
            (channel.channel.clone(), json!({"slots": channel.slots, "kib": channel.credit_kib}))
        });
        json!({
            "peer": peer.peer, "address": peer.address, "state": peer.state, "in_flight": peer.in_flight, "calls": peer.calls,
            "sent": peer.sent, "received": peer.received, "out_per_s": out, "in_per_s": into,
            "rails": rails.collect::<Vec<_>>(), "credits": credits.collect::<Map<_, _>>(),
        })
    }
}

fn print_rdma(rdma: &RdmaReport, work_requests: Option<u64>) -> Result<(), Error> {
    let ports: Vec<String> = rdma.ports.iter().map(|(ip, port)| format!("{port} for {ip}")).collect();
    if !ports.is_empty() {
        let mode = if rdma.encrypted { "; encrypted" } else { "" };
        let requests = work_requests.map(|count| format!("; {count} work requests")).unwrap_or_default();
        let (read, written) = (format_bytes(rdma.read_bytes), format_bytes(rdma.write_bytes));
        say!("RDMA: {}{mode}; one-sided: {read} read, {written} written{requests}", ports.join(", "))?;
    }
    let state = if ports.is_empty() { "off" } else { "limited" };
    rdma.problems.iter().try_for_each(|problem| say!("RDMA {state}: {problem}"))?;
    rdma.fallbacks.iter().try_for_each(|(peer, why)| say!("RDMA fallback for {peer}: {why}"))
}

fn rdma_json(rdma: &RdmaReport, work_requests: Option<u64>) -> Value {
    json!({
        "ports": rdma.ports, "problems": rdma.problems, "fallbacks": rdma.fallbacks,
        "read_bytes": rdma.read_bytes, "write_bytes": rdma.write_bytes, "work_requests": work_requests,
        "registrations": rdma.registrations, "encrypted": rdma.encrypted,
    })
}

fn as_json(samples: &[RateSample], silent: &[String]) -> Value {
    let mut refused = Map::new();
    for one in samples.iter().flat_map(|sample| &sample.now.refused) {
        let before = refused.get(&one.cause).and_then(Value::as_u64).unwrap_or(0);
        refused.insert(one.cause.clone(), (before + one.count).into());
    }
    let daemons: Vec<Value> = samples.iter().map(RateSample::as_json).collect();
    json!({"daemons": daemons, "refused": refused, "silent": silent})
}

#[cfg(test)]
mod tests {
    use super::*;

    fn daemon(age_us: u64, sent: u64) -> FabricStatus {
        let peer = FabricPeer { peer: "node 2".into(), sent, ..FabricPeer::default() };
        FabricStatus { daemon: "ssid".into(), age_us, peers: vec![peer], ..FabricStatus::default() }
    }

    #[test]
    fn a_rate_is_the_growth_of_a_counter_over_the_time_between_two_answers() {
        let sample = RateSample::new(daemon(3_000_000, 5_000), &[daemon(1_000_000, 1_000)]);
        assert_eq!(sample.rates(&sample.now.peers[0]), (2_000, 0));
    }

    #[test]
    fn a_daemon_that_began_anew_is_measured_from_its_start() {
        let sample = RateSample::new(daemon(500_000, 5_000), &[daemon(1_000_000, 9_000)]);
        assert_eq!(sample.rates(&sample.now.peers[0]), (10_000, 0));
    }
}
