//! Everything of process management that Rust cannot check: raw system calls behind safe functions.
//!
//! Invariant: no function here has a contract that a safe caller could break; each `unsafe` block names what
//! makes it sound. Nothing here decides anything.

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
