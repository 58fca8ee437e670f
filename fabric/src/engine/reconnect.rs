//! Reconnects all outbound links after a key change, so that none remains that was authenticated with the old key.
//!
//! ```text
//!  lane up on the old link --renew--> second setup --linked--> lane up on the new link; frames in flight are resent
//!                                                  \--failed--> the old link stays
//! ```
//!
//! Invariant: a lane that is up stays up, and no call is lost, because the session continues.

use super::Engine;
use super::outbound::{LaneState, OutboundPeer};
use super::setups::{SetupOrigin, SetupPhase};
use crate::session::{Lane, LinkId};
use crate::setup::Keys;
use base::time::Time;

impl Engine {
    /// Replaces the keys. Established links stay. Outbound handshakes in progress restart, so that the old key is not used after
    /// this.
    pub fn set_keys(&mut self, keys: Keys, now: Time) {
        #[cfg(test)]
        if self.main.is_some()
            && crate::sim::shard_tests::has(crate::sim::shard_tests::CanaryBug::ShardsKeepOldKey)
        {
            return;
        }
        let changed = keys.current != self.identity.keys.current;
        self.identity.keys = keys;
        if !changed {
            return;
        }
        for number in self.setups.numbers() {
            let Some(setup) = self.setups.take(number) else { continue };
            match (&setup.phase, &setup.origin) {
                (SetupPhase::Dialling(_), SetupOrigin::Outbound { remote }) => {
                    let at = *remote;
                    self.close_setup(setup);
                    self.connect_setup(at, number, now);
                }
                _ => self.setups.insert(setup),
            }
        }
    }

    /// Starts to reconnect every outbound link.
    pub fn renew_links(&mut self, now: Time) {
        let remotes: Vec<usize> = self.outbound.iter().map(|(at, _)| at).collect();
        for at in remotes {
            for path in 0..self.outbound.get(at).map_or(0, |remote| remote.paths.len()) {
                for lane in [Lane::Urgent, Lane::Bulk] {
                    self.renew(at, path, lane, now);
                }
            }
        }
    }

    fn renew(&mut self, at: usize, path: usize, lane: Lane, now: Time) {
        let number = self.setups.number();
        let Some(path) = self.outbound.get_mut(at).and_then(|remote| remote.paths.get_mut(path)) else {
            return;
        };
        if matches!(path.lanes[lane as usize], LaneState::Up(_)) && path.renewals[lane as usize].is_none() {
            path.renewals[lane as usize] = Some(number);
            self.connect_setup(at, number, now);
        }
    }

    /// True while links are being reconnected.
    pub fn is_renewing(&self) -> bool {
        self.outbound
            .iter()
            .any(|(_, remote)| remote.paths.iter().any(|path| path.renewals.iter().any(Option::is_some)))
    }

    /// Closes an old link whose replacement is up.
    pub(super) fn retire(&mut self, at: usize, old: LinkId) {
        let remote = &mut self.outbound[at];
        remote.caller.link_lost(old);
        remote.initiator.link_lost(old);
        remote.links.retain(|link| *link != old);
        remote.choose_primary_links();
        self.drop_link(old, true);
    }
}

impl OutboundPeer {
    /// Handles a failed setup if it was a renewal, which leaves the lane unchanged. Returns whether it was one.
    pub(super) fn renewal_failed(&mut self, setup: u64) -> bool {
        let renewals = self.paths.iter_mut().flat_map(|path| &mut path.renewals);
        let mut found = false;
        for renewal in renewals.filter(|renewal| **renewal == Some(setup)) {
            (*renewal, found) = (None, true);
        }
        found
    }

    /// The numbers of the peer's setups in progress.
    pub(super) fn setups(&self) -> Vec<u64> {
        let lanes = self.paths.iter().flat_map(|path| path.lanes).filter_map(|lane| match lane {
            LaneState::Setup(number) => Some(number),
            _ => None,
        });
        lanes.chain(self.paths.iter().flat_map(|path| path.renewals).flatten()).collect()
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        ClusterKey, Config, Endpoint, Keys, LinkEvent, Message, Peer, Priority, Reply, Rights, Role, Service,
        ServiceId,
    };
    use base::NodeId;
    use bytes::Bytes;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::Duration;

    const SERVICE: ServiceId = ServiceId(77);
    const DEADLINE: Duration = Duration::from_secs(20);

    /// Counts requests, and replies after yielding once.
    #[derive(Default)]
    struct CountingService(AtomicU64);

    impl Service for CountingService {
        fn handle(self: Arc<Self>, _: Peer, request: Message) -> Reply {
            self.0.fetch_add(1, Ordering::Relaxed);
            Reply::later(async move {
                tokio::task::yield_now().await;
                request
            })
        }
    }

    fn key(byte: u8) -> ClusterKey {
        ClusterKey::from_bytes([byte; 32])
    }

    async fn endpoint(node: u32, byte: u8) -> Endpoint {
        let local = Peer { node: NodeId(node), role: Role::Control };
        Endpoint::bind(Config::new(local, "127.0.0.1:0".parse().unwrap(), key(byte), "blue")).await.unwrap()
    }

    async fn settled(endpoint: &Endpoint) {
        while endpoint.is_renewing() {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn links_are_made_anew_under_calls_and_transfers_and_none_is_lost_or_doubled() {
        let (caller, server) = (endpoint(1, 1).await, endpoint(2, 1).await);
        let counting = Arc::new(CountingService::default());
        server.serve(SERVICE, counting.clone());
        caller.set_address(server.local(), server.address());
        let mut events = caller.links();
        let work = async {
            let region = server.register(1 << 20).unwrap();
            let from = caller.register(1 << 20).unwrap();
            let key = region.grant(caller.local(), Rights::ALL).unwrap();
            for n in 0..200u64 {
                let bulk = Bytes::from(vec![n as u8; 100_000]);
                let request = Message { head: Bytes::copy_from_slice(&n.to_le_bytes()), bulk };
                for priority in [Priority::Control, Priority::Data] {
                    let reply =
                        caller.call(server.local(), SERVICE, priority, request.clone(), DEADLINE).await;
                    assert_eq!(reply.unwrap(), request);
                }
                caller.write(&key, 0, &[from.span()], DEADLINE).await.unwrap();
            }
        };
        let renewing = async {
            for round in 2..u8::MAX {
                let former = key(round - 1);
                server.set_keys(Keys {
                    current: former.clone(),
                    also: vec![key(round)],
                    joining: Vec::new(),
                });
                caller.set_keys(Keys { current: key(round), also: vec![former], joining: Vec::new() });
                caller.renew_links();
                settled(&caller).await;
                server.set_keys(Keys::one(key(round)));
                tokio::task::yield_now().await;
            }
            // Never finish, so that `select!` ends with `work`.
            std::future::pending::<()>().await
        };
        tokio::select! {
            () = work => {}
            () = renewing => {}
        }
        settled(&caller).await;
        assert_eq!(counting.0.load(Ordering::Relaxed), 400);
        let mut told = Vec::new();
        while let Ok(event) = events.try_recv() {
            told.push(event);
        }
        assert_eq!(told, [LinkEvent::Connected(server.local())], "the link was never down");
    }

    #[tokio::test]
    async fn a_link_that_cannot_be_made_anew_stays() {
        let (caller, server) = (endpoint(1, 1).await, endpoint(2, 1).await);
        server.serve(SERVICE, Arc::new(CountingService::default()));
        caller.set_address(server.local(), server.address());
        let ask = || caller.call(server.local(), SERVICE, Priority::Lock, Message::default(), DEADLINE);
        ask().await.unwrap();
        caller.set_keys(Keys::one(key(9)));
        caller.renew_links();
        settled(&caller).await;
        assert_eq!(server.status().refused.wrong_key, 1);
        ask().await.unwrap();
    }
}
