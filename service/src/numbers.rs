//! The fabric's service numbers. They are on the wire, so none ever changes. Those below 20 are in [`fabric::service`], for the
//! lower layers; 100 to 199 are for tests and examples.

use fabric::ServiceId;

/// The registry of running jobs.
pub const JOBS: ServiceId = ServiceId(20);
/// The batch queue.
pub const QUEUE: ServiceId = ServiceId(21);
/// The table of records.
pub const RECORDS: ServiceId = ServiceId(22);
/// Notices that the table of records has changed.
pub const RECORD_NOTICES: ServiceId = ServiceId(23);
/// The logs of supervised services.
pub const SERVICE_LOGS: ServiceId = ServiceId(24);
/// The polls of a cluster address's director.
pub const ADDRESS_POLLS: ServiceId = ServiceId(25);
/// Checks whether a node can have an address.
pub const ADDRESS_INSPECTIONS: ServiceId = ServiceId(26);
/// Process migration.
pub const MIGRATION: ServiceId = ServiceId(28);
/// The load leveller.
pub const LEVELLER: ServiceId = ServiceId(29);
/// Finds and starts a node's file forwarder.
pub const FORWARDERS: ServiceId = ServiceId(42);
/// Checks and states of exports and mounts.
pub const MOUNT_INSPECTIONS: ServiceId = ServiceId(43);
/// Finds and lists a node's System V objects.
pub const SYSTEM_V_OBJECTS: ServiceId = ServiceId(47);
/// Asks whether a node has a power agent for the caller.
pub const FENCING_CHECKS: ServiceId = ServiceId(50);
/// Asks a node for its accounts or its time.
pub const PROVISION: ServiceId = ServiceId(60);
/// The measurements of `ssi fabric test`.
pub const PATH_TESTS: ServiceId = ServiceId(70);
/// Callbacks to the filesystem's caches.
pub const FILE_CALLBACKS: ServiceId = ServiceId(0x100);
/// The members of the filesystem's metadata group.
pub const METADATA_GROUP: ServiceId = ServiceId(0x101);
/// Asks the host of a FIFO to hand it over.
pub const FIFO_HANDOVERS: ServiceId = ServiceId(0x110);
