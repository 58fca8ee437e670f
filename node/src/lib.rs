//! The composition root: the daemons, the supervisor, the local cluster and the `ssi` command line.
//!
//! Only this crate depends on all others. It holds no protocol logic: it reads configuration, opens sockets, wires the parts
//! together and provides the user interface.
//!
//! Entry points: [`cli::Cli`] is the command line, [`daemon`] the two daemons, and [`supervisor`] the process that keeps them
//! running. This does what `ssi nodes` does:
//!
//! ```no_run
//! let exit_code = node::cli::Cli::read(vec!["ssi".into(), "nodes".into()]).run()?;
//! # Ok::<(), node::Error>(())
//! ```

mod adapters;
#[doc(hidden)]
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
mod owner;
mod path_test;
mod programs;
mod protection;
mod rails;
mod rdma_details;
pub mod setup;
#[doc(hidden)]
pub mod shadow;
mod stderr;
pub mod supervisor;
#[doc(hidden)]
pub mod sys;
mod units;
mod utilisation;

pub use error::Error;

#[doc(hidden)]
pub use crate::compat::root::*;
