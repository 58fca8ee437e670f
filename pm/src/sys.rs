//! Safe wrappers of raw system calls: all the unsafe code of process management, except that of a task's
//! launch between fork and exec.
//!
//! Invariant: no function here has a contract that a safe caller could break, and each `unsafe` block states why it is sound.
//! This module holds no policy.

pub(crate) mod affinity_hook;
pub(crate) mod clock_hook;
pub mod clone;
pub mod credential_helper;
pub(crate) mod device_filter;
pub(crate) mod inject;
#[doc(hidden)]
pub mod isolation;
pub(crate) mod kernel_file;
pub(crate) mod limits;
pub mod memory;
pub mod mount;
pub mod native;
pub mod notify;
pub(crate) mod null;
pub(crate) mod objects;
pub mod pending_calls;
pub mod pidfd;
pub mod pidfd_proxy;
pub(crate) mod pipe;
pub mod placeholder;
pub mod ptrace;
pub mod receive_slot;
pub mod restorer;
pub(crate) mod ring;
pub mod schedule;
pub mod seccomp;
pub(crate) mod seek_hook;
pub mod session;
pub mod signal;
pub mod socket;
pub(crate) mod staging;
pub(crate) mod stat_hook;
pub mod stream;
pub(crate) mod userfault;
pub mod wait;

#[doc(hidden)]
pub use crate::compat::sys::*;
