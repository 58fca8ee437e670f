//! One replicated table of small versioned records, with compare-and-set and watch. Its users share it by key prefix.
//!
//! [`Records`] is the pure state machine, and [`Table`] a node's access to it. Until the first commit there is no thread, file
//! or message. After it, every node keeps a copy, which the leader's notices keep current; an idle table sends no notices.
//!
//! Invariant: a version is never used twice, so a condition on a record fails after any change of it, even if it was deleted
//! and created again.
//!
//! Entry points: [`Table::start`], and then [`Table::read`], [`Table::commit`] and [`Table::watch`]. This writes a record,
//! unless another node has changed it since the read:
//!
//! ```no_run
//! async fn greet(table: &records::Table) -> Result<(), records::Error> {
//!     let seen = table.read().await?.version("example/greeting");
//!     let mut transaction = records::Transaction::default();
//!     transaction.put("example/greeting", seen, &"hello".to_owned());
//!     table.commit(transaction).await
//! }
//! ```

mod notices;
mod state;
mod table;
mod transaction;

pub use state::{Changes, Record, Records, TABLE_BYTES_MAX};
pub use table::{Error, Table};
pub use transaction::{Refusal, Transaction, Version};

/// The directory of a node's replica, in its state directory.
pub const DIRECTORY: &str = "records";
