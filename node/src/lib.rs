//! The composition root: the daemons, the supervisor, the local cluster and the `ssi` command line.
//!
//! Only this crate depends on all others. It holds no protocol logic: it reads configuration, opens sockets, wires the parts
//! together and provides the user interface.

pub mod capture;
pub mod cli;
mod client;
mod compat;
pub mod config;
pub mod daemon;
mod durable;
pub mod error;
pub mod local;
mod monitor;
mod mounts;
mod path_test;
mod programs;
mod protection;
pub mod setup;
pub mod shadow;
mod stderr;
pub mod supervisor;
pub mod sys;
mod units;

pub use error::Error;

#[doc(hidden)]
pub use crate::compat::root::*;
