//! Between the `ssi` command and the service `files` of its node's data daemon.

use super::health::{Health, RebalanceProgress};
use super::{
    Miscount, SnapshotPolicy, SnapshotResponse, StoreSpace, StoresRequest, TrashEntry, admin as filesystem,
};
use crate::model::{Limits, Quota, Subject};

#[derive(Clone, PartialEq, prost::Message)]
pub struct Request {
    #[prost(
        oneof = "Call",
        tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 20, 21, 22, 23, 24, 25, 26, 27, 28, 29, 30, 31, 32, 33, 34, 35, 36"
    )]
    pub call: Option<Call>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Call {
    #[prost(message, tag = "1")]
    SyncCluster(()),
    #[prost(message, tag = "2")]
    SyncNode(()),
    #[prost(message, tag = "3")]
    Stats(()),
    #[prost(message, tag = "4")]
    Admin(filesystem::Request),
    /// The node is about to stop.
    #[prost(message, tag = "5")]
    Leave(()),
    /// The copies of the file at this path below the mount.
    #[prost(string, tag = "6")]
    Copies(String),
    #[prost(message, tag = "7")]
    SetCopies(SetCopies),
    #[prost(message, tag = "8")]
    Migrate(MigrateRequest),
    #[prost(uint32, tag = "9")]
    ReplaceStores(u32),
    /// Get the filesystem's health, with this timeout in milliseconds for the metadata server.
    #[prost(uint64, tag = "10")]
    Health(u64),
    /// One step of rebalancing, from this inode on.
    #[prost(uint64, tag = "11")]
    Rebalance(u64),
    /// Set the interval of the background scrub, in seconds.
    #[prost(uint64, tag = "12")]
    SetScrubInterval(u64),
    /// Usage and limits of one subject, or of all that the caller may see.
    #[prost(message, tag = "13")]
    Quotas(QuotaRequest),
    #[prost(message, tag = "14")]
    SetQuota(QuotaRequest),
    /// A program in the node view has called sync(2) or syncfs(2).
    #[prost(message, tag = "20")]
    SyncMount(SyncMount),
    /// The space of each store.
    #[prost(message, tag = "21")]
    Spaces(()),
    /// Replace the missing store with this [`StoreNumber`].
    #[prost(uint32, tag = "22")]
    ReplaceStore(u32),
    /// Any request but that for the health.
    #[prost(message, tag = "23")]
    Stores(StoresRequest),
    /// As `Health`, without the sole copies.
    #[prost(uint64, tag = "24")]
    Verdict(u64),
    #[prost(message, tag = "25")]
    TrashRetention(()),
    /// In seconds; 0 turns the trash off.
    #[prost(uint64, tag = "26")]
    SetTrashRetention(u64),
    /// The caller's entries of the trash at or below this path, in partial responses.
    #[prost(bytes, tag = "27")]
    ListTrash(Vec<u8>),
    /// As `ListTrash`, and discards them.
    #[prost(bytes, tag = "28")]
    EmptyTrash(Vec<u8>),
    /// Partial responses tell the progress.
    #[prost(message, tag = "29")]
    Restore(RestoreOrder),
    #[prost(message, tag = "30")]
    CreateSnapshot(SnapshotName),
    /// ESTALE if the directory has no such snapshot.
    #[prost(message, tag = "31")]
    RemoveSnapshot(SnapshotName),
    /// The snapshots of one directory, or of all that the caller can enter.
    #[prost(message, tag = "32")]
    ListSnapshots(SnapshotName),
    /// For the directory at the policy's `path`.
    #[prost(message, tag = "33")]
    SetSnapshotPolicy(SnapshotPolicy),
    /// The paths come in partial responses.
    #[prost(message, tag = "34")]
    Changed(ChangesOrder),
    /// All records of the metadata, in partial responses. ESTALE if their source has given up.
    #[prost(message, tag = "35")]
    Dump(()),
    /// Compare the counters of the usage with a recount. True: correct them. Empty partial responses come meanwhile.
    #[prost(bool, tag = "36")]
    CheckUsage(bool),
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct SnapshotName {
    /// The directory, below the mount.
    #[prost(bytes = "vec", optional, tag = "1")]
    pub path: Option<Vec<u8>>,
    #[prost(string, tag = "2")]
    pub name: String,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct SyncMount {
    /// The id of a syncfs(2), which fails if a write was lost. The id stays the same when the request is repeated.
    #[prost(uint64, optional, tag = "1")]
    pub reports_to: Option<u64>,
    /// Who has called syncfs(2). An unknown caller hears of a lost write every time.
    #[prost(message, optional, tag = "2")]
    pub caller: Option<SyncCaller>,
}

/// The caller of a syncfs(2). Its times are in clock ticks since the machine's boot, and serve only to order events.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct SyncCaller {
    #[prost(uint32, tag = "1")]
    pub uid: u32,
    #[prost(int32, tag = "2")]
    pub pid: i32,
    #[prost(int32, tag = "3")]
    pub descriptor: i32,
    /// When the process started.
    #[prost(uint64, tag = "4")]
    pub started: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct QuotaRequest {
    /// A user or a group.
    #[prost(message, optional, tag = "1")]
    pub subject: Option<Subject>,
    /// Instead of `subject`: a directory below the mount.
    #[prost(string, optional, tag = "2")]
    pub path: Option<String>,
    /// The new limits to pass to [`crate::Client::set_quota`].
    #[prost(message, optional, tag = "3")]
    pub change: Option<Limits>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct SetCopies {
    /// The file or directory, below the mount.
    #[prost(string, tag = "1")]
    pub path: String,
    #[prost(uint32, tag = "2")]
    pub copies: u32,
}

/// Changes a file, or what a directory gives to new files.
#[derive(Clone, PartialEq, prost::Message)]
pub struct MigrateRequest {
    #[prost(uint64, tag = "1")]
    pub ino: u64,
    /// The directory and name of a regular file.
    #[prost(message, optional, tag = "2")]
    pub place: Option<crate::model::EntryName>,
    #[prost(uint32, optional, tag = "3")]
    pub copies: Option<u32>,
    #[prost(message, optional, tag = "4")]
    pub pattern: Option<crate::model::StripePattern>,
}

/// The nodes with a current copy of one object.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CopyNodes {
    #[prost(uint32, repeated, tag = "1")]
    pub nodes: Vec<u32>,
    /// Their [`StoreNumber`]s. An older daemon sends none.
    #[prost(uint32, repeated, tag = "2")]
    pub stores: Vec<u32>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Response {
    /// The error message. Its protobuf tag is the one with which an older daemon refuses this service.
    #[prost(string, tag = "1")]
    pub error: String,
    #[prost(message, required, tag = "100")]
    pub stats: Stats,
    #[prost(message, required, tag = "101")]
    pub admin: filesystem::Response,
    /// How many copies a file should have.
    #[prost(uint32, tag = "102")]
    pub copies: u32,
    /// The nodes with a current copy, by stripe.
    #[prost(message, repeated, tag = "103")]
    pub stripes: Vec<CopyNodes>,
    #[prost(bool, tag = "104")]
    pub replaced: bool,
    /// The number of the `error`, if the filesystem gave one.
    #[prost(int32, tag = "105")]
    pub errno: i32,
    #[prost(message, required, tag = "106")]
    pub health: Health,
    #[prost(message, required, tag = "107")]
    pub rebalanced: RebalanceProgress,
    #[prost(message, repeated, tag = "108")]
    pub quotas: Vec<Quota>,
    #[prost(message, repeated, tag = "109")]
    pub spaces: Vec<StoreSpace>,
    /// Another response follows.
    #[prost(bool, tag = "110")]
    pub is_partial: bool,
    #[prost(uint64, tag = "111")]
    pub trash_retention_s: u64,
    #[prost(message, repeated, tag = "112")]
    pub removed: Vec<RemovedFile>,
    #[prost(message, required, tag = "113")]
    pub restored: RestoreReport,
    #[prost(message, required, tag = "114")]
    pub snapshots: SnapshotResponse,
    #[prost(message, repeated, tag = "115")]
    pub changed: Vec<ChangedPath>,
    #[prost(message, repeated, tag = "116")]
    pub rows: Vec<crate::rpc::MetadataRow>,
    #[prost(message, repeated, tag = "117")]
    pub miscounts: Vec<Miscount>,
}

/// This node's object server traffic ([`crate::TrafficCounters`]) and cache counters ([`crate::CacheStats`]).
#[derive(Clone, PartialEq, prost::Message, serde::Serialize)]
pub struct Stats {
    #[prost(uint32, tag = "1")]
    pub node: u32,
    #[prost(uint64, tag = "2")]
    pub requests: u64,
    #[prost(uint64, tag = "3")]
    pub local_bytes: u64,
    #[prost(uint64, tag = "4")]
    pub inline_bytes: u64,
    #[prost(uint64, tag = "5")]
    pub one_sided_bytes: u64,
    #[prost(string, tag = "6")]
    pub disk_io: String,
    /// Why stores of this node are out of service.
    #[prost(string, repeated, tag = "7")]
    pub errors: Vec<String>,
    #[prost(uint64, tag = "8")]
    pub cache_hits: u64,
    #[prost(uint64, tag = "9")]
    pub cache_misses: u64,
    #[prost(uint64, tag = "10")]
    pub revocations: u64,
    #[prost(uint64, tag = "11")]
    pub flushes: u64,
    #[prost(uint64, tag = "12")]
    pub cache_locks: u64,
    #[prost(uint64, tag = "13")]
    pub cache_bytes: u64,
    #[prost(uint64, tag = "14")]
    pub dirty_bytes: u64,
    #[prost(uint64, tag = "15")]
    pub uptime_ms: u64,
    #[prost(bool, tag = "16")]
    pub is_disk_hung: bool,
}

/// Asks for the paths that differ in a directory.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ChangesOrder {
    /// The directory, below the mount.
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    /// The name of the earlier snapshot.
    #[prost(string, tag = "2")]
    pub since: String,
    /// The name of the later one; absent: the present.
    #[prost(string, optional, tag = "3")]
    pub to: Option<String>,
}

/// A path that differs.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ChangedPath {
    /// It is relative to the directory, and begins with a slash unless it is empty.
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    /// The earlier state has it.
    #[prost(bool, tag = "2")]
    pub existed: bool,
    /// The later state has it.
    #[prost(bool, tag = "3")]
    pub exists: bool,
    /// The later state lacks even its directory.
    #[prost(bool, tag = "4")]
    pub is_below_removed: bool,
}

/// An entry of the trash, with the path that it would be restored to.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RemovedFile {
    /// It begins with a slash, which stands for the root of the filesystem.
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    /// The entry.
    #[prost(message, required, tag = "2")]
    pub entry: TrashEntry,
}

/// What is to be restored. Paths are below the root of the filesystem.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RestoreOrder {
    /// Where the file was.
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    /// Another path to restore it to.
    #[prost(bytes = "vec", optional, tag = "2")]
    pub to: Option<Vec<u8>>,
    /// The time of the removal, to choose among the entries of `path`. Without it the latest is taken.
    #[prost(sint64, optional, tag = "3")]
    pub removed: Option<i64>,
    /// Leave out what was removed before this time.
    #[prost(sint64, tag = "4")]
    pub since: i64,
}

/// What a restore has done so far.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RestoreReport {
    /// Files and directories that are back.
    #[prost(uint64, tag = "1")]
    pub restored: u64,
    /// Entries that stay in the trash because their names are in use.
    #[prost(uint64, tag = "2")]
    pub taken: u64,
    /// Entries that stay in the trash because the user may not restore them.
    #[prost(uint64, tag = "3")]
    pub denied: u64,
    /// Some of the paths whose names are in use.
    #[prost(bytes = "vec", repeated, tag = "4")]
    pub taken_paths: Vec<Vec<u8>>,
    /// When the first of the restored entries was removed, in nanoseconds since 1970.
    #[prost(sint64, optional, tag = "5")]
    pub first_removed: Option<i64>,
    /// When the last of them was removed.
    #[prost(sint64, optional, tag = "6")]
    pub last_removed: Option<i64>,
    /// The errno of the first entry that a quota has kept out. The restore goes on, and then fails with it.
    #[prost(uint32, optional, tag = "7")]
    pub refusal: Option<u32>,
    /// Some of the paths that a quota has kept out.
    #[prost(bytes = "vec", repeated, tag = "8")]
    pub refused_paths: Vec<Vec<u8>>,
}
