//! Load sampling, placement and levelling.
//!
//! Each node samples its own load and gossips it to the others. The table of all samples drives [`Handle::fastnode`],
//! [`placement`] and [`Handle::level`].
//!
//! Invariant: load compares the processes of a *node view* (the node's namespaces) with the cores and memory that the node *offers*; other
//! processes on the machine are ignored. A decision is a pure function of the table and the membership view.
//!
//! ```text
//!  view's procfs --stats--> Sampler --Sample--> LoadTable <--SampleBatch-- other nodes
//!                              every 500 ms       |
//!                                                 +--> loads, fastnode, placement
//! ```
//!
//! Entry points: [`LoadLevel::start`] in `ssid`, which returns the [`Handle`], and [`placement()`] for a job's ranks:
//!
//! ```no_run
//! fn least_loaded(loads: &loadlevel::Handle, here: base::NodeId) -> base::NodeId {
//!     loads.fastnode().unwrap_or(here)
//! }
//! ```

mod compat;
mod error;
mod gossip;
mod idle;
mod leveller;
mod local_io;
mod placement;
mod policy;
mod procfs;
mod runtime;
mod sampler;
#[cfg(test)]
mod simulation;
mod table;
mod wire;

pub use error::Error;
pub use leveller::{PROGRAMS_PROPERTY, SWITCH_PROPERTY};
pub use placement::{PlacementDemand, RANKS_MAX, place, placement};
pub use runtime::{Config, Handle, INTERVAL, LoadLevel};
pub use sampler::{ProcessStat, Sampler};
pub use table::{LoadTable, NodeLoad, STALE_AFTER, cost};
pub use wire::{Sample, SampleBatch};

#[doc(hidden)]
pub use crate::compat::root::*;
