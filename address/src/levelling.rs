//! The director's choice of backends, from what the nodes tell it. It is pure.
//!
//! Invariant: after the backends have changed, the hash may no longer lead a connection to its node. So it is used only for new
//! connections until every node has listed those that it has.

use crate::network::Mac;
use crate::wire::{Flow, PollReply};
use base::{NodeId, Time};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// A node that has not replied for this long gets no new connections.
const SILENCE_MAX: Duration = Duration::from_millis(1_200);
/// How long a silent node's connections are waited for, unless it is DOWN before. A node of an older release never replies.
const FLOWS_TIMEOUT: Duration = Duration::from_secs(30);

/// Where the director sends packets.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Routes {
    /// The nodes that get new connections, by port.
    pub backends: BTreeMap<u16, BTreeMap<NodeId, Mac>>,
    /// The connections that each node had after the last change of `backends`.
    pub pinned: BTreeMap<NodeId, (Mac, Arc<Vec<Flow>>)>,
    /// `pinned` has all connections that are older than `backends`.
    pub is_complete: bool,
}

#[derive(Debug)]
struct Peer {
    mac: Option<Mac>,
    listening: Vec<u16>,
    heard: Time,
    /// It has listed its connections since the last change.
    is_listed: bool,
}

/// One term of a director.
#[derive(Debug)]
pub struct Levelling {
    peers: BTreeMap<NodeId, Peer>,
    routes: Routes,
    changed: Time,
    /// Since when the kernel has used the present backends.
    installed: Option<Time>,
}

impl Levelling {
    /// The kernel starts without routes.
    pub fn new(now: Time) -> Levelling {
        Levelling { peers: BTreeMap::new(), routes: Routes::default(), changed: now, installed: Some(now) }
    }

    /// Notes that the kernel has these routes.
    pub fn on_installed(&mut self, now: Time, routes: &Routes) {
        if routes.backends == self.routes.backends {
            self.installed.get_or_insert(now);
        }
    }

    /// True if the next poll must ask this node for its connections.
    pub fn wants_flows(&self, node: NodeId) -> bool {
        self.installed.is_some() && !self.peers.get(&node).is_some_and(|peer| peer.is_listed)
    }

    /// Takes in the reply to a poll that was sent at `sent`.
    pub fn on_reply(&mut self, now: Time, node: NodeId, sent: Time, reply: PollReply) {
        let mac = Mac::from_bytes(&reply.mac);
        let is_fresh = reply.has_flows && self.installed.is_some_and(|installed| sent >= installed);
        if let Some(mac) = mac.filter(|_| is_fresh) {
            self.routes.pinned.insert(node, (mac, Arc::new(reply.flows)));
        }
        let is_listed = is_fresh || self.peers.get(&node).is_some_and(|peer| peer.is_listed);
        let listening = reply.listening.into_iter().filter_map(|port| port.try_into().ok()).collect();
        self.peers.insert(node, Peer { mac, listening, heard: now, is_listed });
    }

    /// The routes, given the nodes that are not DOWN.
    pub fn routes(&mut self, now: Time, alive: &[NodeId]) -> &Routes {
        self.peers.retain(|node, _| alive.contains(node));
        self.routes.pinned.retain(|node, _| alive.contains(node));
        let mut backends = BTreeMap::<u16, BTreeMap<NodeId, Mac>>::new();
        for (node, peer) in self.peers.iter().filter(|(_, peer)| now < peer.heard + SILENCE_MAX) {
            for port in &peer.listening {
                peer.mac.map(|mac| backends.entry(*port).or_default().insert(*node, mac));
            }
        }
        if backends != self.routes.backends {
            self.peers.values_mut().for_each(|peer| peer.is_listed = false);
            (self.routes.backends, self.routes.is_complete) = (backends, false);
            (self.changed, self.installed) = (now, None);
        }
        let is_awaited = |node: &NodeId| self.wants_flows(*node) && now < self.changed + FLOWS_TIMEOUT;
        self.routes.is_complete |= self.installed.is_some() && !alive.iter().any(is_awaited);
        &self.routes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Time {
        Time(0) + Duration::from_millis(millis)
    }

    fn reply(node: u8) -> PollReply {
        let flows = vec![Flow { client: vec![10, 0, 0, 9], client_port: node.into(), port: 80 }];
        PollReply { is_granted: true, mac: vec![node; 6], listening: vec![80], has_flows: true, flows }
    }

    #[test]
    fn routes_are_complete_only_with_every_live_nodes_connections_from_after_the_change() {
        let (both, mut levelling) = ([NodeId(1), NodeId(2)], Levelling::new(at(5)));
        (1..=2).for_each(|node| levelling.on_reply(at(10), NodeId(node.into()), at(0), reply(node)));
        let routes = levelling.routes(at(10), &both).clone();
        assert!(routes.backends[&80].len() == 2 && routes.pinned.is_empty() && !routes.is_complete);
        levelling.on_installed(at(20), &routes);
        levelling.on_reply(at(30), both[0], at(20), reply(1));
        levelling.on_reply(at(30), both[1], at(19), reply(2));
        assert!(!levelling.routes(at(30), &both).is_complete && levelling.wants_flows(both[1]));
        levelling.on_reply(at(40), both[1], at(30), reply(2));
        assert!(levelling.routes(at(40), &both).is_complete);

        // A silent node gets no new connections, but keeps its own until it is DOWN.
        levelling.on_reply(at(2_000), both[0], at(2_000), reply(1));
        let routes = levelling.routes(at(2_000), &both).clone();
        levelling.on_installed(at(2_010), &routes);
        levelling.on_reply(at(2_020), both[0], at(2_010), reply(1));
        let routes = levelling.routes(at(2_020), &both);
        assert!(routes.backends[&80].len() == 1 && routes.pinned.len() == 2 && !routes.is_complete);
        let routes = levelling.routes(at(2_030), &both[..1]);
        assert!(routes.pinned.len() == 1 && routes.is_complete);
    }
}
