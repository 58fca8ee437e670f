//! An endpoint's RDMA adapters, one for each rail that has one.
//!
//! `hotplug.rs` opens the adapters, and `rdma_setup.rs` makes links on them. `fallback.rs` handles peers that RDMA does
//! not reach.

use super::links::{LinkEntry, Links};
use super::outbound::PathAddress;
use super::{Engine, ShardCommand, TimerEvent};
use crate::RdmaStatus;
use crate::provider::Provider;
use crate::rdma::RdmaDetails;
use crate::reactor::Token;
use crate::region::{Memory, RailMemoryKey, RemoteKey};
use crate::session::LinkId;
use crate::verbs::{Adapter, ServingThread, Worker};
use base::time::Time;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

/// The devices of an endpoint.
#[derive(Default)]
pub struct Devices {
    pub rails: Vec<RdmaRail>,
    pub thread: ServingThread,
    /// The counters of the rails that were removed.
    removed: RdmaStatus,
    removed_work_requests: u64,
    /// True while the timer that detects stuck RDMA operations is set.
    watched: bool,
    /// True while the timer that closes idle RDMA links is set.
    pub is_sweep_due: bool,
    /// The reasons why some listening addresses have no RDMA port.
    pub problems: Vec<String>,
}

/// An adapter that is in use.
#[derive(Clone)]
pub struct RdmaRail {
    /// The rail number used in device keys.
    pub number: u8,
    pub token: Token,
    pub adapter: Arc<Adapter>,
}

impl Devices {
    /// The RDMA status of the local adapters, without the per-peer fallbacks.
    pub fn status(&self) -> RdmaStatus {
        let mut status = RdmaStatus { problems: self.problems.clone(), ..self.removed.clone() };
        self.rails.iter().for_each(|rail| rail.adapter.report(&mut status));
        status
    }

    /// The rail with this address.
    pub fn at(&self, ip: IpAddr) -> Option<&RdmaRail> {
        self.rails.iter().find(|rail| rail.adapter.ip() == ip.to_canonical())
    }

    /// Removes a rail, and keeps its byte counters.
    pub fn remove(&mut self, number: u8) -> Option<RdmaRail> {
        let rail = self.rails.remove(self.rails.iter().position(|rail| rail.number == number)?);
        rail.adapter.report(&mut self.removed);
        self.removed_work_requests += rail.adapter.work_requests();
        self.removed.ports.clear();
        self.removed.problems.clear();
        Some(rail)
    }

    /// True if this IP address has an RDMA port that is up.
    pub fn is_active(&self, ip: IpAddr) -> bool {
        self.at(ip).is_some_and(|rail| rail.adapter.is_active())
    }

    /// True if `adapter` should be taken into use: its IP address has no adapter yet, or the current one is down and `adapter` is
    /// up.
    pub fn is_improved_by(&self, adapter: &Adapter) -> bool {
        !self.has(adapter.ip()) || adapter.is_active() && !self.is_active(adapter.ip())
    }

    /// True if a device has this address.
    pub fn has(&self, ip: IpAddr) -> bool {
        self.at(ip).is_some()
    }

    /// The local address to connect to `ip` from: that of the rail with the longest common prefix, and so in the same network.
    pub fn source_ip_for(&self, ip: IpAddr) -> Option<IpAddr> {
        let ip = ip.to_canonical();
        let same =
            self.rails.iter().map(|rail| rail.adapter.ip()).filter(|ours| ours.is_ipv4() == ip.is_ipv4());
        same.max_by_key(|ours| common_bits(*ours, ip))
    }

    /// The source address for an RDMA connection; `None` for other providers, where the kernel chooses.
    ///
    /// # Errors
    /// There is no device any more.
    pub fn source(&self, place: &PathAddress, provider: Provider) -> io::Result<Option<IpAddr>> {
        match place {
            PathAddress::Inet(to) if provider == Provider::Verbs => self
                .source_ip_for(to.ip())
                .map(Some)
                .ok_or_else(|| io::Error::other("there is no RDMA device")),
            _ => Ok(None),
        }
    }

    /// Registers a region for remote access on each adapter, and adds the device keys to `key`.
    pub fn expose(&self, key: &mut RemoteKey, memory: &Arc<Memory>) {
        for RdmaRail { number, adapter, .. } in &self.rails {
            match adapter.expose(memory, key.length, key.rights) {
                // A key holds a limited number of rkeys. On further rails, transfers use frames instead of RDMA operations.
                Ok(at) => drop(key.add_device(RailMemoryKey { rail: *number, at })),
                Err(error) => tracing::debug!(%error, "a region falls back from RDMA to message transfers"),
            }
        }
    }
}

/// The length in bits of two addresses' common prefix.
fn common_bits(ours: IpAddr, theirs: IpAddr) -> u32 {
    match (ours, theirs) {
        (IpAddr::V4(ours), IpAddr::V4(theirs)) => (ours.to_bits() ^ theirs.to_bits()).leading_zeros(),
        (IpAddr::V6(ours), IpAddr::V6(theirs)) => (ours.to_bits() ^ theirs.to_bits()).leading_zeros(),
        _ => 0,
    }
}

impl Engine {
    pub fn rdma_details(&self) -> RdmaDetails {
        let adapters = || self.devices.rails.iter().map(|rail| &*rail.adapter);
        RdmaDetails {
            work_requests: self.devices.removed_work_requests
                + adapters().map(Adapter::work_requests).sum::<u64>(),
            best_effort_ports: adapters()
                .filter(|adapter| adapter.is_best_effort())
                .map(Adapter::port)
                .collect(),
        }
    }

    /// Directs the interrupts of RDMA links to these processors. Shards that are made afterwards do the same.
    pub fn set_interrupt_cpus(&mut self, cpus: Option<rustix::thread::CpuSet>) {
        self.devices.thread.cpus = cpus;
    }

    /// The workers that finish the closing of RDMA links.
    pub fn reapers(&self) -> Vec<Worker> {
        self.devices.rails.iter().map(|rail| rail.adapter.reaper.clone()).collect()
    }

    /// Handles the asynchronous events of this rail's device.
    pub(super) fn handle_device_events(&mut self, number: usize, now: Time) {
        let Some(rail) = self.devices.rails.iter().find(|rail| usize::from(rail.number) == number) else {
            return;
        };
        let (number, adapter) = (rail.number, rail.adapter.clone());
        match adapter.news() {
            Ok(events) if !adapter.device().is_gone() => {
                if events.up {
                    self.retry_rdma(now);
                }
                if events.failed {
                    self.check_verbs_links(now);
                }
                if events.failed && !adapter.is_active() {
                    self.restart_search(now);
                }
            }
            _ => {
                let problem = format!("RDMA port {} has failed or is gone", adapter.port());
                tracing::error!("{problem}; using TCP until it is back");
                self.devices.problems.push(problem);
                self.remove_rail(number, now);
                self.restart_search(now);
            }
        }
    }

    /// Polls every RDMA link, so that it notices a failed queue pair.
    pub(super) fn check_verbs_links(&mut self, now: Time) {
        self.deferred.for_shards.extend((0..self.routes.shards).map(ShardCommand::CheckDevices));
        for id in self.links.carried_by(Provider::Verbs) {
            self.receive(id, now);
        }
    }

    /// Starts the timer that detects stuck RDMA operations, so that they end even if the device never completes them.
    pub(super) fn start_stall_timer(&mut self, now: Time) {
        if !std::mem::replace(&mut self.devices.watched, true) {
            // The second check without progress closes a link.
            self.timers.set(now + self.limits.silence / 2, TimerEvent::StallCheck);
        }
    }

    /// Closes links whose operations make no progress (Soft-RoCE occasionally hangs after a key was invalidated).
    pub(super) fn close_stalled_links(&mut self, now: Time) {
        let links = self.links.carried_by(Provider::Verbs);
        self.devices.watched = false;
        for id in &links {
            match self.links.is_stalled(*id) {
                None => {}
                Some(false) => self.start_stall_timer(now),
                Some(true) => {
                    let silent = io::Error::new(io::ErrorKind::TimedOut, "the RDMA device does not answer");
                    self.link_lost(*id, &silent.into(), now);
                }
            }
        }
    }
}

impl Links {
    /// The links of this provider.
    pub fn carried_by(&self, provider: Provider) -> Vec<LinkId> {
        let predicate = |linked: &LinkEntry| linked.link().is_some_and(|link| link.provider() == provider);
        self.links.iter().filter(|(_, linked)| predicate(linked)).map(|(at, _)| LinkId(at as u32)).collect()
    }

    /// Whether an RDMA link's operations are stuck; `None` if it has none outstanding.
    pub fn is_stalled(&mut self, id: LinkId) -> Option<bool> {
        let device = self.links.get_mut(id.0 as usize)?.link.as_mut()?.one_sided()?;
        device.is_busy().then(|| device.is_stuck())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rail_in_the_same_network_has_most_bits_in_common() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        assert_eq!(common_bits(ip("10.77.0.1"), ip("10.77.0.2")), 30);
        assert!(common_bits(ip("10.78.0.1"), ip("10.77.0.2")) < 16);
        assert_eq!(common_bits(ip("fe80::1"), ip("fe80::1")), 128);
        assert_eq!(common_bits(ip("fe80::1"), ip("10.0.0.1")), 0);
    }
}
