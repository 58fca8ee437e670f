//! Errors in user input, peer messages, configuration and client connections.

use std::ops::RangeInclusive;
use std::path::PathBuf;

/// An error other than a refused lock request, which is a [`crate::Refusal`].
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A resource name is empty or too long.
    #[error("a resource name has {length} bytes: it must have 1 to 64")]
    NameLength {
        /// The name's length in bytes.
        length: usize,
    },
    /// A limit of a table is zero, or larger than its ids can count.
    #[error("{name} = {value} is out of range: it must be 1 to {most}")]
    Limit {
        /// The setting's name.
        name: &'static str,
        /// The configured value.
        value: u32,
        /// The largest allowed value.
        most: u32,
    },
    /// A peer sent a malformed message.
    #[error("malformed message from another node's lock manager: {0}")]
    Wire(&'static str),
    /// A peer uses an unsupported protocol version.
    #[error(
        "another node's lock manager uses protocol version {spoken}, this one {} to {}: locks between the two \
            wait until one is upgraded",
        known.start(),
        known.end()
    )]
    Version {
        /// The peer's version.
        spoken: u8,
        /// The versions that this node supports.
        known: RangeInclusive<u8>,
    },
    /// A standalone lock manager cannot create its endpoint.
    #[error("start a lock manager without a cluster: {0}")]
    Alone(String),
    /// A thread cannot be started.
    #[error("start the lock manager's thread: {0}")]
    Thread(std::io::Error),
    /// The lock manager's socket does not accept connections.
    #[error("no lock manager answers at {}: {source} (is the node started? is this inside the cluster, or is SSI_DLM_SOCKET set?)", path.display())]
    NoServer {
        /// The socket's path.
        path: PathBuf,
        /// The connect error.
        source: std::io::Error,
    },
    /// The lock manager refuses a call.
    #[error("the lock manager refused the request: {}", crate::client::status::describe(*status))]
    Refused {
        /// A code from [`crate::client::status`].
        status: u32,
    },
    /// The connection to the lock manager failed.
    #[error("the connection to the lock manager failed and its locks are lost: {0}")]
    Broken(std::io::Error),
}
