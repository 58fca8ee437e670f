//! What the filesystem consists of: ids, layouts, records, the placement of copies, and errors. It does no I/O.

pub mod checksum;
pub mod error;
mod files;
pub mod layout;
#[allow(missing_docs, reason = "only hidden aliases export it")]
mod objects;
pub mod quota;
mod racks;
pub mod record;
mod snapshot_id;
mod store_number;
pub mod topology;

pub use error::Error;
pub(crate) use error::failed;
pub use files::*;
pub use objects::*;
pub use racks::*;
pub use snapshot_id::*;
pub use store_number::*;
