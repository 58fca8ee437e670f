//! What the filesystem consists of: ids, layouts, records, the placement of copies, and errors. It does no I/O.

pub mod checksum;
#[allow(missing_docs, reason = "only hidden aliases export it")]
mod copy_notes;
pub mod error;
mod file_state;
mod files;
mod kept_writes;
pub mod layout;
#[allow(missing_docs, reason = "only hidden aliases export it")]
mod objects;
pub mod quota;
mod racks;
pub mod record;
pub mod retention;
mod snapshot_id;
mod store_number;
pub mod topology;
pub(crate) mod undo;

pub(crate) use checksum::BLOCK;
pub use copy_notes::*;
pub use error::Error;
pub(crate) use error::{failed, refused};
pub(crate) use file_state::{FileEvent, FileState};
pub use files::*;
pub(crate) use layout::{FILE_BYTES_MAX, Layout, StripePattern};
pub use objects::*;
pub(crate) use quota::{Limits, Quota, Subject, SubjectKind, Usage};
pub use racks::*;
pub(crate) use record::KeptWrites;
pub(crate) use record::{
    DIRECTORY, DamageRecord, DentryRecord, FileLocksRecord, FormerTree, Inode, InodeCounters, KIND_MASK,
    ListingRecord, NodeRecord, PurgeRecord, QuotaRecord, REGULAR, ROOT, SETGID, SYMLINK, ScrubRecord,
    StorageSettings, StoreIndexState, StoreScrub, decode,
};
pub use snapshot_id::*;
pub use store_number::*;
pub(crate) use topology::Topology;
