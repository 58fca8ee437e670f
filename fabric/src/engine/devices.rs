//! The RDMA devices of an endpoint: one for each rail whose address a device has, and the connections that are being set up through them.
//!
//! `hotplug.rs` opens them. `fallback.rs` deals with peers that they do not reach.
//!
//! Invariant: a connection that is being set up belongs to a setup, and ends with it.

use super::links::{Linked, Links};
use super::remote::Place;
use super::setups::{Phase, Proved, Setup, SetupError};
use super::{Alarm, Engine};
use crate::RdmaStatus;
use crate::provider::Provider;
use crate::reactor::{Reactor, Token};
use crate::region::{DeviceKey, Memory, RemoteKey};
use crate::session::{Lane, LinkId};
use crate::setup::{Open, QueuePair};
use crate::verbs::{Adapter, Pending, VerbsLink};
use base::time::Time;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

/// How long a device may go without ending one of several operations. It sends a packet for the last time after less.
const PATIENCE: Duration = Duration::from_millis(1500);

/// The devices of an endpoint.
#[derive(Default)]
pub struct Devices {
    pub rails: Vec<Rail>,
    /// Bytes read and written by the rails that were removed.
    removed_bytes: (u64, u64),
    /// By the number of their setup.
    pending: BTreeMap<u64, Pending>,
    /// Operations are looked after.
    watched: bool,
    /// Why listening addresses have no port.
    pub problems: Vec<String>,
}

/// An adapter that is in use.
pub struct Rail {
    /// Its name in device keys.
    pub number: u8,
    pub token: Token,
    pub adapter: Arc<Adapter>,
}

impl Devices {
    /// The local part of the status.
    pub fn status(&self) -> RdmaStatus {
        let (problems, (read_bytes, write_bytes)) = (self.problems.clone(), self.removed_bytes);
        let mut status = RdmaStatus { problems, read_bytes, write_bytes, ..RdmaStatus::default() };
        self.rails.iter().for_each(|rail| rail.adapter.report(&mut status));
        status
    }

    /// The rail with this address.
    pub fn at(&self, ip: IpAddr) -> Option<&Rail> {
        self.rails.iter().find(|rail| rail.adapter.ip() == ip.to_canonical())
    }

    /// Takes a rail out, and keeps its counters.
    pub fn remove(&mut self, number: u8) -> Option<Rail> {
        let rail = self.rails.remove(self.rails.iter().position(|rail| rail.number == number)?);
        let mut status = RdmaStatus::default();
        rail.adapter.report(&mut status);
        self.removed_bytes.0 += status.read_bytes;
        self.removed_bytes.1 += status.write_bytes;
        Some(rail)
    }

    /// True if this address has a port that is up.
    pub fn is_active(&self, ip: IpAddr) -> bool {
        self.at(ip).is_some_and(|rail| rail.adapter.is_active())
    }

    /// True if the adapter's address has no port yet, or one that is down while this one is up.
    pub fn is_improved_by(&self, adapter: &Adapter) -> bool {
        !self.has(adapter.ip()) || adapter.is_active() && !self.is_active(adapter.ip())
    }

    /// True if a device has this address.
    pub fn has(&self, ip: IpAddr) -> bool {
        self.at(ip).is_some()
    }

    /// This end's address for a connection to there: that of the rail in the same network, which is the one whose address has
    /// most in common with it.
    pub fn toward(&self, ip: IpAddr) -> Option<IpAddr> {
        let ip = ip.to_canonical();
        let same =
            self.rails.iter().map(|rail| rail.adapter.ip()).filter(|ours| ours.is_ipv4() == ip.is_ipv4());
        same.max_by_key(|ours| common_bits(*ours, ip))
    }

    /// Where a connection that is to lead over devices begins; for any other the kernel chooses.
    ///
    /// # Errors
    /// There is no device any more.
    pub fn source(&self, place: &Place, provider: Provider) -> io::Result<Option<IpAddr>> {
        match place {
            Place::Inet(to) if provider == Provider::Verbs => {
                self.toward(to.ip()).map(Some).ok_or_else(|| io::Error::other("there is no RDMA device"))
            }
            _ => Ok(None),
        }
    }

    /// Lets devices reach a region for the holder of this key.
    pub fn expose(&self, key: &mut RemoteKey, memory: &Arc<Memory>) {
        for Rail { number, adapter, .. } in &self.rails {
            match adapter.expose(memory, key.length, key.rights) {
                // What finds no place goes by frames.
                Ok(at) => drop(key.add_device(DeviceKey { rail: *number, at })),
                Err(error) => tracing::debug!(%error, "a region falls back from RDMA to message transfers"),
            }
        }
    }

    /// The error of a setup whose path test got no answer in time.
    pub fn path_timed_out(&self, setup: u64) -> io::Error {
        match self.pending.get(&setup) {
            Some(pending) => io::Error::new(io::ErrorKind::TimedOut, pending.unreachable("timed out")),
            None => io::ErrorKind::TimedOut.into(),
        }
    }

    /// Drops what a setup had begun.
    pub fn end(&mut self, setup: u64, reactor: &mut Reactor) {
        if let Some(pending) = self.pending.remove(&setup) {
            // It may never have been watched.
            let _ = reactor.forget(&pending);
        }
    }
}

/// How many bits two addresses begin with in common.
fn common_bits(ours: IpAddr, theirs: IpAddr) -> u32 {
    match (ours, theirs) {
        (IpAddr::V4(ours), IpAddr::V4(theirs)) => (ours.to_bits() ^ theirs.to_bits()).leading_zeros(),
        (IpAddr::V6(ours), IpAddr::V6(theirs)) => (ours.to_bits() ^ theirs.to_bits()).leading_zeros(),
        _ => 0,
    }
}

impl Engine {
    /// The device of the rail with this number has something to tell.
    pub(super) fn device_tells(&mut self, number: usize, now: Time) {
        let Some(rail) = self.devices.rails.iter().find(|rail| usize::from(rail.number) == number) else {
            return;
        };
        let (number, adapter) = (rail.number, rail.adapter.clone());
        match adapter.news() {
            Ok(news) if !adapter.device().is_gone() => {
                if news.up {
                    self.retry_rdma(now);
                }
                if news.failed {
                    self.check_verbs_links(now);
                }
                if news.failed && !adapter.is_active() {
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

    /// Has each link through a device look whether its connection has failed.
    pub(super) fn check_verbs_links(&mut self, now: Time) {
        for id in self.links.carried_by(Provider::Verbs) {
            self.receive(id, now);
        }
    }

    /// Operations are under way: there is to be an end of them, whatever the device does.
    pub(super) fn watch_devices(&mut self, now: Time) {
        if !std::mem::replace(&mut self.devices.watched, true) {
            self.timers.set(now + PATIENCE, Alarm::Devices);
        }
    }

    /// Ends the links whose devices do not answer (Soft-RoCE does so now and then when a key has become bad).
    pub(super) fn look_after_devices(&mut self, now: Time) {
        let links = self.links.carried_by(Provider::Verbs);
        self.devices.watched = false;
        for id in &links {
            match self.links.look_after(*id) {
                None => {}
                Some(false) => self.watch_devices(now),
                Some(true) => {
                    let silent = io::Error::new(io::ErrorKind::TimedOut, "the RDMA device does not answer");
                    self.link_lost(*id, &silent.into(), now);
                }
            }
        }
    }

    /// This end's half of a connection through devices, if the setup that it dialled is for one.
    pub(super) fn offered(&mut self, setup: &Setup, open: &Open) -> Result<Option<QueuePair>, SetupError> {
        if open.provider != super::proving::provider_number(Provider::Verbs) {
            return Ok(None);
        }
        if !self.devices.pending.contains_key(&setup.number) {
            let pending = self.half(setup, open)?;
            self.devices.pending.insert(setup.number, pending);
        }
        Ok(self.devices.pending.get(&setup.number).map(Pending::terms))
    }

    /// This end's half of a connection that the other end has dialled, connected to the other half.
    pub(super) fn taken(&mut self, setup: &Setup, open: &Open) -> Result<QueuePair, io::Error> {
        if open.encrypted {
            return Err(io::Error::other("RDMA cannot be encrypted"));
        }
        let theirs =
            open.queue_pair.as_ref().ok_or(io::Error::other("there is no queue pair to connect to"))?;
        let mut pending = self.half(setup, open)?;
        pending.connect(theirs).map_err(io::Error::other)?;
        let terms = pending.terms();
        self.devices.pending.insert(setup.number, pending);
        Ok(terms)
    }

    fn half(&self, setup: &Setup, open: &Open) -> io::Result<Pending> {
        let stream = setup.stream.as_ref().ok_or(io::ErrorKind::NotConnected)?;
        let local = SocketAddr::try_from(rustix::net::getsockname(stream)?)?;
        let rail = self
            .devices
            .at(local.ip())
            .ok_or_else(|| io::Error::other(format!("no RDMA device has the address {}", local.ip())))?;
        let lane = if open.lane == 0 { Lane::Urgent } else { Lane::Bulk };
        Pending::new(&rail.adapter, rail.number, lane).map_err(io::Error::other)
    }

    /// True if this setup leads to a link through devices.
    pub(super) fn is_for_device(&self, setup: &Setup) -> bool {
        self.devices.pending.contains_key(&setup.number)
    }

    /// Both ends are proved: the accepting end has its link, the dialling end tries the path first.
    pub(super) fn raise_device(&mut self, mut setup: Setup, proved: Proved, now: Time) {
        let Some(pending) = self.devices.pending.get_mut(&setup.number) else { return };
        let Proved::Dialled(dialled) = &proved else { return self.link_device(setup, proved, now) };
        let Some(theirs) = &dialled.welcome.queue_pair else {
            let why = "the other end has no queue pair for it".to_owned();
            return self.setup_failed(setup, SetupError::Useless(why), now);
        };
        let trying = pending.connect(theirs).and_then(|()| pending.try_path()).map_err(io::Error::other);
        let trying = trying.and_then(|()| self.reactor.watch_level(&*pending, setup.token));
        match trying {
            Ok(()) => {
                setup.phase = Phase::Trying(Box::new(proved));
                self.try_device(setup, now);
            }
            Err(error) => self.setup_failed(setup, error.into(), now),
        }
    }

    /// Looks whether the path carries.
    pub(super) fn try_device(&mut self, mut setup: Setup, now: Time) {
        let Some(pending) = self.devices.pending.get_mut(&setup.number) else { return };
        let through = setup.receive().and_then(|()| pending.is_through().map_err(io::Error::other));
        match through {
            Ok(_) if setup.ended => {
                self.setup_failed(setup, io::Error::from(io::ErrorKind::ConnectionReset).into(), now);
            }
            Ok(false) => self.setups.insert(setup),
            Ok(true) => {
                // It is watched: `raise_device` saw to it. The link watches it anew.
                let _ = self.reactor.forget(&*pending);
                if let Phase::Trying(proved) = std::mem::replace(&mut setup.phase, Phase::Connecting) {
                    self.link_device(setup, *proved, now);
                }
            }
            Err(error) => self.setup_failed(setup, error.into(), now),
        }
    }

    fn link_device(&mut self, mut setup: Setup, proved: Proved, now: Time) {
        let (Some(stream), Some(pending)) = (setup.stream.take(), self.devices.pending.remove(&setup.number))
        else {
            return;
        };
        let lane = super::raising::lane_of(&mut self.remotes, &setup, &proved);
        let link = self
            .reactor
            .forget(&stream)
            .and_then(|()| crate::tcp::tune(&stream, self.limits.silence))
            .and_then(|()| VerbsLink::new(pending, stream, setup.token, &mut self.reactor));
        match link {
            Ok(link) => self.linked(setup, Box::new(link), proved, lane, now),
            Err(error) => self.setup_failed(setup, error.into(), now),
        }
    }
}

impl Links {
    /// Those that this provider carries.
    pub fn carried_by(&self, provider: Provider) -> Vec<LinkId> {
        let is_meant = |linked: &Linked| linked.link().is_some_and(|link| link.provider() == provider);
        self.links.iter().filter(|(_, linked)| is_meant(linked)).map(|(at, _)| LinkId(at as u32)).collect()
    }

    /// For a link with a device: whether its operations are stuck; `None` if there are none.
    pub fn look_after(&mut self, id: LinkId) -> Option<bool> {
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
