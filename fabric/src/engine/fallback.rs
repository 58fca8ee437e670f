//! Peers that TCP reaches and RDMA does not: the reason is logged once and kept for the status, and retries back off.

use super::Engine;
use super::outbound::{LaneState, OutboundPeer};
use super::setups::SetupError;
use crate::provider::Provider;
use crate::{RdmaStatus, Security};
use base::time::Time;
use std::io::ErrorKind;
use std::time::Duration;

/// The longest pause between two attempts. Each one may register megabytes of receive buffers.
pub const RETRY_MAX: Duration = Duration::from_secs(30);

impl OutboundPeer {
    /// Records a failed dial if it is a failure of RDMA alone, and returns whether it is.
    pub(super) fn note_fallback(&mut self, path: usize, error: &SetupError) -> bool {
        let path = &mut self.paths[path];
        let Some(peer) = self.peer.filter(|_| path.provider == Provider::Verbs && !self.links.is_empty())
        else {
            return false;
        };
        let reason = match error {
            // A refusal is not an RDMA failure: the peer is restarting, or is changing its cluster key.
            SetupError::Io(error) if error.kind() == ErrorKind::ConnectionRefused => return false,
            SetupError::Refused(_) => return false,
            SetupError::Io(error) => error.to_string(),
            SetupError::Unsupported(why) => format!("the peer reports: {why}"),
        };
        // Routes come and go, so they share one warning: see `warn_of_route`.
        if path.fallback.is_none() && self.route.is_none() {
            tracing::warn!(%peer, address = %path.address, "RDMA failed, falling back to another rail or TCP: {reason}");
        }
        path.fallback = Some(reason);
        true
    }

    /// Forgets the failure of a path once none of its lanes waits for a retry.
    pub(super) fn clear_fallback(&mut self, path: usize) {
        let path = &mut self.paths[path];
        let recovered = path.lanes.iter().all(|lane| matches!(lane, LaneState::Up(_) | LaneState::Idle));
        if let (Some(peer), Some(_)) = (self.peer, path.fallback.take_if(|_| recovered)) {
            tracing::info!(%peer, address = %path.address, "RDMA works again");
        }
    }

    fn fallback_reasons(&self) -> Vec<String> {
        if self.links.is_empty() {
            return Vec::new();
        }
        if self.paths.iter().all(|path| path.provider == Provider::Tcp) {
            return vec!["the peer offers no RDMA; its own status says why".into()];
        }
        self.paths.iter().filter_map(|path| path.fallback.clone()).collect()
    }
}

impl Engine {
    /// A local port came up: ends the back-off of all RDMA paths.
    pub(super) fn retry_rdma(&mut self, now: Time) {
        let mut waiting = Vec::new();
        for (at, remote) in &mut self.outbound {
            for path in remote.paths.iter_mut().filter(|path| path.fallback.is_some()) {
                path.backoff = self.limits.reconnect_min;
                for lane in path.lanes.iter_mut().filter(|lane| matches!(lane, LaneState::Backoff(_))) {
                    *lane = LaneState::Backoff(now);
                }
                waiting.push(at);
            }
        }
        waiting.into_iter().for_each(|at| self.dial_wanted(at, now));
    }

    /// Where RDMA is used, and why not elsewhere.
    pub fn rdma_status(&self) -> RdmaStatus {
        let mut status = self.devices.status();
        status.encrypted = self.security == Security::Encrypted;
        for (_, remote) in self.outbound.iter().filter(|_| !status.ports.is_empty()) {
            let Some(peer) = remote.peer else { continue };
            status.fallbacks.extend(remote.fallback_reasons().into_iter().map(|reason| (peer, reason)));
        }
        status.fallbacks.sort_unstable();
        status
    }
}
