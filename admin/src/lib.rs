//! The cluster API, and the protocol between programs and their node's daemons.
//!
//! The entry point is [`Cluster`]:
//!
//! ```no_run
//! let cluster = admin::Cluster::here()?;
//! println!("node {} of cluster {}", cluster.number()?, cluster.name()?);
//!
//! let node = cluster.find("node2")?;
//! if cluster.is_up(node)? {
//!     println!("{:?}", cluster.node(node)?);
//! }
//! # Ok::<(), admin::Error>(())
//! ```
//!
//! `SocketPaths` locates the node's Unix sockets, and [`Client`] exchanges the messages of [`wire`] over them, blocking and
//! without a runtime. The daemon checks permissions by the socket's peer credentials.
//!
//! [`Cluster::wait`] returns every transition once and in order, also across daemon restarts, or fails with [`Error::TooOld`].

pub mod api;
mod client;
mod compat;
mod error;
mod paths;
#[doc(hidden)]
pub mod restart;
pub mod wire;

pub use api::{
    ApiNodeState, Change, ChangeCause, Cluster, Membership, NodeInfo, TransId, TransitionSelector,
};
pub use client::Client;
pub use error::Error;
pub use paths::{LOCK_SOCKET, SocketPaths, default_local_dir, default_state_dir};

#[doc(hidden)]
pub use crate::compat::root::*;
