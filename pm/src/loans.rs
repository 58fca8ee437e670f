//! What the `forwarder` crate needs in order to serve loans: the mover's protocol, and how a process uses a file.

pub use crate::migrate::file_use::{FileUse, shared_mappings};
pub use crate::wire::loans::*;
