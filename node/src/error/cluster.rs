//! Errors of membership.

/// A query or a change of the cluster's membership failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ClusterError {
    #[error("no node {name:?} in cluster {cluster}; there are {known}")]
    UnknownNode { cluster: String, known: String, name: String },
    #[error("this node's ssid is older than this command and does not support such tokens")]
    TokenUnsupported,
    #[error("node {node} is drained, but does not answer")]
    DrainedNodeSilent { node: u32 },
    #[error(
        "node {id} ({name}) is the only voter for the filesystem's metadata; run `ssi fs drain {id}` first"
    )]
    OnlyMetadataVoter { id: u32, name: String },
    #[error("node {id} ({name}) {why}, or pass --discard-data to lose that data")]
    HoldsOnlyCopy { id: u32, name: String, why: String },
    #[error("a node cannot remove itself: run this on another node, or select one with --dir")]
    RemovesItself,
    #[error("node {id} ({name}) is {state}: stop it there with `ssi node stop`, or use --force")]
    StillRunning { id: u32, name: String, state: String },
    #[error("stopped, but not removed: {error}")]
    StoppedNotRemoved { error: Box<super::Error> },
    #[error(
        "node {id} ({name}) cannot be removed: the other nodes have no quorum; bring a majority of the voters UP first"
    )]
    NoQuorumWithout { id: u32, name: String },
    #[error(
        "node {id} ({name}) cannot be removed yet: the {group} would have no majority of replicas; see `ssi doctor`, and try again"
    )]
    ReplicaNeeded { id: u32, name: String, group: String },
    #[error("cannot stop node {node}")]
    StopRefused { node: u32 },
    #[error("node {node} is {state} and does not stop{why}. Power it off, and remove it once it is DOWN")]
    StopTimeout { state: &'static str, node: u32, why: String },
    #[error("ssid did not return the node list")]
    NoNodeList,
    #[error("ssid has no view yet; ask again")]
    NoView,
    #[error("a test needs two different nodes; name them, or start another node")]
    NoPair,
    #[error("this node's daemons are older than `ssi fabric test`; upgrade it, and run `ssi node reload`")]
    NoPathTests,
    #[error("no node is UP")]
    NoNodeUp,
    #[error(
        "no node is in class {class:?}; there are {there}. `ssi node describe NODE class={class}` puts one into it"
    )]
    EmptyClass { class: String, there: String },
    #[error("none of these nodes is UP")]
    NoChosenNodeUp,
    #[error("{0}")]
    Refused(String),
}
