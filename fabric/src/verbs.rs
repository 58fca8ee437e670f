//! RDMA verbs: safe wrappers of libibverbs.so.1, which is loaded at run time, and the links built on them.
//!
//! The wrappers own devices, their queues and their registered memory, and contain no policy for frames, credit, rails or
//! polling. A machine without library, kernel support or device gets `Error::Unavailable`.
//!
//! Invariant: a safe caller cannot violate the contract of any function here. A device accesses memory only through a
//! registration, which keeps the memory alive until the kernel has confirmed deregistration (`memory.rs`); every object keeps
//! alive what it was created on (queue pair -> queues -> domain -> device).
//!
//! ```text
//!  Device -- ProtectionDomain -+- MemoryRegion (local, remote key)        requests: post -> sequence numbers
//!    |                         +- SharedReceiveQueue (slots) <--+         completions: poll -> WorkId::Send{sequence},
//!    +------ CompletionQueue (descriptor) <---- QueuePair ------+                              WorkId::Receive -> Received
//! ```

mod adapter;
mod attached;
mod completion;
mod connection;
mod device;
mod discovery;
mod encryption;
mod error;
mod event;
mod ffi;
mod library;
mod link;
mod memory;
mod pending;
mod pool;
mod port;
mod probe;
mod queue_pair;
mod receive;
mod receive_share;
mod request;
mod selection;
mod send;
mod srq;
mod tuning;
mod worker;

pub use adapter::{Adapter, EventSummary};
pub use completion::{
    COMPLETIONS_MAX, Completion, CompletionBuffer, CompletionError, CompletionQueue, WorkId,
};
pub use connection::{QueuePairAddress, QueuePairState};
pub use device::{AtomicScope, Device, DeviceLimits};
pub(crate) use discovery::{discover, fingerprint};
pub use error::Error;
pub use event::DeviceEvent;
pub use link::VerbsLink;
pub use memory::{MemoryRegion, ProtectionDomain, RemoteAccess, RemoteAddress, ScatterGatherEntry};
pub use pending::PendingConnection;
pub use port::{AddressKind, Mtu, PortAddress, PortStatus};
pub use probe::{Capabilities, probe};
pub use queue_pair::{QueuePair, QueuePairConfig};
#[cfg(fuzzing)]
pub use receive::VerbsReceiver;
pub use request::{DataSource, Operation, WorkRequest};
pub use srq::{REPOST_BATCH, ReceivedMessage, SharedReceiveQueue};
pub(crate) use tuning::ServingThread;
pub(crate) use worker::{DropLater, Job, Worker};

#[doc(hidden)]
pub use crate::compat::verbs::*;

/// The size of a link's largest RDMA message, and of a receive buffer.
const SLOT_BYTES: usize = 8 << 10;
