//! What a daemon gives to its services.

use crate::local::Registry;
use base::{Incarnation, NodeId};
use fabric::{Endpoint, ServiceId};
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
    /// A service name on the daemon's socket.
    #[error("two services are named {0:?}")]
    Name(&'static str),
    /// A service number on the fabric.
    #[error("two services have the number {0}")]
    Number(u16),
    /// A directory name in the node's state directory.
    #[error("two replicated services are stored in {0}/")]
    Directory(&'static str),
    /// The log id of a Raft group.
    #[error("two replicated services have the log id {0}; one's directory is a copy of the other's")]
    Log(u64),
}

/// The resources that a daemon shares with its services. A daemon has one; clones share its registrations.
#[derive(Clone)]
pub struct Context {
    /// This node.
    pub node: NodeId,
    /// This node's current incarnation.
    pub incarnation: Incarnation,
    /// The daemon's end of the fabric.
    pub endpoint: Endpoint,
    /// The membership views.
    pub views: watch::Receiver<Arc<View>>,
    /// This node's lease. While it is held, the cluster has not declared this node DOWN.
    pub lease: Lease,
    /// The node's state directory.
    pub state_dir: PathBuf,
    /// The services on the daemon's socket.
    pub local: Registry,
    /// Carries the Raft messages of all groups.
    pub(crate) transport: Arc<Transport>,
    /// The name and number of each group.
    pub(crate) groups: Arc<Mutex<Vec<(&'static str, ServiceId)>>>,
    /// The identifiers in use, each stored as the error that a second claim of it gets.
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
            groups: Arc::default(),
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
