//! The top of /cluster, which needs no other node. `ssid` answers for it until a process looks up a `dev`.
//!
//! `nodeN` is a link to the unlisted directory `.nodeN`. Forwarded devices look like regular files, and this keeps programs that
//! walk the whole tree, such as `tar` and `grep -r`, from reading them.

use base::NodeId;
use fuse::{Attr, DirBuffer, EntryOut, Errno, FileType, Operation, Request, StatFs};
use membership::View;
use std::time::Duration;

pub const PATH: &str = "/cluster";
pub const SOURCE: &str = "ssi-cluster";
/// The ids of forwarded inodes stay below this bit.
const KIND_SHIFT: u32 = 60;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FixedInode {
    Root,
    Link(NodeId),
    Directory(NodeId),
    /// The root of that node's tree of devices.
    Devices(NodeId),
}

impl FixedInode {
    pub fn of(id: u64) -> Option<FixedInode> {
        let node = NodeId(id as u32);
        match id >> KIND_SHIFT {
            1 => Some(FixedInode::Link(node)),
            2 => Some(FixedInode::Directory(node)),
            3 => Some(FixedInode::Devices(node)),
            _ => (id == fuse::ROOT_ID).then_some(FixedInode::Root),
        }
    }

    fn attributes(self) -> Attr {
        let (kind, number, mode) = match self {
            FixedInode::Root => (0, 1, libc::S_IFDIR | 0o555),
            FixedInode::Link(node) => (1, node.0, libc::S_IFLNK | 0o777),
            FixedInode::Directory(node) => (2, node.0, libc::S_IFDIR | 0o555),
            FixedInode::Devices(node) => (3, node.0, libc::S_IFDIR | 0o755),
        };
        Attr { ino: kind << KIND_SHIFT | u64::from(number), mode, nlink: 1, ..Attr::default() }
    }

    fn children(self, view: &View) -> Vec<(String, FixedInode)> {
        let both = |node: NodeId| {
            [
                (format!("node{node}"), FixedInode::Link(node)),
                (format!(".node{node}"), FixedInode::Directory(node)),
            ]
        };
        match self {
            FixedInode::Root => view.nodes.iter().flat_map(|node| both(node.node_id())).collect(),
            FixedInode::Directory(node) => vec![("dev".into(), FixedInode::Devices(node))],
            _ => Vec::new(),
        }
    }

    /// Answers a request for this inode. Returns the inode that it has looked up.
    pub fn answer(self, Request { operation, reply, .. }: Request, view: &View) -> Option<FixedInode> {
        match (operation, self) {
            (Operation::Lookup { name }, _) => {
                match self.children(view).iter().find(|child| name == *child.0) {
                    Some(&(_, child)) => {
                        let attr = child.attributes();
                        reply.entry(&EntryOut { nodeid: attr.ino, attr, ..EntryOut::default() });
                        return Some(child);
                    }
                    None => reply.error(Errno::NOENT),
                }
            }
            (Operation::GetAttr { .. }, _) => reply.attr(&self.attributes(), Duration::MAX),
            (Operation::ReadLink, FixedInode::Link(node)) => reply.data(format!(".node{node}").as_bytes()),
            (Operation::OpenDir { .. }, _) => reply.opened(0, 0),
            (Operation::ReadDir { offset, size, .. }, _) => {
                let listed = self.children(view).into_iter().filter(|child| !child.0.starts_with('.'));
                let all = [(".".into(), self), ("..".into(), FixedInode::Root)].into_iter().chain(listed);
                let mut buffer = DirBuffer::new(size);
                for (next, (name, child)) in (1..).zip(all).skip(offset as usize) {
                    let attr = child.attributes();
                    if !buffer.add(attr.ino, next, FileType::of_mode(attr.mode), name.as_ref()) {
                        break;
                    }
                }
                reply.directory(&buffer);
            }
            (Operation::StatFs, _) => {
                reply.statfs(&StatFs { bsize: 4096, namelen: 255, ..StatFs::default() })
            }
            // There is nothing to sync.
            (Operation::GetXattr { name, size: 0 }, _) if name == crate::SYNC_ATTRIBUTE => {
                reply.xattr_size(0)
            }
            (Operation::GetXattr { .. }, _) => reply.error(Errno::NODATA),
            (Operation::ListXattr { size: 0 }, _) => reply.xattr_size(0),
            (Operation::ListXattr { .. } | Operation::ReleaseDir { .. }, _) => reply.empty(),
            _ => reply.error(Errno::PERM),
        }
        None
    }
}
