//! `ssi fs`: layouts, copies and space of the parallel filesystem, as users of lfs(1) know them.

mod bottleneck;
mod changed;
mod check;
mod config;
mod df;
mod dump;
mod migrate;
pub mod mount;
mod names;
mod quota;
mod rebalance;
mod servers;
mod snapshot;
mod stats;
mod status;
mod stopping;
mod trash;
mod use_copy;

pub use servers::{await_metadata, has_only_metadata, only_on};
pub(super) use stopping::metadata_depends_on;
pub(crate) use stopping::{Dependence, dependence};
pub use stopping::{OkToStop, check_stop};

use super::{CommandResult, print_json};
use crate::client::files::{WAITING, call, try_call};
use crate::error::FilesError;
use crate::{Error, say};
use admin::SocketPaths;
use admin::wire::{RequestKind, SetStripe};
use clap::Subcommand;
use lustre_like_fs::local::{self as files, Call, SetCopies, StoreNumber};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The subcommands of `ssi fs`.
#[derive(Debug, Subcommand)]
pub enum Fs {
    /// Show how a file is striped, or what new files in a directory get.
    Getstripe {
        /// Files or directories below the mount.
        #[arg(required = true)]
        paths: Vec<PathBuf>,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Set the striping of new files in a directory, or make a new file with a striping.
    Setstripe {
        /// Stripe size, a multiple of 64 KiB; suffixes K, M, G; 0: 4M.
        #[arg(long, short = 'S', value_name = "SIZE", default_value = "0", value_parser = size)]
        stripe_size: u64,
        /// Object servers to stripe over; 0 or -1: all.
        #[arg(long, short = 'c', value_name = "COUNT", default_value_t = 0, allow_negative_numbers = true)]
        stripe_count: i32,
        /// Number of the node that holds the first stripe; 0: a different one for each file.
        #[arg(long, short = 'i', value_name = "NODE", default_value_t = 0)]
        stripe_index: u32,
        /// Copies of the data, on different nodes; 0: the default of `ssi fs config`. An existing file gains or loses
        /// copies in the background.
        #[arg(long, value_name = "N", value_parser = copies())]
        copies: Option<u32>,
        /// A directory, or a file that does not exist yet; with --copies alone, any file.
        path: PathBuf,
    },
    /// Show the space of every node, or of every disk if nodes have several.
    Df {
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Show usage and quotas of users, groups and directories, or set them.
    Quota(quota::Quota),
    /// Show the usage of directories that have a quota, without walking them.
    Du(quota::Du),
    /// Write all file data and metadata to disk on every node, and wait for it.
    ///
    /// `sync` and `sync -f` do not reach a FUSE filesystem. Without this command or fsync, writing to disk starts within two seconds.
    Sync,
    /// Show what this node's object server and cache have done, and how busy the metadata's leader is.
    ///
    /// The counts and rates cover the time since the data daemon started, or the interval. Cache hits are the metadata
    /// operations that needed no server; those that the kernel answered by itself are not counted.
    ///
    /// The leader's figures cover the last 10 to 20 seconds: its utilisation, the fill of its table of cache locks, and
    /// the five nodes and users with most requests. Near a utilisation of 100%, metadata operations wait on all nodes.
    Stats {
        /// Measure for so many seconds, and say whether a link, a disk or the processor limits this node's transfers.
        #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=3_600))]
        interval: Option<u64>,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Show the servers and the filesystem's health, with causes and remedies.
    Status(status::Status),
    /// Show or change the number of copies and how they are rebuilt and scrubbed.
    Config(config::Config),
    /// Move all data and metadata off a node, or off one disk, while the filesystem is in use.
    Drain(servers::Drain),
    /// Create empty stores in place of a node's lost ones, or of one disk, and rebuild them.
    Replace(servers::Replace),
    /// Even out the stores, for example after adding a node.
    Rebalance(rebalance::Rebalance),
    /// Change the copies or the striping of existing files.
    Migrate(migrate::Migrate),
    /// Read all copies of all files, and name the damaged ones.
    Check(check::Check),
    /// List, restore or discard removed files. Root may do so with all of them, and other users with their own.
    #[command(subcommand)]
    Trash(trash::Trash),
    /// Take, list, remove or schedule read-only snapshots of a directory.
    #[command(subcommand)]
    Snapshot(snapshot::Snapshot),
    /// List the paths that differ from a snapshot, for an incremental backup.
    Changed(changed::Changed),
    /// Save the metadata to a file, while the filesystem is in use.
    Dump(dump::Dump),
    /// Restore the metadata from a dump on this stopped node, after all its copies were lost.
    Restore(dump::Restore),
}

// The subcommands that came after `Fs` was released, which therefore cannot have them.
#[derive(Debug, Subcommand)]
pub(crate) enum LaterFs {
    /// Choose the copy that a file goes on with, after a conflict or the loss of its current copies.
    UseCopy(use_copy::UseCopy),
}

impl LaterFs {
    pub(crate) fn run(self, dir: Option<&Path>) -> CommandResult {
        let LaterFs::UseCopy(choice) = self;
        choice.run(&SocketPaths::find(dir)?)
    }
}

fn copies() -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(0..=i64::from(lustre_like_fs::admin::COPIES_MAX))
}

/// Parses a size such as `64K`, `1M` or `4194304`.
fn size(text: &str) -> Result<u64, String> {
    let (digits, factor) = match text.to_ascii_uppercase().chars().last() {
        Some('K') => (&text[..text.len() - 1], 1 << 10),
        Some('M') => (&text[..text.len() - 1], 1 << 20),
        Some('G') => (&text[..text.len() - 1], 1 << 30),
        _ => (text, 1),
    };
    let number: u64 = digits.parse().map_err(|e| format!("{e}"))?;
    number.checked_mul(factor).ok_or_else(|| "too large".into())
}

impl Fs {
    /// Sends the request to `ssid --data`, and prints the result.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let sockets = SocketPaths::find(dir)?;
        match self {
            Fs::Getstripe { paths, json } => getstripe(&sockets, paths, json),
            Fs::Setstripe { stripe_size, stripe_count, stripe_index, copies, path } => {
                let count = u32::try_from(stripe_count).unwrap_or(u32::MAX);
                let below = below_mount(&path)?;
                if copies.is_none() || (stripe_size, count, stripe_index) != (0, 0, 0) {
                    let striping =
                        SetStripe { path: below.clone(), size: stripe_size, count, first: stripe_index };
                    sockets.ask_data(RequestKind::SetStripe(striping))?;
                }
                if let Some(copies) = copies {
                    let set = Call::SetCopies(SetCopies { path: text(below)?, copies });
                    try_call(&sockets, set, WAITING)?
                        .map_err(|error| FilesError::Call { path: path.clone(), error })?;
                }
                Ok(0)
            }
            Fs::Df { json } => df::show(&sockets, json),
            Fs::Quota(quota) => quota.run(&sockets),
            Fs::Du(du) => du.run(&sockets),
            Fs::Sync => call(&sockets, Call::SyncCluster(()), "waiting for the disks").map(|_| 0),
            Fs::Stats { interval, json } => stats::show(&sockets, interval.map(Duration::from_secs), json),
            Fs::Status(status) => status.run(&sockets),
            Fs::Config(config) => config.run(&sockets),
            Fs::Drain(drain) => drain.run(&sockets),
            Fs::Replace(replace) => replace.run(&sockets),
            Fs::Rebalance(rebalance) => rebalance.run(&sockets),
            Fs::Migrate(migrate) => migrate.run(&sockets),
            Fs::Trash(trash) => trash.run(&sockets),
            Fs::Snapshot(snapshot) => snapshot.run(&sockets),
            Fs::Changed(changed) => changed.run(&sockets),
            Fs::Dump(dump) => dump.run(&sockets),
            Fs::Restore(restore) => restore.run(dir),
            Fs::Check(check) => check.run(&sockets),
        }
    }
}

/// Converts a path from the command line to one relative to the filesystem's mount point.
fn below_mount(path: &Path) -> Result<Vec<u8>, Error> {
    let absolute = std::path::absolute(path).map_err(Error::step("find the working directory"))?;
    let root = absolute.ancestors().find(|above| *above == Path::new("/ssi") || is_mount_root(above));
    let below = root.and_then(|root| absolute.strip_prefix(root).ok());
    let below = below.ok_or_else(|| FilesError::NotBelowMount { path: path.into() })?;
    Ok(below.as_os_str().to_owned().into_vec())
}

fn text(path: Vec<u8>) -> Result<String, Error> {
    String::from_utf8(path).map_err(|_| Error::from(FilesError::PathNotUtf8))
}

/// Whether the filesystem is mounted at `path`, for example by `ssi mount`.
fn is_mount_root(path: &Path) -> bool {
    let Some(stat) = path.metadata().ok().filter(|stat| stat.ino() == fuse::ROOT_ID) else { return false };
    let device = format!("{}:{}", rustix::fs::major(stat.dev()), rustix::fs::minor(stat.dev()));
    crate::mounts::ssi_mounts("/proc/self".as_ref()).iter().any(|mount| mount.device == device)
}

fn getstripe(sockets: &SocketPaths, paths: Vec<PathBuf>, json: bool) -> CommandResult {
    let mut all = Vec::new();
    for path in paths {
        let layout = sockets.ask_data(RequestKind::Stripe(below_mount(&path)?))?.layout.unwrap_or_default();
        let count = if layout.count == u32::MAX { -1 } else { i64::from(layout.count) };
        let files::Response { copies, stripes, .. } =
            call(sockets, Call::Copies(text(below_mount(&path)?)?), WAITING)?;
        let stores = |stripe: &files::CopyNodes| -> Vec<StoreNumber> {
            let numbers = if stripe.stores.is_empty() { &stripe.nodes } else { &stripe.stores };
            numbers.iter().copied().map(StoreNumber).collect()
        };
        let stores: Vec<_> = stripes.iter().map(stores).collect();
        let disks: Vec<Vec<u16>> =
            stores.iter().map(|all| all.iter().map(|store| store.disk().0).collect()).collect();
        let current: Vec<Vec<u32>> = stripes.into_iter().map(|stripe| stripe.nodes).collect();
        all.push(serde_json::json!({"path": path, "stripe_size": layout.size, "stripe_count": count,
            "nodes": layout.nodes, "directory": layout.directory, "copies": copies, "current_copies": current,
            "current_disks": disks}));
        if !json {
            say!("{}\nstripe_count:  {count}\nstripe_size:   {}", path.display(), layout.size)?;
            for (k, node) in layout.nodes.iter().enumerate() {
                say!("stripe {k}: node {node}")?;
            }
            say!("copies:        {copies}")?;
            let has_disks = disks.iter().flatten().any(|disk| *disk > 0);
            let name = |store: &StoreNumber| match has_disks {
                true => format!("{}:{}", store.node(), store.disk()),
                false => store.node().to_string(),
            };
            for (k, nodes) in stores.iter().enumerate().filter(|(_, nodes)| !nodes.is_empty()) {
                say!("copies of object {k}: {}", nodes.iter().map(name).collect::<Vec<_>>().join(" "))?;
            }
        }
    }
    if json { print_json(&serde_json::Value::Array(all)) } else { Ok(0) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_suffixes() {
        assert_eq!((size("64K"), size("1m"), size("7")), (Ok(65_536), Ok(1 << 20), Ok(7)));
        assert!(size("x").is_err() && size("").is_err() && size("99999999999G").is_err());
    }

    #[test]
    fn only_paths_of_the_filesystem_are_taken() {
        assert_eq!(below_mount(Path::new("/ssi/a/b")).unwrap(), b"a/b");
        assert!(below_mount(Path::new("/etc/passwd")).is_err());
    }
}
