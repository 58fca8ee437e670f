//! What can be wrong with what a user, a peer or a configuration says.

use std::ops::RangeInclusive;
use std::path::PathBuf;

/// Errors of this crate that are no answer to a request (those are [`crate::Refusal`]s).
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A resource name is empty or too long.
    #[error("a resource name has {length} bytes: it must have 1 to 64")]
    NameLength {
        /// Its bytes.
        length: usize,
    },
    /// A limit of a table is zero, or larger than its ids can count.
    #[error("{name} = {value} is out of range: it must be 1 to {most}")]
    Limit {
        /// The setting's name.
        name: &'static str,
        /// What was set.
        value: u32,
        /// What is possible.
        most: u32,
    },
    /// What a peer says is no message.
    #[error("malformed message from another node's lock manager: {0}")]
    Wire(&'static str),
    /// A peer speaks another version.
    #[error(
        "another node's lock manager uses protocol version {spoken}, this one {} to {}: locks between the two \
            wait until one is upgraded",
        known.start(),
        known.end()
    )]
    Version {
        /// What it speaks.
        spoken: u8,
        /// What this node speaks.
        known: RangeInclusive<u8>,
    },
    /// A node by itself has no endpoint.
    #[error("start a lock manager without a cluster: {0}")]
    Alone(String),
    /// A thread cannot be started.
    #[error("start the lock manager's thread: {0}")]
    Thread(std::io::Error),
    /// Nobody answers on the lock manager's socket.
    #[error("no lock manager answers at {}: {source} (is the node started? is this inside the cluster, or is SSI_DLM_SOCKET set?)", path.display())]
    NoServer {
        /// The socket.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// The lock manager refuses a call.
    #[error("the lock manager refused the request: {}", crate::client::status::words(*status))]
    Refused {
        /// Why (see [`crate::client::status`]).
        status: u32,
    },
    /// The conversation with the lock manager broke.
    #[error("the connection to the lock manager failed and its locks are lost: {0}")]
    Broken(std::io::Error),
}
