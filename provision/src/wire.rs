//! The messages between a command and its `ssid`, and between nodes.

use crate::accounts::LocalAccounts;
use prost::{Message, Oneof};

pub const SERVICE: &str = "provision";

#[derive(Clone, PartialEq, Message)]
pub struct Request {
    #[prost(oneof = "Operation", tags = "1, 2, 3, 4, 5")]
    pub operation: Option<Operation>,
}

#[derive(Clone, PartialEq, Oneof)]
pub enum Operation {
    /// Reads the setting with this key.
    #[prost(string, tag = "1")]
    Get(String),
    /// Reads it from this node's copy, which needs no quorum.
    #[prost(string, tag = "2")]
    GetCached(String),
    /// Replaces a setting that still has this version.
    #[prost(message, tag = "3")]
    Put(Stored),
    /// Asks where the node view has the cluster's filesystem.
    #[prost(message, tag = "4")]
    MountPoint(()),
    /// Asks all running nodes.
    #[prost(message, tag = "5")]
    Ask(Inquiry),
}

#[derive(Clone, PartialEq, Message)]
pub struct Stored {
    #[prost(string, tag = "1")]
    pub key: String,
    #[prost(uint64, tag = "2")]
    pub version: u64,
    #[prost(bytes = "vec", tag = "3")]
    pub value: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Reply {
    #[prost(string, tag = "1")]
    pub error: String,
    #[prost(message, required, tag = "2")]
    pub stored: Stored,
    #[prost(bool, tag = "3")]
    pub is_conflict: bool,
    #[prost(string, tag = "4")]
    pub mount_point: String,
    #[prost(message, repeated, tag = "5")]
    pub reports: Vec<NodeReport>,
}

/// A question to another node's `ssid`.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Inquiry {
    #[prost(enumeration = "Topic", tag = "1")]
    pub topic: i32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum Topic {
    Unknown = 0,
    Accounts = 1,
    /// The same, after the node has published all committed changes.
    LatestAccounts = 2,
    Clock = 3,
    /// What is wrong with its shared root, after the node has followed all changes of it.
    Root = 4,
    /// Who has processes there. Only root may ask.
    ActiveUsers = 5,
}

/// What one node has answered.
#[derive(Clone, PartialEq, Message)]
pub struct NodeReport {
    /// The node's number.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// Its name.
    #[prost(string, tag = "2")]
    pub name: String,
    /// Why it has not answered, or what is wrong with the subject of the question.
    #[prost(string, optional, tag = "3")]
    pub problem: Option<String>,
    /// The accounts in its view's /etc.
    #[prost(message, required, tag = "4")]
    pub accounts: LocalAccounts,
    /// The cluster's accounts, if they are enabled. Only the asking node gives them.
    #[prost(message, optional, tag = "5")]
    pub cluster: Option<LocalAccounts>,
    /// Between nodes, the time since 1970; for a command, the offset from the asking node's clock.
    #[prost(double, optional, tag = "6")]
    pub(crate) clock_s: Option<f64>,
    /// Half the round trip.
    #[prost(double, tag = "7")]
    pub(crate) clock_error_s: f64,
    /// Its host's accounts, unless the view has those.
    #[prost(message, optional, tag = "8")]
    pub host: Option<LocalAccounts>,
    #[prost(uint32, repeated, tag = "9")]
    pub(crate) active_uids: Vec<u32>,
}
