//! The quota protocol. A client takes credit before it creates or writes, and the leader calls all credit back before it refuses.

use crate::model::{Limits, Quota, Subject, Usage};
use std::time::Duration;

/// For how long a client uses credit, from when it asked for it.
pub const CREDIT_VALID: Duration = Duration::from_secs(10);

/// For this long after a settlement (a recall of all credit) has begun, the leader refuses requests by the recorded usage
/// alone, unless it receives [`QuotaCall::Freed`].
pub const SETTLED_VALID: Duration = Duration::from_secs(1);

/// The id of one settlement, in which the leader calls all credit back.
pub type Round = u64;

/// The user, group and directory tree that a file is charged to.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct QuotaOwner {
    #[prost(uint32, tag = "1")]
    pub uid: u32,
    #[prost(uint32, tag = "2")]
    pub gid: u32,
    /// The nearest directory with a quota that contains the file; 0: none.
    #[prost(uint64, tag = "3")]
    pub tree: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct QuotaRequest {
    #[prost(oneof = "QuotaCall", tags = "1, 2, 3, 4, 5, 6")]
    pub call: Option<QuotaCall>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub enum QuotaCall {
    /// Returns credit for at least the needed amount, or EDQUOT.
    #[prost(message, tag = "1")]
    Reserve(ReserveCredit),
    #[prost(message, tag = "2")]
    Set(SetQuota),
    /// Returns the exact usage of these subjects.
    #[prost(message, tag = "3")]
    List(Subjects),
    /// Returns the quotas of this directory tree and those that contain it, innermost first. Their usage leaves out writes to open files.
    #[prost(uint64, tag = "4")]
    Above(u64),
    /// Since the last settlement, the sender has cached a change that may lower the usage.
    #[prost(message, tag = "5")]
    Freed(()),
    /// Idempotent.
    #[prost(message, tag = "6")]
    Correct(Corrections),
}

/// A counter of usage that differs from the records which it counts.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Miscount {
    /// The counter's key in the metadata.
    #[prost(bytes = "vec", tag = "1")]
    pub key: Vec<u8>,
    /// The user, the group or the tree of the files that it counts.
    #[prost(message, required, tag = "2")]
    pub subject: Subject,
    /// What the counter says.
    #[prost(message, required, tag = "3")]
    pub recorded: Usage,
    /// What it should say.
    #[prost(message, required, tag = "4")]
    pub recounted: Usage,
    /// In a report to a user: the path of the tree, if it exists.
    #[prost(bytes = "vec", optional, tag = "5")]
    pub path: Option<Vec<u8>>,
}

/// The result of a recount.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Corrections {
    /// How often the counters had been corrected before.
    #[prost(uint64, tag = "1")]
    pub earlier: u64,
    #[prost(message, repeated, tag = "2")]
    pub miscounts: Vec<Miscount>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct ReserveCredit {
    #[prost(message, required, tag = "1")]
    pub owner: QuotaOwner,
    #[prost(message, required, tag = "2")]
    pub needed: Usage,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct SetQuota {
    #[prost(message, required, tag = "1")]
    pub subject: Subject,
    /// The limits to change; absent: remove the quota.
    #[prost(message, optional, tag = "2")]
    pub change: Option<Limits>,
}

/// A list of quota subjects. Empty: all that have files or limits.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Subjects {
    #[prost(message, repeated, tag = "1")]
    pub subjects: Vec<Subject>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct QuotaResponse {
    /// Absent after `ReserveCredit`: there are no limits at all.
    #[prost(message, optional, tag = "1")]
    pub credit: Option<Usage>,
    /// The latest settlement at the time when the credit was given.
    #[prost(uint64, tag = "2")]
    pub round: Round,
    #[prost(message, repeated, tag = "3")]
    pub quotas: Vec<Quota>,
}
