//! Broadcast: a request goes down a tree of peers, and their replies are aggregated on the way up.
//!
//! ```text
//!   root --call--> first peer of a subtree (with the list of the rest) --call--> first peer of a smaller subtree ..
//!        <-replies of the whole subtree--                              <-replies--
//! ```
//!
//! Each inner peer calls its own service and, concurrently, up to [`FAN_OUT`] subtrees. If a peer fails, its parent broadcasts to
//! the rest of that subtree again, so those peers may get the message twice, as separate requests.
//! Invariant: every listed peer has exactly one outcome.

use super::call;
use super::shared::EndpointState;
use crate::{
    CallTarget, Error, Message, Peer, Priority, Refusal, Reply, Role, Service, ServiceId, TimeoutStage,
    service,
};
use base::NodeId;
use base::limits::{BULK_BYTES_MAX, HEAD_BYTES_MAX};
use bytes::{Bytes, BytesMut};
use futures_util::future::join_all;
use prost::Message as _;
use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Children of each tree node.
pub const FAN_OUT: usize = 8;
/// Encoding overhead of one peer's reply, beyond its head and bulk.
const ENTRY_BYTES: usize = 64;

/// Each peer's result of a broadcast.
pub type BroadcastResults = Vec<(Peer, Result<Message, Error>)>;

#[derive(Clone, PartialEq, prost::Message)]
struct PeerRecord {
    #[prost(uint32, tag = "1")]
    node: u32,
    #[prost(bool, tag = "2")]
    data: bool,
}

/// The request to the first peer of a subtree.
#[derive(Clone, PartialEq, prost::Message)]
struct SubtreeRequest {
    #[prost(message, optional, tag = "1")]
    from: Option<PeerRecord>,
    #[prost(uint32, tag = "2")]
    service: u32,
    #[prost(uint32, tag = "3")]
    priority: u32,
    #[prost(uint64, tag = "4")]
    within_us: u64,
    #[prost(bytes = "bytes", tag = "5")]
    head: Bytes,
    #[prost(message, repeated, tag = "6")]
    rest: Vec<PeerRecord>,
}

/// One peer's outcome in an aggregated reply.
#[derive(Clone, PartialEq, prost::Message)]
struct PeerOutcome {
    #[prost(message, optional, tag = "1")]
    peer: Option<PeerRecord>,
    /// 0 for success, else an error code.
    #[prost(uint32, tag = "2")]
    error: u32,
    #[prost(string, tag = "3")]
    error_text: String,
    #[prost(bytes = "bytes", tag = "4")]
    head: Bytes,
    #[prost(uint64, tag = "5")]
    bulk: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct SubtreeReply {
    #[prost(message, repeated, tag = "1")]
    entries: Vec<PeerOutcome>,
}

impl From<Peer> for PeerRecord {
    fn from(peer: Peer) -> PeerRecord {
        PeerRecord { node: peer.node.0, data: peer.role == Role::Data }
    }
}

impl From<&PeerRecord> for Peer {
    fn from(name: &PeerRecord) -> Peer {
        Peer { node: NodeId(name.node), role: if name.data { Role::Data } else { Role::Control } }
    }
}

/// The request that every peer gets.
#[derive(Clone)]
pub struct BroadcastRequest {
    /// The root of the broadcast.
    pub from: Peer,
    pub service: ServiceId,
    pub priority: Priority,
    pub request: Message,
}

impl BroadcastRequest {
    /// Encodes the request for a peer that is to forward it to `others`.
    fn encode(&self, others: &[Peer], within: Duration) -> Message {
        let down = SubtreeRequest {
            from: Some(self.from.into()),
            service: u32::from(self.service.0),
            priority: self.priority as u32,
            within_us: u64::try_from(within.as_micros()).unwrap_or(u64::MAX),
            head: self.request.head.clone(),
            rest: others.iter().map(|peer| PeerRecord::from(*peer)).collect(),
        };
        Message { head: down.encode_to_vec().into(), bulk: self.request.bulk.clone() }
    }

    /// Decodes the request, the peers to forward it to, and the timeout. `None` if it is malformed.
    fn decode(message: Message, local: Peer) -> Option<(BroadcastRequest, Vec<Peer>, Duration)> {
        let down = SubtreeRequest::decode(message.head).ok()?;
        let ask = BroadcastRequest {
            from: down.from.as_ref().map_or(local, Peer::from),
            service: ServiceId(down.service as u16),
            priority: PRIORITIES[down.priority as usize % PRIORITIES.len()],
            request: Message { head: down.head, bulk: message.bulk },
        };
        let others = down.rest.iter().map(Peer::from).collect();
        Some((ask, others, Duration::from_micros(down.within_us)))
    }
}

/// Sends the request to all of `peers` and collects their outcomes.
pub fn broadcast(
    shared: Arc<EndpointState>,
    peers: Vec<Peer>,
    ask: BroadcastRequest,
    within: Duration,
) -> Pin<Box<dyn Future<Output = BroadcastResults> + Send>> {
    Box::pin(async move {
        let part = peers.len().div_ceil(FAN_OUT).max(1);
        let parts =
            peers.chunks(part).map(|part| call_subtree(shared.clone(), part.to_vec(), ask.clone(), within));
        join_all(parts).await.into_iter().flatten().collect()
    })
}

/// Calls the first peer for its whole subtree, then retries the peers that its reply does not cover.
async fn call_subtree(
    shared: Arc<EndpointState>,
    part: Vec<Peer>,
    ask: BroadcastRequest,
    within: Duration,
) -> BroadcastResults {
    let Some((first, rest)) = part.split_first() else { return Vec::new() };
    let begun = shared.now();
    // Keep a quarter of the timeout for calling the rest of the subtree, in case its first peer fails.
    let trust = if rest.is_empty() { within } else { within * 3 / 4 };
    let mut outcomes = match call_subtree_root(&shared, *first, rest, &ask, trust).await {
        Ok(outcomes) => outcomes,
        Err(error) => BTreeMap::from([(*first, Err(error))]),
    };
    let missing: Vec<Peer> = rest.iter().filter(|peer| !outcomes.contains_key(peer)).copied().collect();
    if !missing.is_empty() {
        let left = within.saturating_sub(shared.now().since(begun));
        outcomes.extend(broadcast(shared, missing, ask, left).await);
    }
    part.iter().filter_map(|peer| Some((*peer, outcomes.remove(peer)?))).collect()
}

async fn call_subtree_root(
    shared: &Arc<EndpointState>,
    first: Peer,
    rest: &[Peer],
    ask: &BroadcastRequest,
    within: Duration,
) -> Result<BTreeMap<Peer, Result<Message, Error>>, Error> {
    if rest.is_empty() && ask.from == shared.local {
        // A leaf directly below the root gets a plain call.
        let answer = call::call(shared, first, ask.service, ask.priority, ask.request.clone(), within).await;
        return Ok(BTreeMap::from([(first, answer)]));
    }
    let message = ask.encode(rest, within);
    decode_outcomes(first, call::call(shared, first, service::TREE, ask.priority, message, within).await?)
}

/// Decodes an aggregated reply. Peers missing from it have no known outcome.
///
/// # Errors
/// The reply is malformed.
fn decode_outcomes(first: Peer, reply: Message) -> Result<BTreeMap<Peer, Result<Message, Error>>, Error> {
    let broken = || Error::Unreachable {
        target: CallTarget::Peer(first),
        source: Arc::new(io::Error::new(io::ErrorKind::InvalidData, "malformed broadcast reply")),
    };
    let up = SubtreeReply::decode(reply.head).map_err(|_| broken())?;
    let mut bulk = reply.bulk;
    let mut outcomes = BTreeMap::new();
    for entry in up.entries {
        let peer: Peer = entry.peer.as_ref().ok_or_else(broken)?.into();
        let length =
            usize::try_from(entry.bulk).ok().filter(|length| *length <= bulk.len()).ok_or_else(broken)?;
        let message = Message { head: entry.head, bulk: bulk.split_to(length) };
        outcomes.insert(peer, decode_outcome(peer, entry.error, entry.error_text, message));
    }
    Ok(outcomes)
}

/// The service that forwards a broadcast down the tree.
pub struct BroadcastService(pub Weak<EndpointState>);

impl Service for BroadcastService {
    fn handle(self: Arc<Self>, _from: Peer, request: Message) -> Reply {
        let Some(shared) = self.0.upgrade() else { return Reply::Now(Message::default()) };
        match BroadcastRequest::decode(request, shared.local) {
            Some((ask, rest, within)) => Reply::later(forward(shared, ask, rest, within)),
            None => Reply::Now(Message::default()),
        }
    }
}

const PRIORITIES: [Priority; 4] = [Priority::Control, Priority::Lock, Priority::Meta, Priority::Data];

async fn forward(
    shared: Arc<EndpointState>,
    ask: BroadcastRequest,
    rest: Vec<Peer>,
    within: Duration,
) -> Message {
    let own = call::call_as(&shared, ask.from, ask.service, ask.request.clone(), within);
    let others = broadcast(shared.clone(), rest, ask.clone(), within * 7 / 8);
    let (own, others) = futures_util::future::join(own, others).await;
    collect(std::iter::once((shared.local, own)).chain(others))
}

/// Aggregates outcomes into one message. Those that exceed the size limit are left out, and the parent retries them.
fn collect(outcomes: impl Iterator<Item = (Peer, Result<Message, Error>)>) -> Message {
    let (mut up, mut bulk, mut bytes) = (SubtreeReply::default(), BytesMut::new(), 0);
    for (peer, outcome) in outcomes {
        let (error, error_text, message) = encode_outcome(outcome);
        bytes += ENTRY_BYTES + error_text.len() + message.head.len();
        if bytes > HEAD_BYTES_MAX || bulk.len() + message.bulk.len() > BULK_BYTES_MAX {
            break;
        }
        bulk.extend_from_slice(&message.bulk);
        let entry = PeerOutcome {
            peer: Some(peer.into()),
            error,
            error_text,
            head: message.head,
            bulk: message.bulk.len() as u64,
        };
        up.entries.push(entry);
    }
    Message { head: up.encode_to_vec().into(), bulk: bulk.freeze() }
}

fn encode_outcome(outcome: Result<Message, Error>) -> (u32, String, Message) {
    let error = match outcome {
        Ok(message) => return (0, String::new(), message),
        Err(error) => error,
    };
    let number = match &error {
        Error::NodeDown(_) => 1,
        Error::Deadline { .. } | Error::Busy(_) => 3,
        Error::Refused { why: Refusal::NoService, .. } => 4,
        Error::Refused { why: Refusal::Crashed, .. } => 5,
        _ => 2,
    };
    (number, error.to_string(), Message::default())
}

fn decode_outcome(peer: Peer, number: u32, said: String, message: Message) -> Result<Message, Error> {
    let target = CallTarget::Peer(peer);
    match number {
        0 => Ok(message),
        1 => Err(Error::NodeDown(peer)),
        3 => Err(Error::Deadline {
            target,
            service: service::TREE,
            stage: TimeoutStage::Reply,
            after: Duration::ZERO,
        }),
        4 => Err(Error::Refused { target, why: Refusal::NoService }),
        5 => Err(Error::Refused { target, why: Refusal::Crashed }),
        _ => Err(Error::Unreachable { target, source: Arc::new(io::Error::other(said)) }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn outcomes_come_up_as_they_were() {
        let peer = |node| Peer { node: NodeId(node), role: Role::Data };
        let answer = Message { head: Bytes::from_static(b"h"), bulk: Bytes::from_static(b"bulk") };
        let message =
            collect([(peer(1), Ok(answer.clone())), (peer(2), Err(Error::NodeDown(peer(2))))].into_iter());
        let up = SubtreeReply::decode(message.head).unwrap();
        assert_eq!((up.entries.len(), up.entries[0].bulk, up.entries[1].error), (2, 4, 1));
        assert_eq!(message.bulk, answer.bulk);
    }

    proptest! {
        #[test]
        fn any_bytes_are_a_part_of_a_tree_or_none(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = SubtreeRequest::decode(&bytes[..]);
            let _ = SubtreeReply::decode(&bytes[..]);
            let peer = Peer { node: NodeId(1), role: Role::Data };
            let message = Message { head: bytes.into(), bulk: Bytes::new() };
            let _ = (BroadcastRequest::decode(message.clone(), peer), decode_outcomes(peer, message));
        }
    }
}
