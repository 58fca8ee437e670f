//! Online rotation of the cluster key. The `ssid` that gets the operator's request coordinates three steps on every node:
//!
//! ```text
//!             uses    accepts
//!             old     old
//!  take       old     old, new      all nodes complete this before any goes on
//!  prove      new     old, new      links reconnect, and heartbeats are signed with the new key
//!  finish     new     new
//! ```
//!
//! A node persists each step before it acknowledges it, and steps are idempotent, so any node can complete a rotation whose
//! coordinator died. Only one rotation can run: the first step goes to the lowest node first, which refuses a second one.
//! Invariant: no node ever uses a key that another node does not accept.

use super::keyed_endpoint::{KeyedEndpoint, wall_seconds};
use crate::config::{RekeyStep, StateDir};
use crate::daemon::admin::server::refuse;
use crate::error::{Error, RekeyError};
use admin::Client;
use admin::wire::{RekeyRequest, RequestKind, Response};
use base::NodeId;
use bytes::Bytes;
use fabric::{ClusterKey, Message, Peer, Priority, Reply, Role, Service, service};
use futures_util::future::join_all;
use membership::token::{TicketId, Token};
use prost::Message as _;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Timeout for one step on one node.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for notifying `ssid --data`, which may be starting.
const DATA_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay between attempts to notify `ssid --data`.
const RETRY: Duration = Duration::from_millis(20);

/// The coordinator's request to another `ssid`.
#[derive(Clone, PartialEq, prost::Message)]
struct StepRequest {
    /// 0: query the rotation in progress; 1 take, 2 prove, 3 finish.
    #[prost(uint32, tag = "1")]
    step: u32,
    /// The new key, wrapped under the sender's current key.
    #[prost(bytes = "vec", tag = "2")]
    key: Vec<u8>,
}

/// The reply to a `StepRequest`.
#[derive(Clone, PartialEq, prost::Message)]
struct StepReply {
    /// The error message; empty on success.
    #[prost(string, tag = "1")]
    error: String,
    /// The new key of the rotation in progress, wrapped under the sender's current key; empty if there is none.
    #[prost(bytes = "vec", tag = "2")]
    target: Vec<u8>,
}

/// A node's side of key rotations, as participant and as coordinator.
pub struct KeyRotation {
    keyed_endpoint: KeyedEndpoint,
    state: StateDir,
    membership: membership::Handle,
    pm: pm::Handle,
    /// Serialises steps.
    step_lock: tokio::sync::Mutex<()>,
}

impl KeyRotation {
    /// Starts serving rotation requests, and installs the key file's keys for heartbeats.
    pub fn start(
        keyed_endpoint: KeyedEndpoint,
        state: &StateDir,
        membership: membership::Handle,
        pm: pm::Handle,
    ) -> Arc<KeyRotation> {
        let endpoint = keyed_endpoint.endpoint().clone();
        let step_lock = tokio::sync::Mutex::new(());
        let rekeying =
            Arc::new(KeyRotation { keyed_endpoint, state: state.clone(), membership, pm, step_lock });
        rekeying.update_heartbeat_keys();
        ::service::task::spawn(Arc::clone(&rekeying).follow_tickets());
        endpoint.serve(service::ADMIN, rekeying.clone());
        rekeying
    }

    /// Creates a token with which `uses` machines may join until it expires. This node accepts its key when this returns.
    ///
    /// # Errors
    /// As [`membership::Handle::token_create`].
    pub async fn create_token(&self, lifetime: Duration, uses: u32) -> Result<Token, membership::Error> {
        // The expiry is counted from the last whole second, which may be almost over.
        let token = self.membership.token_create(lifetime + Duration::from_secs(1), uses).await?;
        self.keyed_endpoint.admit(&self.membership.view().tickets);
        Ok(token)
    }

    /// Revokes a token. This node rejects its key when this returns, and other nodes do from their next membership view.
    ///
    /// # Errors
    /// As [`membership::Handle::token_revoke`].
    pub async fn revoke(&self, id: TicketId) -> Result<(), membership::Error> {
        self.membership.token_revoke(id).await?;
        self.keyed_endpoint.admit(&self.membership.view().tickets);
        Ok(())
    }

    /// Keeps the accepted join keys in step with the valid tokens.
    async fn follow_tickets(self: Arc<KeyRotation>) {
        let mut views = self.membership.watch();
        loop {
            let tickets = views.borrow_and_update().tickets.clone();
            let next = self.keyed_endpoint.admit(&tickets);
            let rest = next.map(|at| Duration::from_secs(at.saturating_sub(wall_seconds())));
            let expired = async {
                match rest {
                    Some(rest) => tokio::time::sleep(rest).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                changed = views.changed() => if changed.is_err() { return },
                () = expired => {}
            }
        }
    }

    /// Signs heartbeats with the current key, and verifies them against all accepted keys.
    fn update_heartbeat_keys(&self) {
        let keys = self.keyed_endpoint.ring().keys();
        self.pm.sign_heartbeats(keys.current.as_bytes());
        let all = std::iter::once(&keys.current).chain(&keys.also).map(|key| *key.as_bytes());
        self.membership.set_heartbeat_keys(all.collect());
    }

    /// Coordinates a rotation, and replies with the nodes that took part.
    pub async fn rotate(&self, requested: &RekeyRequest) -> Response {
        match self.coordinate(&requested.key).await {
            Ok(nodes) => {
                let nodes = nodes.into_iter().map(|node| node.0).collect();
                Response {
                    nodes,
                    view: Some(crate::daemon::admin::table::view(&self.membership.view())),
                    ..Response::default()
                }
            }
            Err(error) => refuse(error),
        }
    }

    async fn coordinate(&self, requested: &[u8]) -> Result<BTreeSet<NodeId>, Error> {
        if !self.membership.status().await.is_some_and(|status| status.quorum) {
            return Err(RekeyError::NoQuorum.into());
        }
        let target = self.target(requested).await?;
        let mut changed = BTreeSet::new();
        for step in [RekeyStep::Take, RekeyStep::Prove, RekeyStep::Finish] {
            changed = self.run_step(step, &target).await?;
        }
        tracing::info!(nodes = changed.len(), "the cluster key was changed");
        Ok(changed)
    }

    fn alive(&self) -> BTreeSet<NodeId> {
        let view = self.membership.view();
        view.nodes.iter().filter(|node| node.is_alive()).map(membership::Node::node_id).collect()
    }

    /// The new key: that of the rotation in progress, else the requested one, else a random one.
    async fn target(&self, requested: &[u8]) -> Result<ClusterKey, Error> {
        let requested = key_of(requested);
        let query = StepRequest { step: 0, key: Vec::new() };
        let mut under_way = None;
        for node in self.alive() {
            let state = self.call(node, &query).await?;
            under_way = under_way.or(self.unwrapped(&state.target));
        }
        match (under_way, requested) {
            (Some(target), Some(requested)) if target != requested => {
                Err(RekeyError::OtherKeyInProgress.into())
            }
            (Some(target), _) => Ok(target),
            (None, Some(requested)) if requested == self.keyed_endpoint.ring().current => {
                Err(RekeyError::SameKey.into())
            }
            (None, Some(requested)) => Ok(requested),
            (None, None) => ClusterKey::generate().map_err(Error::from),
        }
    }

    /// Runs a step on every node that is not DOWN, including nodes that come up meanwhile.
    async fn run_step(&self, step: RekeyStep, target: &ClusterKey) -> Result<BTreeSet<NodeId>, Error> {
        let mut done = BTreeSet::new();
        loop {
            let order = StepRequest { step: step as u32 + 1, key: self.wrapped(target)? };
            let mut todo: Vec<NodeId> = self.alive().difference(&done).copied().collect();
            if todo.is_empty() {
                return Ok(done);
            }
            // The lowest node goes first, and so decides between two concurrent coordinators.
            if step == RekeyStep::Take && done.is_empty() {
                todo.truncate(1);
            }
            let asked = todo.iter().map(|node| async { (*node, self.call(*node, &order).await) });
            for (node, outcome) in join_all(asked).await {
                match outcome {
                    Ok(_) => {
                        done.insert(node);
                    }
                    // The node was declared DOWN meanwhile, so it no longer takes part.
                    Err(_) if !self.alive().contains(&node) => {}
                    Err(error) => {
                        return Err(RekeyError::Incomplete { error: Box::new(error) }.into());
                    }
                }
            }
        }
    }

    async fn call(&self, node: NodeId, order: &StepRequest) -> Result<StepReply, Error> {
        let peer = Peer { node, role: Role::Control };
        let request = Message { head: Bytes::from(order.encode_to_vec()), bulk: Bytes::new() };
        let call = self.keyed_endpoint.endpoint().call(
            peer,
            service::ADMIN,
            Priority::Control,
            request,
            STEP_TIMEOUT,
        );
        let reply = call.await?;
        let state =
            StepReply::decode(reply.head).map_err(|error| RekeyError::MalformedReply { peer, error })?;
        if state.error.is_empty() {
            Ok(state)
        } else {
            Err(RekeyError::Refused { reason: state.error, peer }.into())
        }
    }

    /// Executes the coordinator's request on this node.
    async fn execute(&self, order: &StepRequest) -> Result<StepReply, Error> {
        let _turn = self.step_lock.lock().await;
        let step = match order.step {
            0 => None,
            1 => Some(RekeyStep::Take),
            2 => Some(RekeyStep::Prove),
            3 => Some(RekeyStep::Finish),
            _ => return Err(RekeyError::UnknownStep.into()),
        };
        if let Some(step) = step {
            let key = self.unwrapped(&order.key);
            let key = key.ok_or(RekeyError::Undecryptable)?;
            let (ring, state) = (self.keyed_endpoint.ring().after(step, &key)?, self.state.clone());
            ::service::task::spawn_blocking(move || ring.store(&state)).await??;
            tokio::try_join!(self.notify_data_daemon(), super::forwarder_keys::reload(&self.state))?;
            self.keyed_endpoint.reload().await?;
            self.update_heartbeat_keys();
        }
        let target =
            self.keyed_endpoint.ring().target().map(|key| self.wrapped(key)).transpose()?.unwrap_or_default();
        Ok(StepReply { error: String::new(), target })
    }

    /// Encrypts `key` under this node's current key, which all nodes accept, since the link may be plaintext.
    fn wrapped(&self, key: &ClusterKey) -> Result<Vec<u8>, Error> {
        self.keyed_endpoint.ring().current.wrap(key).map_err(Error::from)
    }

    /// Decrypts a key that another node wrapped under any key that this node accepts.
    fn unwrapped(&self, wrapped: &[u8]) -> Option<ClusterKey> {
        let keys = self.keyed_endpoint.ring().keys();
        std::iter::once(&keys.current).chain(&keys.also).find_map(|key| key.unwrap_key(wrapped))
    }

    /// Makes `ssid --data` reload the key file. A starting daemon reads it anyway, but only its reply confirms that.
    async fn notify_data_daemon(&self) -> Result<(), Error> {
        let until = Instant::now() + DATA_TIMEOUT;
        loop {
            let socket = self.state.data_socket();
            let told = ::service::task::spawn_blocking(move || {
                Client::connect(&socket)?.ask(RequestKind::ReadKeys(()))
            });
            match told.await? {
                Ok(_) => return Ok(()),
                Err(error) if Instant::now() > until => return Err(error.into()),
                Err(_) => tokio::time::sleep(RETRY).await,
            }
        }
    }
}

impl Service for KeyRotation {
    fn handle(self: Arc<Self>, from: Peer, request: Message) -> Reply {
        Reply::later(async move {
            let outcome = match StepRequest::decode(request.head) {
                // Only the control daemons of members may request a rotation.
                _ if from.node == NodeId(0) || from.role != Role::Control => {
                    Err(RekeyError::NotPermitted.into())
                }
                // The step outlives a request that times out. Otherwise the next one could overtake its write.
                Ok(order) => ::service::task::spawn(async move { self.execute(&order).await })
                    .await
                    .unwrap_or_else(|error| Err(error.into())),
                Err(error) => Err(error.into()),
            };
            let state =
                outcome.unwrap_or_else(|error| StepReply { error: error.to_string(), target: Vec::new() });
            Message { head: Bytes::from(state.encode_to_vec()), bulk: Bytes::new() }
        })
    }
}

fn key_of(bytes: &[u8]) -> Option<ClusterKey> {
    bytes.try_into().ok().map(ClusterKey::from_bytes)
}
