//! What the `forwarder` crate needs in order to serve loans: the mover's protocol, and how a process uses a file.

pub use crate::image::descriptors::sockets::peer_of;
pub use crate::image::memory::file_use::FileUse;
pub use crate::image::memory::file_use::shared_mappings;
pub use crate::wire::loans::*;
