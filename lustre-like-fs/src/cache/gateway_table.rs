//! What a mount knows of the NFS servers on its node. It is a part of the cache's log, so the next daemon has it too.

use crate::model::LockOwner;
use crate::namespace::put_or_remove;
use prost::Message;
use std::collections::BTreeMap;

/// As a change, an entry with the default value removes one. A server's handles are removed with it.
#[derive(Clone, PartialEq, Message)]
pub struct GatewayTable {
    /// By the number of the handle through which the server has registered.
    #[prost(btree_map = "uint64, message", tag = "1")]
    pub servers: BTreeMap<u64, Server>,
    /// By the handle's number.
    #[prost(btree_map = "uint64, message", tag = "2")]
    pub handles: BTreeMap<u64, ServerHandle>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct Server {
    #[prost(uint32, tag = "1")]
    pub pid: u32,
    /// The owner of its locks, without an id.
    #[prost(message, required, tag = "2")]
    pub owner: LockOwner,
}

/// A file that a server has open for writing, or has locked.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct ServerHandle {
    #[prost(fixed64, tag = "1")]
    pub server: u64,
    #[prost(uint64, tag = "2")]
    pub ino: u64,
    #[prost(bool, tag = "3")]
    pub has_written: bool,
    #[prost(bool, tag = "4")]
    pub has_locked: bool,
}

impl GatewayTable {
    pub fn apply(&mut self, change: GatewayTable) {
        for (id, server) in change.servers {
            put_or_remove(&mut self.servers, id, (server.pid != 0).then_some(server));
            self.handles.retain(|_, handle| self.servers.contains_key(&handle.server));
        }
        for (number, handle) in change.handles {
            put_or_remove(
                &mut self.handles,
                number,
                self.servers.contains_key(&handle.server).then_some(handle),
            );
        }
    }
}
