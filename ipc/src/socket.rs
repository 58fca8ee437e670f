//! Unix sockets. A *relay* is bound to the socket's inode on the client's node, whose kernel checks the permission.

mod address;
mod connection;
mod endpoint;
mod flow;
mod messages;
mod relay;
mod relay_rules;
mod removals;
mod resets;
mod substitute;
mod terminal;
mod terminal_state;

pub use address::open_address;
pub use relay::{RelayTable, relay};
pub use removals::Removals;
