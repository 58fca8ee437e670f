//! Shared roots: system trees on the cluster's filesystem, of which each node view can show one in place of its host's files.

pub(crate) mod agent;
mod chroot;
pub mod helper;
mod layout;
mod manage;
mod record;
mod refusal;
mod source;
mod store;

pub use agent::Agent;
pub use manage::{Creation, Manager, choose};
pub use record::{HOST, Name, NodeRoot, Placement, Roots, Tree, TreePath, is_announced};
pub use refusal::Refusal;
pub use source::Source;
