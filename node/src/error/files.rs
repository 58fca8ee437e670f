//! Errors of the `ssi fs` commands.

use std::path::PathBuf;

/// A command of the filesystem failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum FilesError {
    #[error("{path}: {error}")]
    Call { path: PathBuf, error: lustre_like_fs::local::CallError },
    #[error("{path}: not below /ssi or another mount of the filesystem")]
    NotBelowMount { path: PathBuf },
    #[error("the path is not UTF-8")]
    PathNotUtf8,
    #[error("the stripe size must be a multiple of {min}, up to {max}")]
    StripeSize { min: u64, max: u64 },
    #[error("{path}: {error}; run this in `ssi shell`, or on a host mount")]
    Unresolved { path: PathBuf, error: std::io::Error },
    #[error("{path} is not in the cluster's filesystem; run this in `ssi shell`, or on a host mount")]
    OutsideFilesystem { path: PathBuf },
    #[error("only root or the node's owner may do this")]
    NotOwner,
    #[error(
        "{path} has no quota, so it is not counted; use du(1), or have root run `ssi fs quota set --dir {path}`"
    )]
    NoQuota { path: String },
    #[error("no other node's store is in service to take the data of node {node}")]
    NoOtherStore { node: u32 },
    #[error(
        "the other stores that are in service cannot hold the data of node {node}; remove files, or add a node"
    )]
    NoRoom { node: u32 },
    #[error("node {node} is out of service and has the only copy of data of {files} file(s); bring it back")]
    OnlyCopyOutOfService { node: u32, files: u64 },
    #[error("node {node} is DOWN; start it first")]
    NodeDown { node: u32 },
    #[error(
        "the store of node {node} has the only copy of data of {lost} file(s); mount its disk and run \
         `ssi node reload` there, let `ssi fs check --repair` look for other copies, or pass --discard-data \
         to lose that data"
    )]
    OnlyCopyOnLostStore { node: u32, lost: u64 },
    #[error("no store of node {node} is missing. To replace a damaged one, move its directory away first")]
    NoMissingStore { node: u32 },
    #[error("node {node} has no disk {disk:?}; `ssi fs status` lists the disks by number and directory")]
    NoSuchDisk { node: u32, disk: String },
    #[error(
        "the other stores that are in service cannot hold the data of disk {disk} of node {node}; remove files, or add a disk"
    )]
    NoRoomForDisk { node: u32, disk: u16 },
    #[error("the drain was cancelled, and {place} is not empty; repeat the command to go on")]
    DrainCancelled { place: String },
    #[error(
        "{place} keeps its copies of {files} damaged file(s), which may need them; all other files have moved. Bring \
         back the stores that are away and run `ssi fs check --repair`, or remove those files, and repeat the command"
    )]
    DrainKeepsDamaged { place: String, files: u64 },
    #[error("{path:?} is missing or not a regular file; name the files that `ssi fs check --repair` lists")]
    NoRegularFile { path: std::path::PathBuf },
    #[error(
        "disk {disk} of node {node} is not missing. To replace a damaged one, mount an empty disk in its place first"
    )]
    DiskNotMissing { node: u32, disk: u16 },
    #[error("--metadata-nodes: a diskless node cannot hold the metadata; name nodes that have a disk")]
    DisklessMetadata,
    #[error("{problem}. Wait until `ssi node ok-to-stop` agrees, run `ssi fs drain {node}`, or pass --force")]
    NodeNeeded { problem: String, node: u32 },
    #[error("a daemon runs an older build; upgrade all nodes, and run `ssi node reload` on each")]
    OlderDaemon,
    #[error("the trash is off; root turns it on with `ssi fs config --trash 1d`")]
    TrashOff,
    #[error("{path}: the trash has nothing there that you may restore; see `ssi fs trash list`, or ask root")]
    NotInTrash { path: PathBuf },
    #[error("{path}: there is no such directory; create it first")]
    NoSuchDirectory { path: PathBuf },
    #[error(
        "{path} has no quota, so it cannot have snapshots; have root run `ssi fs quota set --dir {path}`, which needs \
            no limit"
    )]
    NoSnapshotRoot { path: PathBuf },
    #[error(
        "{path}: only root may do this, or the directory's owner after root has run `ssi fs snapshot allow {path}`"
    )]
    SnapshotsNotAllowed { path: PathBuf },
    #[error("{path} has a snapshot {name:?} already; remove that, or choose another name")]
    SnapshotExists { path: PathBuf, name: String },
    #[error("{path} has no snapshot {name:?}; see `ssi fs snapshot list {path}`")]
    NoSuchSnapshot { path: PathBuf, name: String },
    #[error("the filesystem has {most} snapshots, which is the limit; remove some")]
    TooManySnapshots { most: usize },
    #[error(
        "{path} can have no more snapshots: a directory whose owner may take them has at most {most}, \
         and none of the filesystem's last {most}; remove some"
    )]
    TooManyOwnerSnapshots { path: PathBuf, most: usize },
    #[error(
        "the filesystem has used up the numbers that snapshots need: 4 million snapshots, or 2^40 inodes in its life"
    )]
    SnapshotNumbersUsedUp,
    #[error("no snapshot was taken, because {why}; see `ssi fs status`, and try again")]
    SnapshotFailed { why: String },
    #[error(
        "{path} has snapshots, which need its quota; remove them first, or lift the limits with `ssi fs quota set \
            --bytes 0 --inodes 0`"
    )]
    QuotaHasSnapshots { path: PathBuf },
    #[error("{path} lacks the snapshot {since:?} or {to:?}; see `ssi fs snapshot list {path}`")]
    NoSuchSnapshots { path: PathBuf, since: String, to: String },
    #[error("the snapshot {since:?} was taken after {to:?}; swap --since and --to")]
    SnapshotsOutOfOrder { since: String, to: String },
    #[error("{path} cannot be told on a line of its own; pass -0, and --from0 to rsync or --null to tar")]
    NeedsNull { path: String },
    #[error("a dump is not text; name a file, or redirect the output")]
    DumpToTerminal,
    #[error("cannot write the dump to {path}: {error}")]
    CannotWriteDump { path: PathBuf, error: std::io::Error },
    #[error(
        "the dump is incomplete: the metadata's leader has failed, the output was not read for 30 s, or this node \
            makes another dump; run it again"
    )]
    DumpInterrupted,
    #[error("the metadata server does not answer")]
    NoMetadataServer,
}
