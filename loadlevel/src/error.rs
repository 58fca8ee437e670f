//! Why ranks cannot be placed.

use membership::NodeState;

/// A placement error, worded for the user of `ssirun`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A host that is not in the cluster table.
    #[error("there is no node {0:?} in this cluster (ssi nodes lists them)")]
    UnknownHost(String),
    /// A host that cannot run anything now.
    #[error("node {name} is {}", .state.to_ascii_uppercase())]
    HostNotUp {
        /// The host's name.
        name: String,
        /// The host's membership state.
        state: String,
    },
    /// A host that is drained, and so accepts no new work.
    #[error("node {0} is drained (ssi node undrain lets work go there again)")]
    HostDrained(String),
    /// Every node is drained or not UP.
    #[error("no node of this cluster is UP and gets new work")]
    NoNode,
    /// The job requests no ranks.
    #[error("a job has at least one rank")]
    NoRanks,
    /// More ranks than a job may have.
    #[error("{ranks} ranks are more than the {most} that a job may have")]
    TooManyRanks {
        /// The number of ranks requested.
        ranks: u32,
        /// The maximum number of ranks.
        most: u32,
    },
    /// More ranks than fit on the nodes under the per-node limit.
    #[error("{ranks} ranks do not fit on {nodes} nodes with at most {per_node} ranks each (-ppn)")]
    TooManyPerNode {
        /// The number of ranks requested.
        ranks: u32,
        /// Nodes that may be used.
        nodes: usize,
        /// The limit of ranks per node.
        per_node: u32,
    },
}

impl Error {
    /// A host in a state in which it cannot run anything.
    pub(crate) fn not_up(name: &str, state: NodeState) -> Error {
        Error::HostNotUp { name: name.into(), state: format!("{state:?}") }
    }
}
