//! Closes the RDMA links to idle peers in a large cluster, where their queues would pin much memory and crowd the
//! adapter's cache. The next operation dials them again.
//!
//! Invariant: the session keeps a TCP link, so it does not expire, and no `LinkEvent` is due.

use super::dial::LANES;
use super::outbound::{LaneState, PeerUse};
use super::{Engine, TimerEvent};
use crate::Provider;
use crate::session::Lane;
use base::time::Time;
use std::time::Duration;

/// An engine with no more RDMA links than this keeps them all.
const LINKS_KEPT: usize = 256;
/// A peer is idle when a whole such interval has passed without its use.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

impl Engine {
    /// Notes that an operation with the outbound peer `at` begins.
    pub(super) fn note_use(&mut self, at: usize) {
        if std::mem::replace(&mut self.outbound[at].usage, PeerUse::Recent) == PeerUse::Dormant {
            self.timers.set(self.now, TimerEvent::Dial(at));
        }
    }

    /// Sets the timer of the sweep, if there are many RDMA links. A shard's links close with their routes instead.
    pub(super) fn schedule_rdma_sweep(&mut self, now: Time) {
        if !self.devices.is_sweep_due
            && self.main.is_none()
            && self.links.carried_by(Provider::Verbs).len() > LINKS_KEPT
        {
            self.devices.is_sweep_due = true;
            self.timers.set(now + SWEEP_INTERVAL, TimerEvent::RdmaSweep);
        }
    }

    pub(super) fn sweep_rdma_links(&mut self, now: Time) {
        for at in Vec::from_iter(self.by_peer.values().copied()) {
            let remote = &mut self.outbound[at];
            if remote.usage == PeerUse::Recent {
                remote.usage = PeerUse::Idle;
            } else if self.calls.count(at) + self.routes.load(at) == 0 {
                self.close_rdma_links(at);
            }
        }
        self.devices.is_sweep_due = false;
        self.schedule_rdma_sweep(now);
    }

    fn close_rdma_links(&mut self, at: usize) {
        let remote = &mut self.outbound[at];
        let [has_urgent, has_bulk] = LANES.map(|lane| {
            remote.paths.iter().any(|path| path.rank() == (false, Provider::Tcp) && path.link(lane).is_some())
        });
        let mut idle = Vec::new();
        for lane in LANES.into_iter().filter(|lane| has_urgent || has_bulk && *lane == Lane::Bulk) {
            for path in remote.paths.iter_mut().filter(|path| path.provider == Provider::Verbs) {
                if let Some(link) = path.link(lane).filter(|_| path.renewals[lane as usize].is_none()) {
                    (path.lanes[lane as usize], remote.usage) = (LaneState::Idle, PeerUse::Dormant);
                    idle.push(link);
                }
            }
        }
        idle.into_iter().for_each(|link| self.retire(at, link));
    }
}
