//! Safe wrappers of raw system calls: all the unsafe code of process management.
//!
//! Invariant: no function here has a contract that a safe caller could break, and each `unsafe` block states why it is sound.
//! This module holds no policy.

pub(crate) mod clock_hook;
pub mod clone;
pub mod deputy;
pub mod doorstep;
pub(crate) mod inject;
pub mod kin;
pub mod ledger;
pub mod memory;
pub mod mount;
pub mod native;
pub mod notify;
pub mod pidfd;
pub mod ptrace;
pub mod schedule;
pub mod seccomp;
pub mod session;
pub mod signal;
pub mod socket;
pub(crate) mod stat_hook;
pub mod stream;
pub mod task;
pub mod vessel;
pub mod wait;
pub mod watch;
