//! What a daemon gives to its services.

use crate::local::Registry;
use base::{Incarnation, NodeId};
use fabric::Endpoint;
use membership::{Lease, View};
use parking_lot::Mutex;
use replog::Transport;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::watch;

/// Two services of one daemon want the same identifier.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Duplicate {
    /// On the daemon's socket.
    #[error("two services are named {0:?}")]
    Name(&'static str),
    /// On the fabric.
    #[error("two services have the number {0}")]
    Number(u16),
    /// In the state directory.
    #[error("two replicated services are stored in {0}/")]
    Directory(&'static str),
    /// Of a Raft group.
    #[error("two replicated services have the log id {0}; one's directory is a copy of the other's")]
    Log(u64),
}

/// A daemon has one. Clones share its registrations.
#[derive(Clone)]
pub struct Context {
    /// This node.
    pub node: NodeId,
    /// Its present incarnation.
    pub incarnation: Incarnation,
    /// The daemon's end of the fabric.
    pub endpoint: Endpoint,
    /// The membership views.
    pub views: watch::Receiver<Arc<View>>,
    /// While it holds, the cluster has not declared this node DOWN.
    pub lease: Lease,
    /// The node's state directory.
    pub state_dir: PathBuf,
    /// The services on the daemon's socket.
    pub local: Registry,
    /// Carries the Raft messages of all groups.
    pub(crate) transport: Arc<Transport>,
    /// Each as the error that a second claim gets.
    claims: Arc<Mutex<BTreeSet<Duplicate>>>,
}

impl Context {
    /// Takes the endpoint's Raft traffic over, so there must be no other [`Transport`] on it.
    pub fn new(
        endpoint: Endpoint,
        incarnation: Incarnation,
        views: watch::Receiver<Arc<View>>,
        lease: Lease,
        state_dir: PathBuf,
        local: Registry,
    ) -> Context {
        let (node, transport) = (endpoint.local().node, Transport::new(endpoint.clone()));
        Context {
            node,
            incarnation,
            endpoint,
            views,
            lease,
            state_dir,
            local,
            transport,
            claims: Arc::default(),
        }
    }

    /// The latest membership view.
    pub fn view(&self) -> Arc<View> {
        self.views.borrow().clone()
    }

    pub(crate) fn claim(&self, claim: Duplicate) -> Result<(), Duplicate> {
        if self.claims.lock().insert(claim.clone()) { Ok(()) } else { Err(claim) }
    }

    pub(crate) fn release(&self, claim: &Duplicate) {
        self.claims.lock().remove(claim);
    }
}
