//! Limits the dials in progress. When all nodes of a large cluster dial one another at once, the handshakes would otherwise time out
//! and start again, and established links would wait behind them.
//!
//! Invariant: peers that do not reply delay the queue only briefly, and a peer that is kept connected never waits in it.

use super::setups::SetupPhase;
use super::{Engine, TimerEvent};
use crate::service;
use base::time::Time;
use std::time::Duration;

const DIALS_MAX: usize = 8;
/// How long a dial counts as in progress while its host has not replied.
const CONNECT_PATIENCE: Duration = Duration::from_millis(50);
/// How long a dial counts as in progress at most.
const HANDSHAKE_PATIENCE: Duration = Duration::from_secs(1);

/// The dials that wait, and those that they wait for.
#[derive(Default)]
pub struct DialQueue {
    /// Outbound peers, each with the number of its setup.
    waiting: Vec<(usize, u64)>,
    /// The numbers of setups, each with its start.
    running: Vec<(u64, Time)>,
    wake_at: Time,
}

impl Engine {
    /// Starts the setup with this number, now or when it is its turn.
    pub(super) fn queue_dial(&mut self, at: usize, number: u64, now: Time) {
        if self.outbound[at].keep_connected || self.dials.waiting.is_empty() && self.may_dial(now) {
            self.start_dial(at, number, now);
        } else {
            self.dials.waiting.push((at, number));
            self.wake_for_dials(now);
        }
    }

    /// Starts as many waiting dials as there is room for.
    pub(super) fn start_queued_dials(&mut self, now: Time) {
        while !self.dials.waiting.is_empty() && !self.closed {
            if !self.may_dial(now) {
                return self.wake_for_dials(now);
            }
            // Leases go first. The rest is in random order, or all nodes would dial the same peer at the same time.
            let urgent: Vec<usize> = self.calls.remotes_of(service::MEMBERSHIP).collect();
            let next = self.dials.waiting.iter().position(|(at, _)| urgent.contains(at));
            let next = next.unwrap_or_else(|| self.random() as usize % self.dials.waiting.len());
            let (at, number) = self.dials.waiting.swap_remove(next);
            self.start_dial(at, number, now);
        }
    }

    /// True if this setup waits for its turn, or the peer's host has replied to it. A relay would not be faster then.
    pub(super) fn is_dial_advancing(&self, number: u64) -> bool {
        match self.setups.phase(number) {
            Some(phase) => matches!(phase, SetupPhase::Dialling(_)),
            None => self.dials.waiting.iter().any(|(_, waiting)| *waiting == number),
        }
    }

    fn start_dial(&mut self, at: usize, number: u64, now: Time) {
        if self.outbound.get(at).is_some_and(|remote| !remote.keep_connected) {
            self.dials.running.push((number, now));
        }
        self.connect_setup(at, number, now);
    }

    fn may_dial(&mut self, now: Time) -> bool {
        self.dials.running.retain(|(number, since)| match self.setups.phase(*number) {
            Some(SetupPhase::Connecting) => now.since(*since) < CONNECT_PATIENCE,
            Some(_) => now.since(*since) < HANDSHAKE_PATIENCE,
            None => false,
        });
        self.dials.running.len() < DIALS_MAX
    }

    fn wake_for_dials(&mut self, now: Time) {
        if self.dials.wake_at <= now {
            self.dials.wake_at = now + CONNECT_PATIENCE;
            self.timers.set(self.dials.wake_at, TimerEvent::DialQueue);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::Lane;
    use crate::{ClusterKey, Config, Peer, RdmaSettings, Role};

    #[test]
    fn dials_take_turns_and_silent_peers_do_not_block_them() {
        let peer = |id| Peer { node: base::NodeId(id), role: Role::Control };
        let config =
            Config::new(peer(99), "127.0.0.1:0".parse().unwrap(), ClusterKey::from_bytes([7; 32]), "dials");
        let mut engine = Engine::new(config, &RdmaSettings::default()).unwrap();
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let (address, now) = ([silent.local_addr().unwrap()], Time(1));
        for id in 1..=20 {
            engine.set_addresses(peer(id), &address, now);
            let at = engine.outbound_index(peer(id));
            engine.dial_lane(at, Lane::Urgent, false, now);
        }
        assert_eq!(engine.setups.numbers().len(), 8);
        assert!(engine.is_dial_advancing(20));
        engine.set_addresses(peer(21), &address, now);
        engine.keep_connected(peer(21), now);
        assert_eq!(engine.setups.numbers().len(), 9);
        engine.forget(peer(20));
        for (turn, started) in [(1, 17), (2, 20)] {
            engine.start_queued_dials(now + CONNECT_PATIENCE * turn);
            assert_eq!(engine.setups.numbers().len(), started);
        }
    }
}
