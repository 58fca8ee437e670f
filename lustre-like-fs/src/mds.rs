//! The metadata server: the namespace and the file locks of the whole cluster, on the leader of a Raft group.
//!
//! [`Namespace`] is the core. It reads and changes records of a [`store::Store`], uses no clock, socket or thread, and makes
//! each request one atomic batch. `coordinator` adds the clients' cache locks. `server` runs requests one at a time on an
//! `overlay`, whose batches `replica` replicates. `copies` tells which copies of an object are current, `registration` and `reports`
//! which stores are in service. `file_groups` and `file_lists` tell which files a store has. `rebuild` restores missing
//! copies, `scrubber` finds damaged ones, `health` sums it all up, and `background` does the remaining work that
//! involves object servers. `trash` expires removed files, `snapshots` takes and removes snapshots, and `saved` reads
//! the records as they have them.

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
mod registration;
pub(crate) mod replica;
mod scrubber;
#[doc(hidden)]
pub mod server;
mod snapshots;
pub mod store;
pub(crate) mod stores;
mod trash;
mod upgrade;

#[doc(hidden)]
pub use crate::compat::mds::*;
pub use crate::model::record;
pub use crate::namespace::Namespace;
