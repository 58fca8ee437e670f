//! The administrative requests that came after [`crate::rpc::admin::Call`], which cannot grow.

#![allow(missing_docs, reason = "only the `ssi` command uses them")]

use super::admin::SurveyRequest;

#[derive(Clone, PartialEq, prost::Message)]
pub struct StoresRequest {
    #[prost(oneof = "StoresCall", tags = "1, 2, 3, 4, 5, 6")]
    pub call: Option<StoresCall>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub enum StoresCall {
    /// The health without the sole copies, which need a scan while a store is out of service.
    #[prost(message, tag = "1")]
    Health(()),
    /// Move all data off the store with this number, and place none there.
    #[prost(uint32, tag = "2")]
    Drain(u32),
    #[prost(uint32, tag = "3")]
    Undrain(u32),
    #[prost(message, tag = "4")]
    Survey(StoresSurvey),
    #[prost(message, tag = "5")]
    Configure(StorageChanges),
    /// A step of a survey that makes the copies on these stores current, wherever the operator has a choice.
    #[prost(message, tag = "6")]
    UseCopy(StoresSurvey),
}

/// A step of a survey of only the files that have a copy on some stores. These stand for the request's node.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StoresSurvey {
    #[prost(message, required, tag = "1")]
    pub request: SurveyRequest,
    #[prost(uint32, repeated, tag = "2")]
    pub stores: Vec<u32>,
}

/// Changes the settings that are present.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StorageChanges {
    #[prost(uint32, optional, tag = "1")]
    pub store_rebuild_mib_s: Option<u32>,
    /// Removes the bound on rebuilding in the whole cluster.
    #[prost(bool, tag = "2")]
    pub lifts_cluster_rate: bool,
    /// An empty list leaves the choice to the leader.
    #[prost(message, optional, tag = "3")]
    pub metadata_nodes: Option<NodeList>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct NodeList {
    #[prost(uint32, repeated, tag = "1")]
    pub nodes: Vec<u32>,
}
