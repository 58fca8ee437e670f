//! The layer of the pid space: what starts, confines, shows and talks to a task on any node.
//!
//! It knows nothing of images and moves. The crate's root exports most of these modules, and they are imported from
//! there.

#[doc(hidden)]
pub mod batch_job;
pub mod cgroup;
pub mod client;
pub mod clock;
pub mod cover;
pub mod eager;
#[doc(hidden)]
pub mod environment;
pub mod filter;
pub(crate) mod instruction_sets;
pub mod launch;
pub mod link;
pub mod procfs;
pub mod rfork;
pub mod rights;
pub mod root;
#[doc(hidden)]
pub mod startup;
#[doc(hidden)]
pub mod system_v;

/// The path of the stub, an idle program into which a process is restored. It is set-user-id root unless `node.toml` says
/// otherwise, because restoring thread ids and clocks needs capabilities that a shadow lacks.
pub(crate) const STUB: &str = "/run/ssi/restore/ssi-stub";
