//! Registered memory, to which peers can be granted access.
//!
//! Owns the regions' memory, their grants and their epochs. Invariant: memory that a link or a device may still touch is neither
//! unmapped nor reused; a key is valid for one peer, one region and one epoch.
//!
//! ```text
//!  RegistrationCache --obtain--> Memory --register--> Regions --grant--> RemoteKey ==call==> the peer
//!       ^                                                |                                       |
//!       +--------------- give (region dropped) ----------+ <--check-- RegionAccessHeader <-------+
//! ```

mod attachment;
mod cache;
mod huge_pages;
mod key;
mod memory;
mod table;

pub use attachment::{ATTACHMENTS_MAX, DeviceRegistration, RegistrationId};
pub use cache::RegistrationCache;
pub use key::{KEY_BYTES, KEY_DEVICES_MAX, KeyError, RailMemoryKey, RemoteKey, Rights};
#[doc(hidden)]
pub use memory::Contents;
pub use memory::{Memory, Span};
pub use table::{GRANTS_MAX, GrantError, REGIONS_MAX, RegionId, Regions};

#[doc(hidden)]
pub use crate::compat::region::*;
