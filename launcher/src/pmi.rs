//! PMI-1: how the ranks of an MPI program find each other.
//!
//! Each rank speaks to its node's job agent over a socket, one line a message, and waits for each reply. The server there
//! is pure. It holds a copy of the job's key-value space, which the nodes bring up to date in a fence at each barrier.
//!
//! ```text
//!  rank                          server
//!   | cmd=init ...                 |     fresh -> joined
//!   | cmd=put kvsname= key= value= |     value= runs to the end of the line
//!   | cmd=barrier_in               |     answered when all ranks have said it (but see `barrier`)
//!   | cmd=get kvsname= key=        |     answered at once
//!   | cmd=finalize                 |     joined -> finalized
//! ```
//!
//! Invariant: whatever a rank sends, the table stays within its limits, and only that rank's job suffers.

mod barrier;
#[cfg(fuzzing)]
pub mod fuzz;
mod line;
mod mapping;
mod names;
mod server;
mod spawn;

pub use mapping::process_mapping;
pub(crate) use names::ServiceNameTable;
pub use server::{LINGER, RankPhase};
#[doc(hidden)]
pub use server::{Server, ServerAction};

#[doc(hidden)]
pub use crate::compat::pmi::*;

/// The maximum length of a key-value space's name, in bytes.
pub const KVSNAME_MAX: usize = 256;
/// The maximum length of a key, in bytes.
pub const KEY_BYTES_MAX: usize = 64;
/// The maximum length of a value, in bytes.
pub const VALUE_BYTES_MAX: usize = 1024;
/// The maximum length of a line, in bytes. A put with the longest name, key and value fits.
pub const LINE_BYTES_MAX: usize = 2048;
/// Pairs that one rank may put on average. Open MPI needs six.
pub const PAIRS_PER_RANK_MAX: usize = 64;
