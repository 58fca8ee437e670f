//! Runs the lock manager as a cluster of one node.

use super::Handle;
use crate::error::Error;
use crate::node::{Config, Member, MemberState, RemasterPolicy};
use crate::server::{RecoveredState, RecoveryStore};
use base::{Epoch, Incarnation, NodeId};
use fabric::{ClusterKey, Endpoint, Peer, Role};
use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

const NODE: NodeId = NodeId(1);
const IDLE_MAX: usize = 65_536;

impl Handle {
    /// Starts a single-node lock manager on the current tokio runtime. `run` counts the daemon's runs from 1, and `kept` is
    /// passed to [`Handle::resume`].
    ///
    /// # Errors
    /// [`Error::Alone`] if the socket or the random key cannot be created; [`Error::Thread`].
    pub async fn alone(
        run: u64,
        kept: Option<(&mut RecoveryStore, &RecoveredState)>,
    ) -> Result<Handle, Error> {
        let key = ClusterKey::generate().map_err(|error| Error::Alone(error.to_string()))?;
        let peer = Peer { node: NODE, role: Role::Control };
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let endpoint = Endpoint::bind(fabric::Config::new(peer, address, key, "alone")).await;
        let config = Config {
            node: NODE,
            life: Incarnation(run),
            table: crate::Config { seed: run, ..Default::default() },
            tokens_idle_max: IDLE_MAX,
            trees_idle_max: IDLE_MAX,
            guarded: BTreeSet::new(),
            lease: Duration::ZERO,
            remaster: RemasterPolicy::default(),
        };
        let handle = Handle::start(config, endpoint.map_err(|error| Error::Alone(error.to_string()))?)?;
        if let Some((store, left)) = kept {
            handle.resume(store, left);
        }
        let member = Member { node: NODE, life: Incarnation(run), state: MemberState::Alive, speaks: 0 };
        handle.view(Epoch(run), vec![member]);
        Ok(handle)
    }
}
