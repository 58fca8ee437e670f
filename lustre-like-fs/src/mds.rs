//! The metadata server: the namespace and the file locks of the whole cluster, on one node.
//!
//! [`Namespace`] is the core. It reads and changes records of a [`store::Store`], uses no clock, socket or thread, and makes
//! each request one atomic batch. `coordinator` adds the clients' cache locks. `server` runs requests one at a time, and `background` does the work that involves object
//! servers.

pub(crate) mod background;
pub(crate) mod change;
pub(crate) mod coordinator;
mod lock_table;
pub mod namespace;
mod queue;
pub mod record;
pub(crate) mod server;
pub mod store;
mod upgrade;
mod waiters;

pub(crate) mod ops {
    pub mod acl;
    mod attributes;
    mod create;
    mod execute;
    mod inline;
    pub mod locks;
    mod lookup;
    mod objects;
    mod open;
    mod remove;
    pub mod rename;
    mod xattr;
}

pub use namespace::Namespace;
