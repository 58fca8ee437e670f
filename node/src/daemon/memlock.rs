//! Tells `ssi doctor` how much memory the node's jobs may lock. They inherit the hard limit that the node was started
//! with, which a shell cannot see.

use admin::SocketPaths;
use rustix::process::{Resource, getrlimit};
use service::Duplicate;
use service::local::{Access, Registry};
use std::time::Duration;

const SERVICE: &str = "memlock";
const TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct MemlockLimit {
    /// Absent if there is no limit.
    #[prost(uint64, optional, tag = "1")]
    pub bytes: Option<u64>,
}

pub fn serve(registry: &Registry) -> Result<(), Duplicate> {
    registry.register(SERVICE, Access::Anyone, |connection| {
        connection.reply_to_each(|()| async { MemlockLimit { bytes: getrlimit(Resource::Memlock).maximum } })
    })
}

/// Fails if the node does not run, or runs an older release.
pub fn fetch(sockets: &SocketPaths) -> std::io::Result<MemlockLimit> {
    let mut client = base::Client::open(&sockets.admin_socket(), SERVICE)?;
    client.set_timeout(Some(TIMEOUT))?;
    client.call(&())
}
