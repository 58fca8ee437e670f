//! A simulated network: endpoints of one process, in virtual time, with faults. The same seed gives the same run.
//!
//! ```text
//!   endpoint.call -> engine -> SimLink.push -> | SimWire: due time, order, faults | -> SimLink.receive -> engine -> service
//!                                                   ^ the only clock
//! ```
//!
//! The engine, the sessions and the transfers are those of real endpoints; only links and time are simulated. [`Network::run`]
//! polls futures until none can proceed, then advances the clock to the next event. The runtimes of higher layers work on these
//! endpoints unchanged, as long as they also take their time from the network ([`Network::sleep`]).
//!
//! Invariant: nothing here depends on real time, system randomness, or hash order.

mod link;
mod network;
mod reachability;
#[cfg(test)]
pub(crate) mod shard_tests;
mod wire;

pub use network::Network;
pub use wire::FaultSettings;

pub(crate) use link::SimLink;
pub(crate) use reachability::Path;
pub(crate) use wire::{ConnectionEnd, SimEvent, SimWire};

#[doc(hidden)]
pub use crate::compat::sim::*;
