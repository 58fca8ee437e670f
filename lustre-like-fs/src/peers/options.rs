//! Settings of a node's client and servers.

use super::waits::SlowWaitTracker;
use crate::host::now_ns;
use crate::model::{Error, refused};
use base::Incarnation;
use fabric::payload::Cipher;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The memory of one lock in the leader's table, with its share of the free slots.
const LOCK_BYTES: usize = 128;
const LOCKS_MIN: usize = 16;
/// With this environment variable, tests give the lock table room for so many locks.
const LOCKS_VARIABLE: &str = "SSI_TEST_LOCK_TABLE";

/// Settings of a node's client and servers. Start from the default and change what differs.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// How long a request waits for a server whose node is not DOWN before it fails with EIO. Zero: the cluster's setting.
    pub io_timeout: Duration,
    /// The bound on I/O buffers, in MiB.
    pub buffer_mib: usize,
    /// The threads of the endpoint that carry bulk data. One reader reads far enough ahead to keep them all busy.
    #[doc(hidden)]
    pub io_threads: usize,
    /// The cipher for payloads to and from nodes that prefer the same. With others it is AES-GCM.
    #[doc(hidden)]
    pub cipher: Cipher,
    /// The bound on a mount's cached metadata and small files, in MiB. An inode with its lock counts about 1.5 KiB.
    pub cache_mib: usize,
    /// The cache of the metadata store, if this node has one, in MiB. It takes memory only as it fills.
    pub metadata_cache_mib: usize,
    /// The memory for the table of cache locks while this node leads the metadata, in MiB. It is taken as the table
    /// fills.
    pub lock_table_mib: usize,
    /// Whether new objects may be placed on this node. If not, no object store is created.
    pub storage: bool,
    /// The directories of the node's object stores, one for each disk. If there are any, [`crate::Config::ost_dir`] is
    /// not used.
    pub ost_dirs: Vec<PathBuf>,
    /// The node is meant to share its machine with others, and its stores their filesystem, as in a local cluster.
    pub shares_machine: bool,
    /// Whether the object server keeps large objects out of the page cache at their first write and their first read.
    pub drop_behind: bool,
    /// The file that records which stores this node has. It must exist, empty, before a new node's first start.
    /// `None`: a file beside the object store, created when needed.
    pub store_registry: Option<PathBuf>,
    /// The incarnation of the servers' node. `None`: the one in the membership view.
    pub incarnation: Option<Incarnation>,
    /// The lease of the servers' node. Without it the object server serves nothing, because its copies may be out of date.
    pub lease: Option<membership::Lease>,
    /// The clients and servers that are made from clones of one value report their slow requests together.
    pub(crate) waits: Arc<SlowWaitTracker>,
    /// They also count as one daemon, whose own operations have no number below this one.
    pub(crate) first_sequence: u64,
}

impl Options {
    /// The default of [`Options::buffer_mib`].
    pub const BUFFER_MIB: usize = 256;
    /// The default of [`Options::cache_mib`].
    pub const CACHE_MIB: usize = 192;

    /// One of five shares, in MiB: FUSE writes; reads; write-back and the client's ciphertext; and two for the object
    /// servers. The rest is for idle journal slots and small requests.
    pub(crate) fn buffers_per_pool(&self) -> usize {
        (self.buffer_mib.saturating_sub(16) / 5).max(2)
    }

    /// The size of the lock table.
    pub(crate) fn locks_max(&self) -> Result<usize, Error> {
        let of_test =
            std::env::var_os(LOCKS_VARIABLE).map(|text| parse_locks(&text.to_string_lossy())).transpose()?;
        Ok(of_test.unwrap_or((self.lock_table_mib << 20) / LOCK_BYTES).clamp(LOCKS_MIN, u32::MAX as usize))
    }

    pub(crate) fn writeback_buffers(&self) -> usize {
        self.buffers_per_pool().div_ceil(2)
    }
}

impl Default for Options {
    fn default() -> Options {
        Options {
            io_timeout: Duration::from_secs(60),
            buffer_mib: Options::BUFFER_MIB,
            cache_mib: Options::CACHE_MIB,
            metadata_cache_mib: (CACHE_BYTES_DEFAULT >> 20) as usize,
            lock_table_mib: 256,
            io_threads: 1,
            cipher: Cipher::fastest(),
            storage: true,
            ost_dirs: Vec::new(),
            shares_machine: false,
            drop_behind: true,
            store_registry: None,
            incarnation: None,
            lease: None,
            waits: Arc::default(),
            first_sequence: now_ns().unsigned_abs(),
        }
    }
}

pub(crate) const CACHE_BYTES_DEFAULT: u64 = 32 << 20;

fn parse_locks(text: &str) -> Result<usize, Error> {
    let why = || format!("{text:?} is not a number of locks; set it to one, or unset it");
    text.trim().parse().map_err(|_| refused(LOCKS_VARIABLE, why()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bad_size_of_the_lock_table_is_refused_by_name() {
        assert_eq!(parse_locks("160").unwrap(), 160);
        for bad in ["", "-1", "4M"] {
            let error = parse_locks(bad).unwrap_err().to_string();
            assert!(error.starts_with(&format!("SSI_TEST_LOCK_TABLE: {bad:?} is not")), "{error}");
        }
    }
}
