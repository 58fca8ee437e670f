//! The composition root: the daemons, the supervisor, the local cluster and the `ssi` command line.
//!
//! Only this crate depends on all others. It holds no protocol logic: it reads configuration, opens sockets, wires the parts
//! together and provides the user interface.

pub mod admin;
pub mod capture;
pub mod cli;
pub mod config;
pub mod daemon;
mod doctor;
mod durable;
pub mod error;
pub mod keeper;
pub mod local;
mod monitor;
pub mod quick;
pub mod say;
pub mod shadow;
pub mod sys;
pub mod verb;
mod view_env;
pub mod watchdog;

pub use error::Error;
