//! Handles for inodes, and a bounded cache of their descriptors.
//!
//! A handle is the kernel's, if the filesystem has them and we may open them; it then stays valid on the next owner. Otherwise it
//! is a serial number, valid while the inode is cached. After ESTALE the client's kernel looks the path up again.

use super::locks::LockOwners;
use crate::sys;
use crate::wire::Handle;
use base::limits::shrinkable;
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use rustix::fs::{FileType, Mode, OFlags, fstat};
use rustix::io::{Errno, Result};
use std::collections::HashMap;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

/// An inode that has been looked up stays usable this long, even if another node removes it, as it would within one system call.
pub fn grace() -> Duration {
    shrinkable(Duration::from_secs(2), Duration::ZERO)
}

/// How many files, and how many directories, stay cached without being open.
fn kept_max() -> usize {
    shrinkable(1024, 8)
}

pub struct Inode {
    /// Opened with `O_PATH`.
    pub fd: OwnedFd,
    pub handle: Handle,
    pub kind: FileType,
    /// Device and inode number.
    pub identity: (u64, u64),
    /// Makes writes and truncations atomic for readers, which ext4 does not.
    pub contents: RwLock<()>,
    pub had_no_xattrs: AtomicBool,
    pub usage: Mutex<Usage>,
    pub locks: Mutex<LockOwners>,
}

#[derive(Default)]
pub struct Usage {
    /// The open files, and whether their client has cached pages since it opened them.
    pub files: HashMap<super::files::FileId, bool>,
    /// It has a link in the directory of orphans.
    pub is_orphan: bool,
    /// That link stays for now, even if no file is open.
    pub lingers: bool,
}

/// A path to exactly this inode, even if it is a symbolic link.
pub fn path_of(fd: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", fd.as_raw_fd())
}

pub fn reopen(fd: &OwnedFd, flags: OFlags) -> Result<OwnedFd> {
    rustix::fs::open(path_of(fd), flags | OFlags::CLOEXEC | OFlags::NOCTTY, Mode::empty())
}

impl Inode {
    fn new(fd: OwnedFd, handle: Handle) -> Result<Inode> {
        let (stat, (contents, usage, locks, had_no_xattrs)) = (fstat(&fd)?, Default::default());
        let (kind, identity) = (FileType::from_raw_mode(stat.st_mode), (stat.st_dev, stat.st_ino));
        Ok(Inode { fd, handle, kind, identity, contents, usage, locks, had_no_xattrs })
    }

    pub fn path(&self) -> String {
        path_of(&self.fd)
    }

    /// Its blocks are freed as soon as it is removed and closed, without the [`grace`].
    pub fn is_large(&self) -> bool {
        const SMALL_BLOCKS_MAX: i64 = 1024;
        fstat(&self.fd).is_ok_and(|stat| stat.st_blocks > SMALL_BLOCKS_MAX)
    }

    pub fn size(&self) -> u64 {
        fstat(&self.fd).map_or(0, |stat| stat.st_size.cast_unsigned())
    }

    pub fn is_linked(&self) -> bool {
        fstat(&self.fd).is_ok_and(|stat| stat.st_nlink > 0)
    }
}

#[derive(Default)]
struct Cache {
    inodes: HashMap<Handle, (Arc<Inode>, Instant)>,
    /// Only without kernel handles.
    serials: HashMap<(u64, u64), Handle>,
    last_serial: u64,
    /// Since the last trimming.
    added: usize,
}

pub struct Inodes {
    pub root: Arc<Inode>,
    pub has_kernel_handles: bool,
    cache: Mutex<Cache>,
}

impl Inodes {
    pub fn new(root: &OwnedFd, is_one_filesystem: bool) -> Result<Inodes> {
        let is_file = FileType::from_raw_mode(fstat(root)?.st_mode) == FileType::RegularFile;
        let root = reopen(root, if is_file { OFlags::PATH } else { OFlags::RDONLY | OFlags::DIRECTORY })?;
        let has_kernel_handles =
            is_one_filesystem && sys::handle_of(&root).and_then(|own| sys::open_handle(&root, &own)).is_ok();
        let cache = Mutex::new(Cache { last_serial: crate::peers::random()? >> 1, ..Cache::default() });
        Ok(Inodes { root: Arc::new(Inode::new(root, Handle::new())?), has_kernel_handles, cache })
    }

    pub fn cached(&self, handle: &[u8]) -> Option<Arc<Inode>> {
        if handle.is_empty() {
            return Some(self.root.clone());
        }
        let mut cache = self.cache.lock();
        let (inode, used) = cache.inodes.get_mut(handle)?;
        *used = Instant::now();
        Some(inode.clone())
    }

    pub fn get(&self, handle: &[u8]) -> Result<Arc<Inode>> {
        match self.cached(handle) {
            Some(inode) => Ok(inode),
            None if self.has_kernel_handles => match sys::open_handle(&self.root.fd, handle) {
                Err(errno @ (Errno::MFILE | Errno::NFILE | Errno::IO)) => Err(errno),
                opened => self.insert(opened.map_err(|_| Errno::STALE)?),
            },
            None => Err(Errno::STALE),
        }
    }

    pub fn insert(&self, fd: OwnedFd) -> Result<Arc<Inode>> {
        let handle = if self.has_kernel_handles { sys::handle_of(&fd)?.into() } else { Handle::new() };
        let mut new = Inode::new(fd, handle)?;
        let mut cache = self.cache.lock();
        if !self.has_kernel_handles {
            // devpts reuses the number of a removed inode that is still open.
            let is_same =
                |handle: &&Handle| cache.inodes.get(*handle).is_some_and(|(old, _)| old.is_linked());
            let known = cache.serials.get(&new.identity).filter(is_same).cloned();
            cache.last_serial += 1;
            new.handle = known.unwrap_or_else(|| Bytes::copy_from_slice(&cache.last_serial.to_le_bytes()));
            cache.serials.insert(new.identity, new.handle.clone());
        }
        let (now, before) = (Instant::now(), cache.inodes.len());
        let entry = cache.inodes.entry(new.handle.clone()).and_modify(|(_, used)| *used = now);
        let inode = entry.or_insert_with(|| (Arc::new(new), now)).0.clone();
        cache.added += cache.inodes.len() - before;
        Ok(inode)
    }

    pub fn needs_trimming(&self) -> bool {
        self.cache.lock().added > kept_max()
    }

    /// Keeps the most recently used inodes. Files do not displace directories: one may be a working directory, for which the
    /// kernel has no path to look up again.
    pub fn trim(&self) {
        self.cache.lock().added = 0;
        for directories in [false, true] {
            let is_meant = |inode: &Inode| (inode.kind == FileType::Directory) == directories;
            let mut times: Vec<_> = self
                .cache
                .lock()
                .inodes
                .values()
                .filter(|each| is_meant(&each.0))
                .map(|each| each.1)
                .collect();
            times.sort_unstable();
            let oldest_kept = times.into_iter().nth_back(kept_max());
            self.evict(|inode, used| is_meant(inode) && Some(used) < oldest_kept);
        }
    }

    /// Evicts the matching inodes that nobody uses.
    pub fn evict(&self, matches: impl Fn(&Inode, Instant) -> bool) {
        let mut cache = self.cache.lock();
        let Cache { inodes, serials, .. } = &mut *cache;
        let evicted: Vec<_> = inodes
            .extract_if(|_, (inode, used)| Arc::strong_count(inode) == 1 && matches(inode, *used))
            .collect();
        serials.retain(|_, handle| inodes.contains_key(handle));
        drop(cache);
        // Closing a removed file frees its blocks, which takes time.
        drop(evicted);
    }

    pub fn sweep(&self) {
        self.evict(|inode, used| used.elapsed() > grace() && (self.has_kernel_handles || !inode.is_linked()));
    }
}
