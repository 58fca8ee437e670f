//! The shares, as the commands and the monitor list them.

use admin::SocketPaths;
use keepalive::wire::{ServiceState, ServiceStatus};
use share::{Gateway, Share, ShareName};
use std::time::Duration;

const DIRECTORY_TIMEOUT: Duration = Duration::from_secs(4);

/// One share, and how it is served.
pub struct ShareStatus {
    pub name: ShareName,
    pub share: Share,
    /// Its directory in the node view.
    pub path: String,
    pub is_missing: bool,
    /// What a client mounts.
    pub source: String,
    pub lease_seconds: u32,
    pub service: ServiceStatus,
}

impl ShareStatus {
    pub const STATES: [&str; 7] =
        ["running", "starting", "stopping", "stopped", "failing", "blocked", "missing"];

    /// One of [`ShareStatus::STATES`].
    pub fn state(&self) -> String {
        match self.service.state() {
            ServiceState::Running | ServiceState::Starting | ServiceState::Failing if self.is_missing => {
                "missing".into()
            }
            _ if self.is_failing() => ServiceState::Failing.name(),
            state => state.name(),
        }
    }

    /// True from a failure of its server until one is ready, and so also during each new attempt.
    pub fn is_failing(&self) -> bool {
        match self.service.state() {
            ServiceState::Starting => self.service.instances.iter().any(|each| each.report.failures > 0),
            state => state == ServiceState::Failing,
        }
    }

    pub fn node(&self) -> Option<&str> {
        super::services::nodes(&self.service).pop()
    }
}

/// The gateway that a service runs, if it runs one.
pub fn gateway_of(service: &ServiceStatus) -> Option<Gateway> {
    Gateway::of(service.definition.as_ref()?)
}

/// The shares of these services, by name. While the filesystem does not answer, no directory counts as missing.
pub fn list(sockets: &SocketPaths, services: &[ServiceStatus]) -> Result<Vec<ShareStatus>, share::Error> {
    let gateways: Vec<_> =
        services.iter().filter_map(|service| Some((gateway_of(service)?, service))).collect();
    if gateways.is_empty() {
        return Ok(Vec::new());
    }
    let find = |paths| share::daemon::directories(sockets, paths, DIRECTORY_TIMEOUT);
    let shares = gateways.iter().flat_map(|(gateway, _)| gateway.shares.values());
    let found = find(shares.map(|share| share.directory.clone()).collect()).or_else(|_| find(Vec::new()))?;
    let mut all = Vec::new();
    for (gateway, service) in gateways {
        all.extend(gateway.shares.iter().map(|(name, share)| ShareStatus {
            name: name.clone(),
            share: share.clone(),
            path: format!("{}{}", found.mount_point, share.directory),
            is_missing: found.missing.contains(&share.directory),
            source: gateway.source(name),
            lease_seconds: gateway.lease_seconds,
            service: service.clone(),
        }));
    }
    all.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(all)
}
