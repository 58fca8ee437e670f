//! The composition root: the daemons, the keeper, the local cluster, and `ssi`, the command line.
//!
//! Only this crate knows every other one. It decides nothing that a core below could decide: it reads configuration,
//! opens sockets, wires the parts together and talks to people.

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
