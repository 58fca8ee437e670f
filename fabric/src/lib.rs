//! RPC and one-sided transfers between the nodes of a cluster, over shared memory, RDMA or TCP.
//!
//! Entry points: [`Endpoint`] makes calls and transfers, and a [`Service`] answers them.
//!
//! ```
//! use base::NodeId;
//! use fabric::{ClusterKey, Config, Endpoint, Message, Peer, Priority, Reply, Role, Service, ServiceId};
//! use std::{net::SocketAddr, sync::Arc, time::Duration};
//!
//! const ECHO: ServiceId = ServiceId(100);
//! struct Echo;
//! impl Service for Echo {
//!     fn handle(self: Arc<Self>, _from: Peer, request: Message) -> Reply {
//!         Reply::Now(request)
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let key = ClusterKey::generate()?;
//! let bind = |node| {
//!     let peer = Peer { node: NodeId(node), role: Role::Control };
//!     Endpoint::bind(Config::new(peer, SocketAddr::from(([127, 0, 0, 1], 0)), key.clone(), "example"))
//! };
//! let (client, server) = (bind(1).await?, bind(2).await?);
//! server.serve(ECHO, Arc::new(Echo));
//! client.set_address(server.local(), server.address());
//!
//! let request = Message { head: "hello".into(), ..Message::default() };
//! let reply = client.call(server.local(), ECHO, Priority::Meta, request, Duration::from_secs(30)).await?;
//! assert_eq!(reply.head, "hello");
//! # Ok(()) }
//! ```
//!
//! No message is read before the peer has proved that it holds the cluster key. Every queue is bounded in count, bytes and
//! time, and a request executes once. `docs/design/fabric.md` has the contract and the wire format.

mod compat;
mod config;
#[doc(hidden)]
pub mod decoder;
mod endpoint;
mod engine;
mod error;
#[doc(hidden)]
pub mod frame;
mod key;
#[doc(hidden)]
pub mod payload;
mod peer;
#[doc(hidden)]
pub mod provider;
mod rdma;
#[doc(hidden)]
pub mod reactor;
pub mod region;
mod services;
#[doc(hidden)]
pub mod session;
#[doc(hidden)]
pub mod setup;
#[doc(hidden)]
pub mod shm;
#[doc(hidden)]
pub mod sim;
mod status;
#[doc(hidden)]
pub mod tcp;
#[doc(hidden)]
pub mod transfer;
#[doc(hidden)]
pub mod verbs;

pub use config::{Config, Limits};
pub use endpoint::{Endpoint, Region, WaitMode};
#[doc(hidden)]
pub use endpoint::{IoThreads, PathProbe};
pub use error::{CallTarget, Error, Refusal, TimeoutStage};
pub use key::{ClusterKey, KeyError};
pub use peer::{LinkEvent, Message, NEWCOMER, Peer, Priority, Reply, Role, Service, ServiceId, service};
pub use provider::Provider;
pub use rdma::{DevicePort, ParseDevicePortError, RdmaSettings, RdmaStatus, rdma_devices};
pub use reactor::IoBackend;
pub use region::{RemoteKey, Rights, Span};
pub use setup::{Keys, Security};
pub use status::{ChannelStatus, LinkStatus, PeerStatus, RailState, RefusalCounts, Status};

#[doc(hidden)]
pub use crate::compat::root::*;
