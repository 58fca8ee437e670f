//! What a cluster service is built from: a name on the daemon's socket ([`local`]), calls between daemons ([`rpc`]), and a
//! state machine that is replicated by Raft ([`Group`]). A service gets all three from its daemon's [`Context`].
//!
//! `docs/design/services.md` builds one step by step.
//!
//! The entry point is [`Context`]. This serves a call that echoes a string, and makes it:
//!
//! ```no_run
//! use std::time::Duration;
//!
//! const ECHO: fabric::ServiceId = fabric::ServiceId(0x200);
//!
//! async fn echo(context: &service::Context, node: base::NodeId) -> Result<String, Box<dyn std::error::Error>> {
//!     context.serve(ECHO, |_from, text: String| async { text })?;
//!     Ok(context.call(node, ECHO, &"hello".to_owned(), Duration::from_secs(5)).await?)
//! }
//! ```

mod context;
pub mod group;
mod leader_search;
pub mod local;
pub mod numbers;
pub mod rpc;
#[doc(hidden)]
pub mod task;

pub use context::{Context, Duplicate};
pub use group::{Group, Leader, Replicated};
pub use leader_search::{LeaderSearch, LeaderSearchReply};
