//! Messages between `ssirun` and a relay.
//!
//! The relay numbers its agents from 0, and passes on their task events as pm's `ToClient` messages: output and exits on its stdout,
//! reports and failures on its channel. Its first message has no event, and says that it runs.

use bytes::Bytes;
use pm::wire::client::Spawn;

/// In place of an agent's node index, this argument selects the relay.
pub const ARGUMENT: &str = "relay";
/// The exit code of a relay that has started nothing. An older release, which does not know [`ARGUMENT`], exits with it too.
pub const UNAVAILABLE: u8 = 2;

/// A message from `ssirun`. Its fields apply in this order.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RelayOrder {
    #[prost(message, repeated, tag = "1")]
    pub start: Vec<Spawn>,
    /// The agents whose channels get `data`.
    #[prost(uint32, repeated, tag = "2")]
    pub to: Vec<u32>,
    #[prost(bytes = "bytes", tag = "3")]
    pub data: Bytes,
    #[prost(uint32, optional, tag = "4")]
    pub forget: Option<u32>,
}
