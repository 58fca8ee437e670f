//! One pid space: processes are started, signalled and shown on every node as if the cluster were one machine.
//!
//! ```text
//!   command (client) ==Unix==> ssid (control) ==fabric==> ssid (control) ==Unix==> ssi-init (init) --> task
//! ```
//!
//! The layers are, from below: [`wire`] and `sys`; the pid space (`filter`, [`procfs`], [`client`] and others);
//! images; moves and checkpoints ([`migrate`]); and the two programs that run them, [`init`] and [`daemon`].
//! docs/design/processes.md describes the design.
//!
//! Invariant: a task's streams and exit status are owned by the client and `ssi-init`. The daemons between them hold only state
//! that can be resent, so they may restart under running commands.
//!
//! Entry points for the node: [`init::main`] and [`init::spawn`] (`ssi-init` and its parent), [`Pm::start`] and [`Handle`] (in
//! `ssid`), [`procfs::ProcFs`] (served at /proc), [`link::Link`] (a daemon's connection to `ssi-init`). For commands:
//! [`client::foreground()`], `client::run_on_all`, [`client::TaskClient`], [`migrate::Client`].
//!
//! This moves a process to node 2:
//!
//! ```no_run
//! use pm::migrate::{Client, MoveRequest};
//!
//! let mut client = Client::connect("/run/ssi/admin.sock".as_ref())?;
//! let status = client.start(MoveRequest { pid: 16_400, target: 2, ..MoveRequest::default() })?;
//! println!("the move has begun: {:?}", status.state());
//! # Ok::<(), pm::migrate::ClientError>(())
//! ```

mod compat;
pub mod daemon;
mod image;
pub mod init;
#[doc(hidden)]
pub mod loans;
pub mod migrate;
mod pid_space;
#[doc(hidden)]
pub mod sys;
pub mod wire;

use pid_space::eager;
#[doc(hidden)]
pub use pid_space::{batch_job, cgroup, cover, environment, filter, rfork, system_v};
pub use pid_space::{client, link, procfs, rights};

pub use daemon::process_list::Requester;
pub use daemon::{Config, Handle, Pm};

#[doc(hidden)]
pub use crate::compat::root::*;
