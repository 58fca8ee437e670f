//! Opens RDMA ports when the endpoint starts, when they appear later, and again after their adapter was reset.
//!
//! While a listening address has no active port, a timer checks the device and interface lists for changes. Opening a device takes
//! milliseconds, so that is tried only a few times after each change.

use super::devices::RdmaRail;
use super::{Engine, TimerEvent, TokenOwner};
use crate::provider::Provider;
use crate::setup::Security;
use crate::verbs::{Adapter, discover, fingerprint};
use crate::{RdmaSettings, rdma_devices};
use base::time::Time;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(30);
/// Attempts to open the ports after the devices have changed: a new device gets its GIDs and permissions a little later.
const ATTEMPTS: u32 = 3;
/// The count of usable rail numbers; 255 itself means "no rail" in a remote key.
const RAIL_NUMBERS: u8 = 255;

/// The state of the search for RDMA ports.
#[derive(Default)]
pub struct RdmaPortSearch {
    settings: RdmaSettings,
    fingerprint: u64,
    attempts_left: u32,
    interval: Duration,
    /// When the current timer is due; earlier ones are stale.
    due: Option<Time>,
    /// The rail number for the next adapter. Each gets a new one, so that rkeys of a removed adapter are not used on its
    /// replacement.
    next_rail: u8,
}

impl Engine {
    /// Opens an RDMA port for each listening address that has one, and records why the others have none.
    pub(super) fn open_devices(&mut self, settings: &RdmaSettings) {
        if !self.providers_allow(Provider::Verbs) {
            return self.devices.problems.push("\"verbs\" is not among the providers".into());
        }
        self.hotplug = RdmaPortSearch {
            settings: settings.clone(),
            fingerprint: fingerprint(),
            ..RdmaPortSearch::default()
        };
        self.open_missing_ports(self.now);
        self.restart_search(self.now);
    }

    /// Begins to look for ports, if one is missing or down.
    pub(super) fn restart_search(&mut self, now: Time) {
        (self.hotplug.attempts_left, self.hotplug.interval) = (ATTEMPTS, INTERVAL_MIN);
        self.schedule_search(now);
    }

    fn schedule_search(&mut self, now: Time) {
        let is_complete = self.listening_ips().into_iter().all(|ip| self.devices.is_active(ip));
        self.hotplug.due = (!is_complete).then(|| now + self.hotplug.interval);
        if let Some(due) = self.hotplug.due {
            self.timers.set(due, TimerEvent::Hotplug);
        }
    }

    /// Handles the search timer: retries opening the missing RDMA ports.
    pub(super) fn search_ports(&mut self, now: Time) {
        if self.closed || self.hotplug.due.is_none_or(|due| due > now) {
            return;
        }
        let (hotplug, fingerprint) = (&mut self.hotplug, fingerprint());
        hotplug.interval = (hotplug.interval * 2).min(INTERVAL_MAX);
        if std::mem::replace(&mut hotplug.fingerprint, fingerprint) != fingerprint {
            (hotplug.attempts_left, hotplug.interval) = (ATTEMPTS, INTERVAL_MIN);
        }
        if let Some(left) = hotplug.attempts_left.checked_sub(1) {
            hotplug.attempts_left = left;
            if self.open_missing_ports(now) {
                self.announce_ports(now);
            }
        }
        self.schedule_search(now);
    }

    fn listening_ips(&self) -> Vec<IpAddr> {
        self.acceptor.inet_addresses().iter().map(|at| at.ip().to_canonical()).collect()
    }

    /// Opens an adapter for each address without an active one, and logs new problems. True if a rail was added.
    fn open_missing_ports(&mut self, now: Time) -> bool {
        let (present, settings) = (rdma_devices(), &self.hotplug.settings);
        if present.is_empty() && settings.devices.is_empty() {
            let problems = vec!["this machine has no RDMA device".to_owned()];
            if self.devices.problems != problems {
                tracing::info!("not using RDMA: {}", problems[0]);
            }
            self.devices.problems = problems;
            return false;
        }
        let (ips, mut problems, mut has_added) = (self.listening_ips(), Vec::new(), false);
        let found = match self.security {
            Security::Encrypted if !settings.encrypted => Err(format!(
                "RDMA ({}) is not used, because links are encrypted and encrypted RDMA is off; set \
                 encrypted_rdma = true in node.toml",
                present.join(", ")
            )),
            _ => discover(&ips, settings).map_err(|error| error.to_string()),
        };
        for (ip, adapter) in
            ips.into_iter().zip(found.map_err(|problem| problems.push(problem)).unwrap_or_default())
        {
            match adapter {
                Ok(adapter) if self.devices.is_improved_by(&adapter) => match self.add_rail(adapter, now) {
                    Ok(()) => has_added = true,
                    Err(problem) => problems.push(problem),
                },
                Err(error) if !self.devices.has(ip) => problems.push(error.to_string()),
                _ => {}
            }
        }
        for problem in problems.iter().filter(|problem| !self.devices.problems.contains(problem)) {
            tracing::warn!("using TCP: {problem}");
        }
        self.devices.problems = problems;
        has_added
    }

    /// Takes `adapter` into use, in place of any other with its address.
    fn add_rail(&mut self, adapter: Arc<Adapter>, now: Time) -> Result<(), String> {
        if let Some(number) = self.devices.at(adapter.ip()).map(|rail| rail.number) {
            self.remove_rail(number, now);
        }
        let mut number = self.hotplug.next_rail;
        while self.devices.rails.iter().any(|rail| rail.number == number) {
            number = (number + 1) % RAIL_NUMBERS;
        }
        let token = self.token(TokenOwner::Device(number.into()));
        if let Err(error) = self.reactor.watch_level(&adapter, token) {
            self.release(token);
            return Err(format!("cannot poll RDMA port {}: {error}", adapter.port()));
        }
        tracing::info!(port = %adapter.port(), address = %adapter.ip(), "RDMA port selected");
        self.hotplug.next_rail = (number + 1) % RAIL_NUMBERS;
        self.devices.rails.push(RdmaRail { number, token, adapter });
        Ok(())
    }

    /// Stops using an adapter, and ends its links.
    pub(super) fn remove_rail(&mut self, number: u8, now: Time) {
        let Some(RdmaRail { token, adapter, .. }) = self.devices.remove(number) else { return };
        // Ignore the error: epoll may no longer hold the descriptor of a removed device.
        let _ = self.reactor.forget(&adapter);
        self.release(token);
        adapter.fail_connections();
        self.check_verbs_links(now);
    }

    /// Reconnects the TCP links, because peers learn of RDMA ports only in the handshake. The sessions resume.
    fn announce_ports(&mut self, now: Time) {
        let reason = io::Error::new(io::ErrorKind::ConnectionAborted, "an RDMA port has appeared").into();
        for id in self.links.carried_by(Provider::Tcp) {
            self.link_lost(id, &reason, now);
        }
        self.retry_rdma(now);
    }
}
