//! The cluster API of OpenSSI's libcluster: membership and its changes. libssi and the shell commands are thin wrappers around
//! it.
//!
//! Every call opens its own connection and keeps no state, so it is safe from any thread and after fork(2).

mod change;
mod subscription;

pub use crate::wire::{ApiNodeState, ChangeCause};
pub use change::{Change, TransId, changes, state_of};

#[doc(hidden)]
pub use crate::compat::api::*;

use crate::error::Error;
use crate::paths::SocketPaths;
use crate::wire::{ChangeRequest, DrainRequest, Node, RequestKind, Response, TableChange, View};
use base::NodeId;
use base::limits::NODES_MAX;

/// The cluster that a node belongs to.
#[derive(Clone, Debug)]
pub struct Cluster {
    paths: SocketPaths,
}

/// Selects a transition relative to a given one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransitionSelector {
    /// The given transition itself.
    This,
    /// The transition after the given one.
    Next,
    /// The transition before the given one.
    Previous,
    /// The oldest retained transition.
    First,
    /// The newest transition.
    Last,
}

/// The set of nodes that are UP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Membership {
    /// The transition that produced this set.
    pub transition: TransId,
    /// The nodes that are UP, by number.
    pub up: Vec<u32>,
}

/// Information about one node.
#[derive(Clone, Debug, PartialEq)]
pub struct NodeInfo {
    /// The node's row in the cluster table.
    pub row: Node,
    /// The node's state.
    pub state: ApiNodeState,
    /// The transition at which this information was read.
    pub transition: TransId,
    /// This node is the master of the cluster membership service (CLMS).
    pub master: bool,
    /// This node is the one that served the request.
    pub local: bool,
}

impl Cluster {
    /// The cluster of the current node view, of the directory that `SSI_DIR` names, or of this machine.
    ///
    /// # Errors
    /// [`Error::NoNode`].
    pub fn here() -> Result<Cluster, Error> {
        SocketPaths::from_environment().map(Cluster::at)
    }

    /// The cluster of the node whose sockets are at `paths`.
    pub fn at(paths: SocketPaths) -> Cluster {
        Cluster { paths }
    }

    fn table(&self) -> Result<(View, Response), Error> {
        let mut reply = self.paths.ask(RequestKind::Nodes(()))?;
        let view = reply.view.take();
        view.map(|view| (view, reply)).ok_or(Error::Closed)
    }

    /// The cluster's name.
    ///
    /// # Errors
    /// No daemon answers.
    pub fn name(&self) -> Result<String, Error> {
        Ok(self.table()?.0.cluster)
    }

    /// The number of the local node.
    ///
    /// # Errors
    /// No daemon responds.
    pub fn number(&self) -> Result<u32, Error> {
        Ok(self.table()?.1.local)
    }

    /// The largest number that a node can have.
    ///
    /// # Errors
    /// No daemon answers.
    pub fn nodes_max(&self) -> Result<u32, Error> {
        let most = u32::try_from(NODES_MAX).unwrap_or(u32::MAX);
        Ok(self.table()?.0.regions().node_max().0.min(most))
    }

    /// The nodes that are UP, and the transition that produced this set.
    ///
    /// # Errors
    /// No daemon responds.
    pub fn membership(&self) -> Result<Membership, Error> {
        let (view, _) = self.table()?;
        let up = view.nodes.iter().filter(|row| is_available(state_of(row))).map(|row| row.id);
        Ok(Membership { transition: TransId::whole(view.epoch), up: up.collect() })
    }

    /// Information about node `id`.
    ///
    /// # Errors
    /// [`Error::Invalid`] if there is no such node; no daemon responds.
    pub fn node(&self, id: u32) -> Result<NodeInfo, Error> {
        let (view, reply) = self.table()?;
        let row = view.node(NodeId(id)).ok_or_else(|| no_node(id))?.clone();
        Ok(NodeInfo {
            state: state_of(&row),
            transition: TransId::whole(view.epoch),
            master: view.master == id,
            local: reply.local == id,
            row,
        })
    }

    /// The number of the node of that name.
    ///
    /// # Errors
    /// [`Error::Invalid`] if there is none; no daemon answers.
    pub fn find(&self, name: &str) -> Result<u32, Error> {
        let (view, _) = self.table()?;
        let row = view.nodes.iter().find(|row| row.name == name);
        row.map(|row| row.id).ok_or_else(|| Error::Invalid(format!("there is no node {name:?}")))
    }

    /// True if the node is UP.
    ///
    /// # Errors
    /// As [`Cluster::node`].
    pub fn is_up(&self, id: u32) -> Result<bool, Error> {
        Ok(is_available(self.node(id)?.state))
    }

    /// The node where a process runs; `None` if there is no such process.
    ///
    /// # Errors
    /// No daemon answers.
    pub fn where_pid(&self, pid: u32) -> Result<Option<u32>, Error> {
        Ok(self.paths.ask(RequestKind::WherePid(pid))?.nodes.first().copied())
    }

    /// True if the calling process runs in a node view.
    pub fn is_inside(&self) -> bool {
        self.paths.in_view
    }

    /// Requests a state change: UP to SHUTDOWN (drain), SHUTDOWN to UP, or either to GOINGDOWN (stop).
    ///
    /// # Errors
    /// [`Error::Invalid`] for an impossible change, [`Error::Unsupported`] for one that only the system makes, or the daemon's
    /// error.
    pub fn set_state(&self, id: u32, wanted: ApiNodeState) -> Result<(), Error> {
        let node = self.node(id)?;
        let change = match (node.state, wanted) {
            (ApiNodeState::Up, ApiNodeState::Shutdown) => {
                TableChange::Drain(DrainRequest { node: id, drain: true })
            }
            (ApiNodeState::Shutdown, ApiNodeState::Up) => {
                TableChange::Drain(DrainRequest { node: id, drain: false })
            }
            (ApiNodeState::Up | ApiNodeState::Shutdown, ApiNodeState::GoingDown) if node.local => {
                return self.paths.ask(RequestKind::Stop(())).map(drop);
            }
            (ApiNodeState::Up | ApiNodeState::Shutdown, ApiNodeState::GoingDown) => {
                return Err(Error::Unsupported("a node can be stopped only by a process on that node"));
            }
            (ApiNodeState::ComingUp, ApiNodeState::Up)
            | (ApiNodeState::UserCleanup, ApiNodeState::Down)
            | (_, ApiNodeState::KernelCleanup) => {
                return Err(Error::Unsupported("this state change is automatic and cannot be requested"));
            }
            (from, to) => {
                let why = format!("node {id} cannot go from {} to {}", from.name(), to.name());
                return Err(Error::Invalid(why));
            }
        };
        self.paths.ask(RequestKind::Change(ChangeRequest { wish: Some(change) })).map(drop)
    }
}

/// Only UP counts as available. A drained node still works, but its state is SHUTDOWN.
fn is_available(state: ApiNodeState) -> bool {
    state == ApiNodeState::Up
}

fn no_node(id: u32) -> Error {
    Error::Invalid(format!("there is no node {id}"))
}
