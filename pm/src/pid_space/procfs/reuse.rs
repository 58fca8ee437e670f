//! Keeps requests from reaching a later process with the same pid.
//!
//! A request's inode is first resolved to the start time of its process, and what was read is confirmed against that
//! afterwards. A mismatch is ESTALE, after which the kernel resolves a path again, because the process may only have
//! moved.
//!
//! The files of a local process are cached links, whose use causes no request. But the kernel asks for a directory's
//! expired attributes before it resolves any name in it, so these attributes guard the links.

use super::binding::{BoundInode, InodeNumber, StartSource};
use super::inode::{ProcInode, StartTime};
use super::listing;
use super::tree::ProcTree;
use fuse::{EntryOut, Errno, ForgetEntry, Header, Notifier};
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::sync::OnceLock;
use std::time::Duration;

/// What inode numbers cannot tell.
#[derive(Default)]
pub(crate) struct ReuseGuards {
    pub(super) notifier: OnceLock<Notifier>,
    /// The start time for each salted link that the kernel has. It looks one up before each use.
    links: Mutex<HashMap<u64, StartTime>>,
    /// The open directories of local processes, as inode number and handle.
    open: Mutex<BTreeSet<(u64, u64)>>,
}

impl ReuseGuards {
    pub(super) fn looked_up(&self, inode: BoundInode) {
        if inode.node.is_salted() {
            self.links.lock().insert(inode.id(), inode.start);
        }
    }

    pub(super) fn forget(&self, forgotten: &[ForgetEntry]) {
        let mut links = self.links.lock();
        forgotten.iter().for_each(|entry| _ = links.remove(&entry.nodeid));
    }

    pub(super) fn closed(&self, id: u64, fh: u64) {
        self.open.lock().remove(&(id, fh));
    }

    fn is_open(&self, id: u64) -> bool {
        self.open.lock().range((id, 0)..=(id, u64::MAX)).next().is_some()
    }
}

fn guards_links(node: ProcInode) -> bool {
    matches!(node, ProcInode::Local { .. } | ProcInode::LocalTasks { .. } | ProcInode::LocalTask { .. })
}

impl ProcTree {
    /// The inode of a request. Fails if its process is known to be gone.
    pub(super) async fn resolve(&self, number: InodeNumber, header: &Header) -> Result<BoundInode, Errno> {
        let inode = match number.process() {
            None if number.outline.is_salted() => {
                let start = self.guards.links.lock().get(&header.nodeid).copied();
                start.map(|start| BoundInode { node: number.outline, start })
            }
            None => Some(BoundInode { node: number.outline, start: StartTime::Unknown }),
            Some((pid, StartSource::Local)) => number.bind(self.local.start_time(pid).ok_or(Errno::SRCH)?),
            Some((pid, StartSource::Remote)) => {
                match number.bind(self.foreign.start_time(pid, header).await?) {
                    // The reader's scan may be older than the inode.
                    None => number.bind(self.foreign.current_start_time(pid, header).await?),
                    inode => inode,
                }
            }
        };
        inode.ok_or(Errno::STALE)
    }

    /// Fails unless the local process or shadow that `inode` is bound to still has its pid.
    pub(super) fn confirm_local(&self, inode: BoundInode) -> Result<(), Errno> {
        let (Some(pid), StartTime::Local(_)) = (inode.node.pid(), inode.start) else { return Ok(()) };
        inode.start.confirm(self.local.start_time(pid).ok_or(Errno::SRCH)?)
    }

    /// Makes the kernel ask before each use of a directory that has been opened.
    pub(super) fn guard_directory(&self, node: ProcInode, fh: u64, header: &Header) {
        // `ps -L` keeps `task` open while it reads the files of all threads, and would pay a request for each.
        let lists_threads = matches!(node, ProcInode::LocalTasks { .. }) && self.foreign.is_scanning(header);
        if guards_links(node) && !lists_threads {
            self.guards.open.lock().insert((header.nodeid, fh));
            let _ = self.guards.notifier.get().map(|kernel| kernel.invalidate_attributes(header.nodeid));
        }
    }

    /// An inode's entry. Attributes that guard links are cached only for a full scan, and only while the directory is
    /// not open.
    pub(super) fn entry(&self, inode: BoundInode, (uid, gid): (u32, u32), header: &Header) -> EntryOut {
        let mut entry = EntryOut { nodeid: inode.id(), ..listing::entry(inode.node, uid, gid) };
        entry.attr.ino = entry.nodeid;
        if guards_links(inode.node)
            && (self.guards.is_open(entry.nodeid) || !self.foreign.is_scanning(header))
        {
            entry.attr_valid = Duration::ZERO;
        }
        entry
    }

    /// An entry in the listing of `parent`. One whose start time only a lookup can find has no node id, so that the
    /// kernel keeps what it has cached.
    pub(super) fn listed(
        &self,
        parent: BoundInode,
        node: ProcInode,
        owner: (u32, u32),
        header: &Header,
    ) -> EntryOut {
        let inherited = if node.pid() == parent.node.pid() { parent.start } else { StartTime::Unknown };
        let start = node.process().map_or(inherited, |(_, own)| own);
        let mut entry = self.entry(BoundInode { node, start }, owner, header);
        if node.is_salted() || node.pid().is_some() && start == StartTime::Unknown {
            entry.nodeid = 0;
        }
        if self.hiding.level > 0 {
            entry.entry_valid = Duration::ZERO;
        }
        entry
    }
}
