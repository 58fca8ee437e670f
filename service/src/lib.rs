//! What a cluster service is built from: a name on the daemon's socket ([`local`]), calls between daemons ([`rpc`]), and a
//! state machine that is replicated by Raft ([`Group`]). A service gets all three from its daemon's [`Context`].
//!
//! `docs/design/services.md` builds one step by step.

mod context;
pub mod group;
mod leader_search;
pub mod local;
pub mod numbers;
pub mod rpc;

pub use context::{Context, Duplicate};
pub use group::{Group, Leader, Replicated};
pub use leader_search::{LeaderSearch, LeaderSearchReply};
