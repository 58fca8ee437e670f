//! System V queues, semaphores and shared memory.
//!
//! ```text
//!  program --seccomp--> traps (ssid) --> callers (ssi-forward) --fabric--> proxy (the host's ssi-forward) --> kernel
//!                         '--> namespace: creates objects;  directory: finds keys on all nodes
//! ```

mod arguments;
mod caller;
mod callers;
mod delivery;
mod directory;
mod file_keys;
mod forward;
mod kernel;
mod lookup;
mod memory;
mod namespace;
mod owners;
mod pids;
mod preload;
mod proxy;
mod setting;
mod traps;
pub mod wire;

pub use callers::Callers;
pub use memory::{Attachments, Holds};
pub use preload::install_preload;
pub use proxy::start_proxy;
pub use setting::cluster_keys;
pub use traps::SystemV;
