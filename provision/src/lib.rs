//! What a cluster installs once for all its nodes. docs/design/provision.md describes the design.
//!
//! Each part keeps one [`Setting`] in the table of records. Commands change it by compare-and-set, and every `ssid` follows it.
//!
//! Entry points: [`start`] in `ssid`, and [`Client`] for commands. This reads the cluster's accounts:
//!
//! ```no_run
//! use provision::accounts::Accounts;
//!
//! fn accounts(sockets: admin::SocketPaths) -> Result<Accounts, provision::Error> {
//!     provision::Client(sockets).get()
//! }
//! ```

pub mod accounts;
mod client;
mod daemon;
mod error;
mod inquiry;
pub mod netboot;
pub mod root;
mod system;
pub mod time;
mod wire;

pub use client::{Client, Setting};
pub use daemon::{Config, start};
pub use error::Error;
pub use wire::NodeReport;
