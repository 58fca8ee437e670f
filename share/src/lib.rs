//! Shares: directories of the cluster's filesystem that other machines mount by NFS.
//!
//! ```text
//!  command --> service definition --> supervisor (node view) --> nfs-ganesha, with the library of preload/
//!                                        |                         '--> the node's mount, in its gateway mode
//!                                        '--> data daemon --> metadata leader
//! ```
//!
//! All shares at one address form a [`Gateway`], which is one supervised service. docs/design/shares.md describes the
//! design.
//!
//! Invariant: the locks of a server that has ended stay until no client can reclaim them.
#![doc(hidden)]

mod clients;
pub mod daemon;
mod error;
mod gateway;
pub mod server;

pub use clients::ClientNetwork;
pub use error::Error;
pub use gateway::{Gateway, GatewayId, LEASE_SECONDS, LEASE_SECONDS_MIN, Share, ShareName, Squash};
