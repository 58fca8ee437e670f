//! The metadata server: the namespace and the file locks of the whole cluster, on the leader of a Raft group.
//!
//! `replica` is a member of that group, with its database in [`store`]. While it leads, `server` passes each request to
//! a component, and all of them reach the [`Namespace`] through `leader`. docs/design/filesystem.md lists them.

mod administration;
mod audit;
mod block_counts;
pub(crate) mod coordinator;
mod departures;
mod leader;
pub(crate) mod log;
mod overlay;
mod placements;
mod purging;
mod quotas;
mod rebuild;
mod recovery;
mod registration;
mod removals;
pub(crate) mod replica;
mod scrubber;
#[doc(hidden)]
pub mod server;
mod snapshots;
pub mod store;
pub(crate) mod stores;
mod trash;
mod undo;
mod upgrade;

#[doc(hidden)]
pub use crate::compat::mds::*;
pub use crate::model::record;
pub use crate::namespace::Namespace;
