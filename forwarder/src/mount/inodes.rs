//! The inodes that the kernel knows, and the servers' handles for them.

use crate::wire::Handle;
use base::NodeId;
use std::collections::HashMap;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct RemoteInode {
    /// The node of a device. Other inodes are wherever their tree is.
    pub node: Option<NodeId>,
    pub handle: Handle,
}

#[derive(Default)]
pub struct InodeTable {
    ids: HashMap<RemoteInode, u64>,
    /// With the number of the kernel's references.
    known: HashMap<u64, (RemoteInode, u64)>,
    /// What the kernel was last told.
    sizes: HashMap<u64, u64>,
    /// As `st_ino`.
    numbers: HashMap<u64, u64>,
    created: u64,
}

impl InodeTable {
    pub fn get(&self, id: u64) -> Option<RemoteInode> {
        self.known.get(&id).map(|(inode, _)| inode.clone())
    }

    pub fn id_of(&self, inode: &RemoteInode) -> Option<u64> {
        self.ids.get(inode).copied()
    }

    pub fn number(&self, id: u64) -> Option<u64> {
        self.numbers.get(&id).copied()
    }

    pub fn size(&self, id: u64) -> u64 {
        self.sizes.get(&id).copied().unwrap_or(0)
    }

    pub fn set_size(&mut self, id: u64, size: u64) {
        if self.known.contains_key(&id) {
            self.sizes.insert(id, size);
        }
    }

    /// Counts one reference, and returns the inode's id.
    pub fn remember(&mut self, inode: RemoteInode, number: u64) -> u64 {
        let id = *self.ids.entry(inode.clone()).or_insert_with(|| {
            self.created += 1;
            fuse::ROOT_ID + self.created
        });
        self.known.entry(id).or_insert((inode, 0)).1 += 1;
        self.numbers.insert(id, number);
        id
    }

    pub fn forget(&mut self, id: u64, count: u64) {
        let Some((inode, references)) = self.known.get_mut(&id) else { return };
        *references = references.saturating_sub(count);
        if *references == 0 {
            self.ids.remove(inode);
            self.known.remove(&id);
            self.sizes.remove(&id);
            self.numbers.remove(&id);
        }
    }
}
