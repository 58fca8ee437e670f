//! The composition root: the daemons, the supervisor, the local cluster and the `ssi` command line.
//!
//! Only this crate depends on all others. It holds no protocol logic: it reads configuration, opens sockets, wires the parts
//! together and provides the user interface.

pub mod admin;
pub mod capture;
pub mod cli;
pub mod commands;
mod compat;
pub mod config;
pub mod daemon;
mod doctor;
mod durable;
pub mod error;
pub mod local;
mod monitor;
pub mod output;
pub mod quick;
pub mod shadow;
pub mod supervisor;
pub mod sys;
mod view_env;
pub mod watchdog;

pub use error::Error;

#[doc(hidden)]
pub use crate::compat::root::*;
