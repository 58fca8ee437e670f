//! Load gossip: the requests of the LOAD service. Replies are empty, except that the collector's bulk part is a `SampleBatch`.

use base::NodeId;

/// The load of one node view (the node's namespaces) at one moment.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Sample {
    /// The sampled node.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// Cores that the node offers to the cluster.
    #[prost(uint32, tag = "2")]
    pub cpus: u32,
    /// Cores in use by the node's cluster processes, in thousandths of `cpus`. Above 1,000 if they use more than the node offers.
    #[prost(uint32, tag = "3")]
    pub busy_permille: u32,
    /// The number of the node's cluster processes that are runnable.
    #[prost(uint32, tag = "4")]
    pub runnable: u32,
    /// Bytes of memory that the node's cluster processes hold (shared pages count for each).
    #[prost(uint64, tag = "5")]
    pub memory_used: u64,
    /// Bytes of memory that the node offers to the cluster.
    #[prost(uint64, tag = "6")]
    pub memory_total: u64,
    /// Relative speed of a core; 100 is the reference.
    #[prost(uint32, tag = "7")]
    pub speed: u32,
    /// Milliseconds on that node's clock, used only to order its own samples.
    #[prost(uint64, tag = "8")]
    pub at_ms: u64,
    /// Thousandths of cores that the node's processes would use if there were enough.
    #[prost(uint64, tag = "9")]
    pub demand_millicores: u64,
}

impl Sample {
    /// The node's number as a `NodeId`.
    pub fn node_id(&self) -> NodeId {
        NodeId(self.node)
    }

    /// Cores in use, in thousandths of a core.
    pub fn busy_millicores(&self) -> u64 {
        u64::from(self.busy_permille) * u64::from(self.cpus)
    }
}

/// A sample and how old it is.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct AgedSample {
    #[prost(message, optional, tag = "1")]
    pub sample: Option<Sample>,
    /// The sample's age when it was sent, milliseconds.
    #[prost(uint64, tag = "2")]
    pub age_ms: u64,
}

/// A gossip message: the sender's sample and, in large clusters, relayed ones.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SampleBatch {
    /// The samples, in a request at most [`SAMPLES_MAX`].
    #[prost(message, repeated, tag = "1")]
    pub samples: Vec<AgedSample>,
}

/// Maximum number of samples in one request.
pub const SAMPLES_MAX: usize = 32;
