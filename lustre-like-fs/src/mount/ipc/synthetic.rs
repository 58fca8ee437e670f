//! Inodes that only the kernel sees: [`INODE_DIRECTORY`], and the links that lead a FIFO's opener to a relay. Their node ids say
//! everything about them, so a restarted daemon answers for them too.

use super::hosting::Hosting;
use super::{BIND_PREFIX, HOST_PREFIX, INODE_DIRECTORY, has_host};
use crate::model::Error;
use crate::mount::{ReplyResult, RequestTask};
use fuse::{EntryOut, Operation};
use rustix::io::Errno;
use rustix::process::{getegid, geteuid};
use std::ffi::OsStr;
use std::time::Duration;

/// The lowest synthetic node id. A link's also has a serial number and the FIFO's inode number.
pub const DIRECTORY_ID: u64 = 1 << 63;
const INODE_BITS: u32 = 48;
const LINK_BYTES_MAX: u64 = 255;
const DIRECTORY_VALID: Duration = Duration::from_secs(3_600);

fn number_after(prefix: &str, name: &OsStr) -> Option<u64> {
    name.to_str()?.strip_prefix(prefix)?.parse().ok()
}

impl RequestTask {
    pub(in crate::mount) fn is_synthetic(&self, operation: &Operation) -> bool {
        let fuse::Header { nodeid, pid, uid, .. } = self.header;
        nodeid >= DIRECTORY_ID
            || (nodeid, pid) == (fuse::ROOT_ID, 0)
                && matches!(operation, Operation::Lookup { name } if name == INODE_DIRECTORY)
                && uid == geteuid().as_raw()
    }

    pub(in crate::mount) async fn synthetic(&self, operation: Operation) -> ReplyResult {
        let entry = match (self.header.nodeid, operation) {
            (fuse::ROOT_ID, _) => self.synthetic_entry(DIRECTORY_ID),
            (id, Operation::GetAttr { .. }) => {
                let entry = self.synthetic_entry(id);
                return Ok(Box::new(move |reply| reply.attr(&entry.attr, entry.attr_valid)));
            }
            (DIRECTORY_ID, Operation::Lookup { name }) => self.alias(number_after("", &name)).await?,
            (DIRECTORY_ID, Operation::MkNod { name, .. }) => {
                self.alias(number_after(BIND_PREFIX, &name)).await?
            }
            (_, Operation::GetXattr { name, .. }) => {
                let host = self.mount.host(number_after(HOST_PREFIX, &name).ok_or(Errno::NODATA)?).await?;
                return Ok(Box::new(move |reply| reply.data(&host.to_le_bytes())));
            }
            (id, Operation::ReadLink) => {
                let fifo = self.client().getattr(id % (1 << INODE_BITS)).await?;
                let path = self.mount.processes.relays().ok_or(Errno::IO)?.fifo_path(&fifo).await?;
                return Ok(Box::new(move |reply| reply.data(&path)));
            }
            _ => return Err(Errno::PERM.into()),
        };
        Ok(Box::new(move |reply| reply.entry(&entry)))
    }

    /// A new inode each time, because the kernel caches a link's target.
    pub(super) fn link_entry(&self, fifo: u64) -> EntryOut {
        self.synthetic_entry(DIRECTORY_ID | (self.header.unique >> 1) << INODE_BITS | fifo)
    }

    fn synthetic_entry(&self, nodeid: u64) -> EntryOut {
        let (mode, uid, attr_valid) = match nodeid {
            DIRECTORY_ID => (libc::S_IFDIR | 0o700, geteuid().as_raw(), DIRECTORY_VALID),
            // In a sticky directory, the kernel follows only the caller's own links.
            _ => (libc::S_IFLNK | 0o777, self.header.uid, Duration::ZERO),
        };
        let (gid, size) = (getegid().as_raw(), LINK_BYTES_MAX);
        let attr = fuse::Attr { ino: nodeid, mode, nlink: 1, uid, gid, size, ..fuse::Attr::default() };
        EntryOut { nodeid, attr, attr_valid, ..EntryOut::default() }
    }

    async fn alias(&self, ino: Option<u64>) -> Result<EntryOut, Error> {
        let attr = self.client().getattr(ino.ok_or(Errno::NOENT)?).await?;
        if has_host(attr.mode) { Ok(self.uncached_entry(&attr)) } else { Err(Errno::NOENT.into()) }
    }
}
