//! Administration: settings, the state of the servers, and surveys of all files. See [`crate::Client::administer`].

use serde::Serialize;

#[doc(hidden)]
pub use crate::compat::admin::*;
pub use crate::model::SurveyCursor;

/// The most copies that a file can have.
pub const COPIES_MAX: u32 = 3;

/// A request to the metadata server.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Request {
    /// The requested operation.
    #[prost(oneof = "Call", tags = "1, 2, 3, 4, 5")]
    pub call: Option<Call>,
}

/// An administrative operation. All but `SurveyRequest` return an [`Overview`].
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Call {
    /// Only return the overview.
    #[prost(message, tag = "1")]
    Overview(()),
    /// Change the settings that are present.
    #[prost(message, tag = "2")]
    Configure(Settings),
    /// Move all data and metadata off this node, and place none there.
    #[prost(uint32, tag = "3")]
    Drain(u32),
    /// Undo [`Call::Drain`] for this node.
    #[prost(uint32, tag = "4")]
    Undrain(u32),
    /// Look at some files, for about a second at most.
    #[prost(message, tag = "5")]
    Survey(SurveyRequest),
}

/// The answer to a [`Request`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Response {
    /// Filled in for every call but `SurveyRequest`.
    #[prost(message, required, tag = "1")]
    pub overview: Overview,
    /// Filled in for `SurveyRequest`.
    #[prost(message, required, tag = "2")]
    pub findings: SurveyFindings,
}

/// The settings of the whole filesystem. The methods of the same names give the defaults.
#[derive(Clone, Copy, PartialEq, prost::Message, Serialize)]
pub struct Settings {
    /// Copies of the data of files that have no setting of their own.
    #[prost(uint32, optional, tag = "1", default = "2")]
    pub copies: Option<u32>,
    /// Members of the metadata's Raft group.
    #[prost(uint32, optional, tag = "2", default = "3")]
    pub metadata_copies: Option<u32>,
    /// The bound on rebuilding, in MiB per second.
    #[prost(uint32, optional, tag = "3", default = "100")]
    pub rebuild_mib_s: Option<u32>,
    /// How long a server may be out of service before its copies are rebuilt elsewhere.
    #[prost(uint32, optional, tag = "4", default = "600")]
    pub rebuild_delay_s: Option<u32>,
}

impl Settings {
    /// These settings with `changes` applied and defaults filled in; `None` if a value is out of range.
    pub(crate) fn with(&self, changes: &Settings) -> Option<Settings> {
        let new = Settings {
            copies: changes.copies.or(Some(self.copies())),
            metadata_copies: changes.metadata_copies.or(Some(self.metadata_copies())),
            rebuild_mib_s: changes.rebuild_mib_s.or(Some(self.rebuild_mib_s())),
            rebuild_delay_s: changes.rebuild_delay_s.or(Some(self.rebuild_delay_s())),
        };
        let is_valid = (1..=COPIES_MAX).contains(&new.copies())
            && [1, 3, 5, 7].contains(&new.metadata_copies())
            && new.rebuild_mib_s() > 0;
        is_valid.then_some(new)
    }
}

/// The filesystem's settings, and the state of each node's servers.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Overview {
    /// The settings, with the defaults filled in.
    #[prost(message, required, tag = "1")]
    pub settings: Settings,
    /// All nodes of the cluster.
    #[prost(message, repeated, tag = "2")]
    pub nodes: Vec<NodeStatus>,
    /// Inodes in use.
    #[prost(uint64, tag = "3")]
    pub inodes: u64,
    /// As many nodes as the settings and the cluster allow have a current copy of the metadata.
    #[prost(bool, tag = "4")]
    pub has_metadata_copies: bool,
    /// The metadata's group has adapted to the membership view of this epoch. 0 while it is changing.
    #[prost(uint64, tag = "5")]
    pub settled_epoch: u64,
}

/// What a node does for the filesystem.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct NodeStatus {
    /// The node's id.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// The node's role in the metadata's Raft group.
    #[prost(enumeration = "MetadataRole", tag = "2")]
    pub metadata: i32,
    /// The state of the node's object store.
    #[prost(enumeration = "StoreState", tag = "3")]
    pub store: i32,
    /// The node is being emptied of data and metadata, after a [`Call::Drain`].
    #[prost(bool, tag = "4")]
    pub draining: bool,
    /// How many copies on this node are out of date.
    #[prost(uint64, tag = "5")]
    pub stale_copies: u64,
}

/// A node's part in the metadata's Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum MetadataRole {
    /// The node is not a member.
    None = 0,
    /// The node serves the metadata.
    Leader = 1,
    /// The node has a copy of the metadata, and can take over.
    Follower = 2,
    /// The node has a copy of the metadata, and no vote.
    Learner = 3,
    /// The node is fetching its copy of the metadata.
    Copying = 4,
    /// A member that does not answer, or whose store is out of service.
    Unreachable = 5,
}

/// The state of a node's object store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum StoreState {
    /// The node has never had an object store.
    None = 0,
    /// The store is in service.
    Up = 1,
    /// The store's node is DOWN, or still starting.
    Down = 2,
    /// The store's node runs, but the store is missing or cannot be opened.
    Failed = 3,
}

/// One step of a survey of all files, in the order of their inode numbers.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct SurveyRequest {
    /// Where to start: the default cursor at first, then [`SurveyFindings::next`].
    #[prost(message, required, tag = "1")]
    pub from: SurveyCursor,
    /// The survey's [`SurveyDepth`].
    #[prost(enumeration = "SurveyDepth", tag = "2")]
    pub depth: i32,
    /// The node that [`SurveyFindings::on_node`] is about.
    #[prost(uint32, tag = "3")]
    pub node: u32,
    /// Survey only the file that `from` names.
    #[prost(bool, tag = "4")]
    pub single: bool,
}

/// How closely a survey looks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum SurveyDepth {
    /// Read only the metadata.
    Count = 0,
    /// Read and compare all copies.
    Check = 1,
    /// As `Check`, and restore bad copies from good ones.
    Repair = 2,
}

/// What a survey found.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SurveyFindings {
    /// Where the next step of the survey starts; absent at the end.
    #[prost(message, optional, tag = "1")]
    pub next: Option<SurveyCursor>,
    /// Inodes looked at.
    #[prost(uint64, tag = "2")]
    pub inodes: u64,
    /// Regular files among those inodes.
    #[prost(uint64, tag = "3")]
    pub files: u64,
    /// Readable files with fewer copies in service than they should have.
    #[prost(uint64, tag = "4")]
    pub degraded: u64,
    /// Files with data of which no copy is in service.
    #[prost(uint64, tag = "5")]
    pub unavailable: u64,
    /// Files with a copy on the survey's node.
    #[prost(uint64, tag = "6")]
    pub on_node: u64,
    /// Files with data of which that node has the only current copy.
    #[prost(uint64, tag = "7")]
    pub only_on_node: u64,
    /// Bytes that were read and compared, counting one copy.
    #[prost(uint64, tag = "8")]
    pub bytes: u64,
    /// The damaged and the unavailable files.
    #[prost(message, repeated, tag = "9")]
    pub problems: Vec<FileProblem>,
}

impl SurveyFindings {
    /// Adds the findings of the survey's next step.
    pub fn add(&mut self, step: SurveyFindings) {
        self.next = step.next;
        self.inodes += step.inodes;
        self.files += step.files;
        self.degraded += step.degraded;
        self.unavailable += step.unavailable;
        self.on_node += step.on_node;
        self.only_on_node += step.only_on_node;
        self.bytes += step.bytes;
        self.problems.extend(step.problems);
    }
}

/// Something that is wrong with a file.
#[derive(Clone, PartialEq, prost::Message)]
pub struct FileProblem {
    /// The file's path below the root of the filesystem; the latest one if it has several.
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    /// The file's inode number.
    #[prost(uint64, tag = "2")]
    pub ino: u64,
    /// A description of the problem and its location.
    #[prost(string, tag = "3")]
    pub what: String,
    /// The bad copy was rewritten, or is being rebuilt.
    #[prost(bool, tag = "4")]
    pub repaired: bool,
}
