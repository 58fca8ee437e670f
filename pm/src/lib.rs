//! One pid space: processes are started, signalled and shown on every node as if the cluster were one machine.
//!
//! ```text
//!   command (client) ==Unix==> ssid (control) ==fabric==> ssid (control) ==Unix==> ssi-init (init) --> task
//! ```
//!
//! The crate holds the node view and its pid 1 ([`init`], [`init::view`], [`filter`]), tasks and their streams ([`daemon`], [`link`]),
//! system calls on remote processes, the cluster-wide /proc ([`procfs`], [`daemon::table`]), and the client side ([`client`]). [`wire`]
//! defines the messages between them. docs/design/processes.md describes the design.
//!
//! Invariant: a task's streams and exit status are owned by the client and `ssi-init`. The daemons between them hold only state
//! that can be resent, so they may restart under running commands.
//!
//! Entry points for the node: [`init::main`] and [`init::spawn`] (`ssi-init` and its parent), [`Pm::start`] and [`Handle`] (in
//! `ssid`), [`procfs::ProcFs`] (served at /proc), [`link::Link`] (a daemon's connection to `ssi-init`). For commands:
//! [`client::foreground()`], `client::run_on_all`, [`client::TaskClient`].

mod compat;
pub mod daemon;
mod image;
pub mod init;
#[doc(hidden)]
pub mod loans;
pub mod migrate;
mod pid_space;
pub mod sys;
pub mod wire;

use pid_space::eager;
#[doc(hidden)]
pub use pid_space::{batch_job, environment, system_v};
pub use pid_space::{cgroup, client, cover, filter, link, procfs, rfork, rights};

pub use daemon::process_list::Requester;
pub use daemon::{Config, Handle, Pm};

#[doc(hidden)]
pub use crate::compat::root::*;
