//! One IPC space. docs/design/ipc.md describes the design.
//!
//! ```text
//!  program --> relay, in ssi-forward --fabric--> the host's ssi-forward --system calls, as the caller--> the kernel's object
//! ```
//!
//! Invariants: an object lives in the kernel of one node, its *host*, whose programs use it directly. A call between forwarders
//! runs at most once. The daemons hold nothing that a connection or a blocked call needs.
//!
//! Entry points: [`start_relays`] in `ssi-forward`, [`RelayClient`] for the filesystem's sockets and FIFOs, [`SystemV`] in
//! `ssid`, and [`cluster_keys`] for commands. This asks whether System V keys are cluster-wide:
//!
//! ```no_run
//! let is_cluster_wide = ipc::cluster_keys("/run/ssi/admin.sock".as_ref(), None)?;
//! # Ok::<(), std::io::Error>(())
//! ```

mod blocking;
mod client;
mod fifo;
mod injections;
mod inodes;
mod peer;
mod relays;
mod slots;
mod socket;
mod sys;
mod system_v;
mod wire;

pub use client::RelayClient;
pub use relays::{RelayConfig, start_relays};
pub use system_v::{SystemV, cluster_keys, install_preload};
