//! The fabric's service numbers. They are on the wire, so none ever changes. Those below 20 are in [`fabric::service`], for the
//! lower layers; 100 to 199 are for tests and examples.

use fabric::ServiceId;

/// The registry of running jobs.
pub const JOBS: ServiceId = ServiceId(20);
/// The batch queue.
pub const QUEUE: ServiceId = ServiceId(21);
/// Process migration.
pub const MIGRATION: ServiceId = ServiceId(28);
/// The load leveller.
pub const LEVELLER: ServiceId = ServiceId(29);
/// Callbacks to the filesystem's caches.
pub const FILE_CALLBACKS: ServiceId = ServiceId(0x100);
/// The members of the filesystem's metadata group.
pub const METADATA_GROUP: ServiceId = ServiceId(0x101);
