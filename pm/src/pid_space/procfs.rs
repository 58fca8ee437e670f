//! /proc of the node view: one FUSE filesystem that shows the processes of every node.
//!
//! ```text
//!   /proc/meminfo, self, ...        symlink -> .local/meminfo, ...
//!   /proc/.local                    not listed: the view's real procfs, bound over a directory of links to /run/ssi/localproc
//!   /proc/sys                       the real one, bound over a directory (sysctl(8) takes no link)
//!   /proc/<local pid>/              directory: stat, maps, fd, ... symlinks -> ../.local/<pid>/stat, ...
//!                                              exe, cwd, root as the process has them; task/<tid>/ likewise
//!   /proc/<foreign pid>/            directory: stat, statm, status, cmdline, comm, environ, ..., fd/, fdinfo/, task/<tid>/...
//!   /proc/.cluster/                 not listed: stat, meminfo, loadavg, cpuinfo, uptime of all nodes together
//! ```
//!
//! A local process is a directory, because some tools (htop) accept nothing else; its files link to the kernel's. `self` and
//! `thread-self` link into the real procfs, so they resolve for the reader. A *foreign* process runs on another node; a shadow's
//! pid counts as foreign too.
//!
//! Invariants:
//! - A request that needs another node ends within `REQUEST_DEADLINE`, with that node's reply, its cached rows, or an error. A
//!   lost node never hangs a reader. Only the table of a node that is known to be working on it may take longer.
//! - Inode numbers encode what they stand for (`inode::ProcInode`), so a daemon that takes over the mount needs no state from its
//!   predecessor.
//! - This module opens no path in the view: all local access goes through the descriptor of the real procfs root.
//!
//! The daemon implements `ProcessTable`, and serves its peers with `read_part` and `read_file`.

pub(crate) mod access;
mod binding;
mod files;
mod following;
mod foreign;
mod handles;
mod holders;
mod inode;
mod listing;
mod local;
mod mounts;
mod open_files;
pub(crate) mod parent;
pub(crate) mod remote_files;
mod resources;
mod reuse;
mod rows;
mod scan;
mod serve;
mod snapshot;
mod start_times;
pub(crate) mod stat;
mod summary;
mod table;
mod tree;

pub(crate) use holders::held_pidfds;
pub(crate) use inode::{ProcInode, StartTime};
#[doc(hidden)]
pub use mounts::FORWARDED_TYPE;
pub use mounts::HidePid;
pub(crate) use mounts::{MOUNT_LINK, MountTable, SharedPaths, foreign_mounts, is_forwarded, shared_mount};
pub(crate) use open_files::open_files;
pub use resources::read_machine;
pub(crate) use rows::shown_to;
pub use rows::{PART_BYTES_MAX, ids_in_use, read_part, read_row, read_rows};
pub use serve::ProcFs;
pub use snapshot::read_file;
pub(crate) use snapshot::{ReaderIds, entry_names, parse_pid};
pub(crate) use start_times::identify;
pub use summary::{pids, read_summary};
pub use table::{NodeRows, ProcessTable};

#[doc(hidden)]
pub use crate::compat::procfs::*;

use std::time::Duration;

/// The longest that a request waits for another node.
pub const REQUEST_DEADLINE: Duration = Duration::from_secs(2);
/// Bytes of the longest file of a foreign process that is carried over; longer ones are EFBIG.
pub const FILE_BYTES_MAX: usize = 2 << 20;
/// The mount point of the node's real procfs.
pub const LOCAL_PROC: &str = "/run/ssi/localproc";

/// The source and target of the /proc/sys bind mount.
pub(crate) const BOUND: [[&std::ffi::CStr; 2]; 2] =
    [[c"/run/ssi/localproc", c"/proc/.local"], [c"/run/ssi/localproc/sys", c"/proc/sys"]];

/// How long a FUSE thread spins after a reply. ps(1) sends about 17 requests per process, each 5 to 20 µs after the last reply.
const LINGER: Duration = Duration::from_micros(50);

/// What cat(1) reads at once: files like `smaps` come in one piece, not page by page.
const LONGEST_READ: u32 = 128 << 10;

/// The FUSE session options for `ProcFs`: cached symlinks, and listings with attributes.
pub fn session_config() -> fuse::Config {
    use fuse::init_flags::{CACHE_SYMLINKS, DO_READDIRPLUS};
    let flags = fuse::Config::FLAGS | CACHE_SYMLINKS | DO_READDIRPLUS;
    fuse::Config {
        max_write: 4_096,
        max_read: LONGEST_READ,
        flags,
        linger: LINGER,
        ..fuse::Config::default()
    }
}

/// The first processor's feature flags from /proc/cpuinfo.
pub(crate) fn processor() -> String {
    let info = std::fs::read_to_string(format!("{LOCAL_PROC}/cpuinfo")).unwrap_or_default();
    let flags = info.lines().find(|line| line.starts_with("flags") || line.starts_with("Features"));
    flags.and_then(|line| line.split_once(':')).map_or_else(String::new, |(_, flags)| flags.trim().to_owned())
}
