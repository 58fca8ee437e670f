//! Errors of the verbs layer.
//!
//! Invariant: a message names the device or the limit, the attempted action, and the remedy.

use std::io;
use std::net::IpAddr;

/// An error of the verbs layer.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// This machine has no library, no kernel support or no device.
    #[error("RDMA verbs are not available here: {why}")]
    Unavailable {
        /// What is missing, and what to install.
        why: String,
    },
    /// A request to the library or the kernel failed.
    #[error("RDMA device {device}: cannot {action}: {source}")]
    Device {
        /// The device's kernel name.
        device: String,
        /// The attempted action.
        action: &'static str,
        /// The underlying error.
        source: io::Error,
    },
    /// No port of the device carries the address.
    #[error(
        "RDMA device {device} has no port with the address {address}: give the address to its network interface"
    )]
    NoAddress {
        /// The device's kernel name.
        device: String,
        /// The requested address.
        address: IpAddr,
    },
    /// No port was found for a listening address.
    #[error("no RDMA port for {address}: {why}")]
    NoPort {
        /// The listening address.
        address: IpAddr,
        /// The reason and the remedy.
        why: String,
    },
    /// The device lacks something that links need.
    #[error("RDMA device {device} has no {what}")]
    Unsupported {
        /// The device's kernel name.
        device: String,
        /// The missing feature.
        what: &'static str,
    },
    /// Memory could not be pinned under a finite `RLIMIT_MEMLOCK`.
    #[error(
        "RDMA device {device}: cannot register memory: the memlock limit is {limit_kib} KiB; start the node with \
         `ulimit -l unlimited` (systemd: LimitMEMLOCK=infinity)"
    )]
    Memlock {
        /// The device's kernel name.
        device: String,
        /// The soft limit.
        limit_kib: u64,
    },
    /// A range of a region that is out of bounds or misaligned.
    #[error("bytes {offset}..{offset}+{length} are no usable part of a region of {size} bytes")]
    Outside {
        /// The range's offset.
        offset: usize,
        /// The range's length in bytes.
        length: usize,
        /// Length of the region.
        size: usize,
    },
    /// The region has been deregistered.
    #[error("the memory region has been revoked")]
    Revoked,
    /// A limit of the device or the queue pair is exceeded.
    #[error("{what}: {value} exceeds the limit of {limit}")]
    TooMuch {
        /// The limited resource.
        what: &'static str,
        /// The requested amount.
        value: usize,
        /// The maximum.
        limit: usize,
    },
    /// The send queue has no room: wait for completions.
    #[error("the send queue of {capacity} requests is full")]
    Full {
        /// The queue's depth.
        capacity: u32,
    },
    /// The device refused a request in the midst of a batch.
    #[error("RDMA device {device}: took {taken} requests and refused the next: {source}")]
    Post {
        /// The device's kernel name.
        device: String,
        /// Requests of the batch that were posted.
        taken: usize,
        /// The underlying error.
        source: io::Error,
    },
}
