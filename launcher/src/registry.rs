//! The running jobs of the cluster, and the cores that they occupy.
//!
//! A launcher registers its job with its own node's `ssid` for as long as a connection lives, and again after that daemon
//! restarts. Nothing is stored. Listing and signalling go to all nodes.
//!
//! Placement goes through one coordinator, the lowest node that is UP, so that jobs started at the same moment on different
//! nodes see each other. If it does not reply, a node places by its own knowledge: the worst outcome is a shared core.
//!
//! The launches of one batch job take turns instead: one at a time asks what the others occupy, and registers. The
//! job's lowest node that is UP hands out the turn.

mod client;
mod server;
mod wire;

pub use client::Client;
pub(crate) use client::Registration;
pub use server::Registry;
pub use wire::{JobControl, JobInfo, JobListing, NodeShare, Query, SaveStatus};

#[doc(hidden)]
pub use crate::compat::registry::*;

/// The service's name on the admin socket.
pub const SERVICE: &str = "jobs";
