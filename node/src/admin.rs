//! The server side of the admin protocol. The `admin` crate has the messages and the client.

pub(crate) mod flush;
pub mod server;
