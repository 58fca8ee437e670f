//! The kernel's FUSE protocol, served on a descriptor that another process opened, mounted and holds.
//!
//! ```text
//!   ssi-init: mount() ──── descriptor ────> daemon: Session::adopt() ── Request ──> Filesystem
//!                                              ^                                        │
//!                          kernel <────────────┴────────────── Reply <──────────────────┘
//! ```
//!
//! This crate has the layouts ([`abi`]), their decoding ([`Operation`]), the handshake ([`NegotiatedParams`]) and the threads that read the
//! device ([`Session`]). It knows nothing about file contents.
//!
//! Invariants: every request that the kernel waits for is answered exactly once: by the filesystem, or with EIO if its [`Reply`]
//! is dropped. A mount outlives the daemon that serves it: the next daemon adopts the descriptor, and finds the unanswered
//! requests in the journal ([`Config::journal`]). A request that does not decode gets EIO, never a panic.
//!
//! Entry points: [`mount()`] makes a mount, and a [`Session`] passes its requests to a [`Filesystem`]. This one refuses all:
//!
//! ```no_run
//! struct Refusing;
//! impl fuse::Filesystem for Refusing {
//!     fn handle(&self, request: fuse::Request) {
//!         request.reply.error(fuse::Errno::NOSYS);
//!     }
//! }
//!
//! fn serve(device: std::os::fd::OwnedFd, config: fuse::Config) -> Result<(), fuse::Error> {
//!     fuse::Session::adopt(device, None, std::sync::Arc::new(Refusing), config)?.run(4)
//! }
//! ```

pub mod abi;
mod append_flag;
mod compat;
mod decode;
mod directory;
mod error;
mod handshake;
mod journal;
mod markers;
mod mounting;
mod notify;
mod operation;
mod polling;
mod reply;
mod retained;
mod rollbacks;
mod session;
mod thread_call;
mod thread_status;

pub use abi::{init_flags, open_flags};
#[doc(hidden)]
pub use append_flag::declines_append;
pub use directory::{DirBuffer, FileType};
pub use error::Error;
pub use handshake::{Config, NegotiatedParams};
pub use journal::{Slot, StateArea, new_journal};
pub use mounting::{MountOptions, mount, mount_as};
pub use notify::Notifier;
pub use operation::{ForgetEntry, Header, Lock, Operation, SetAttr, SetTime, Timestamp};
#[doc(hidden)]
pub use polling::AdaptivePolling;
pub use reply::{Attr, EntryOut, Reply, StatFs};
pub use retained::RetainedWrite;
#[doc(hidden)]
pub use rollbacks::Rollbacks;
pub use rustix::io::Errno;
pub use session::{Filesystem, InheritedState, ReceiveOutcome, Request, Session, StopHandle};
#[doc(hidden)]
pub use thread_call::{CallReader, ThreadCall};
#[doc(hidden)]
pub use thread_status::ThreadStatus;

#[doc(hidden)]
pub use crate::compat::root::*;

/// The node id of the root of every mount.
pub const ROOT_ID: u64 = 1;
