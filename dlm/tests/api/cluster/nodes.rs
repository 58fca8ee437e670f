//! Lock managers of several nodes in one process.

use base::{Epoch, Incarnation, NodeId};
use dlm::Handle;
use dlm::node::{Config, Member, MemberState};
use fabric::{ClusterKey, Endpoint, Peer, Role};
use std::collections::BTreeSet;
use std::time::Duration;

const LOCALHOST: std::net::SocketAddr =
    std::net::SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 0);

fn config(node: u32, incarnation: u64, lease: Duration) -> Config {
    Config {
        node: NodeId(node),
        life: Incarnation(incarnation),
        table: dlm::Config::default(),
        tokens_idle_max: 1_000,
        trees_idle_max: 1_000,
        guarded: BTreeSet::new(),
        lease,
        remaster: dlm::node::RemasterPolicy::default(),
    }
}

pub fn member(node: u32, incarnation: u64, state: MemberState) -> Member {
    Member { node: NodeId(node), life: Incarnation(incarnation), state, speaks: 0 }
}

/// The lock managers and fabric endpoints of nodes 1 to `n`.
pub struct TestCluster {
    pub handles: Vec<Handle>,
    pub endpoints: Vec<Endpoint>,
}

impl TestCluster {
    pub async fn start(n: u32) -> TestCluster {
        TestCluster::with_lease(n, Duration::from_secs(1)).await
    }

    /// A dead node's guarded locks are regranted after `lease`.
    pub async fn with_lease(n: u32, lease: Duration) -> TestCluster {
        let key = ClusterKey::from_bytes([7; 32]);
        let (mut handles, mut endpoints) = (Vec::new(), Vec::new());
        for node in 1..=n {
            let peer = Peer { node: NodeId(node), role: Role::Control };
            let bound = Endpoint::bind(fabric::Config::new(peer, LOCALHOST, key.clone(), "blue")).await;
            endpoints.push(bound.unwrap());
        }
        for endpoint in &endpoints {
            for other in &endpoints {
                endpoint.set_address(other.local(), other.address());
            }
            handles.push(Handle::start(config(endpoint.local().node.0, 1, lease), endpoint.clone()).unwrap());
        }
        let nodes = TestCluster { handles, endpoints };
        nodes.view(1, &(1..=n).map(|node| member(node, 1, MemberState::Alive)).collect::<Vec<_>>());
        nodes
    }

    fn view(&self, era: u64, members: &[Member]) {
        self.handles.iter().for_each(|handle| handle.view(Epoch(era), members.to_vec()));
    }
}
