//! The server side of the admin protocol. The `admin` crate has the messages and the client.

pub(super) mod changes;
pub(super) mod handlers;
pub(super) mod history;
pub(super) mod report;
pub mod server;
pub(super) mod table;
