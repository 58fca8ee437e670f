//! One replicated table of small versioned records, with compare-and-set and watch. Its users share it by key prefix.
//!
//! [`Records`] is the pure state machine, and [`Table`] a node's access to it. Until the first commit there is no thread, file
//! or message. After it, every node keeps a copy, which the leader's notices keep current; an idle table sends no notices.
//!
//! Invariant: a version is never used twice, so a condition on a record fails after any change of it, even if it was deleted
//! and created again.

mod notices;
mod state;
mod table;
mod transaction;

pub use state::{Changes, Record, Records, TABLE_BYTES_MAX};
pub use table::{Error, Table};
pub use transaction::{Refusal, Transaction, Version};

/// The directory of a node's replica, in its state directory.
pub const DIRECTORY: &str = "records";
