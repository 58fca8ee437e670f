//! `ssi fabric test` in the data daemon: checks and measures each path from this node to another.
//!
//! The command asks its own node, which passes the request on to the first node of the pair. That node opens a session
//! of its own on each path, so that no other path can stand in for a broken one.

mod measure;
mod ports;
mod responder;
pub mod wire;

use crate::config::NodeConfig;
use base::NodeId;
use fabric::{Endpoint, Message, Peer, Priority, Refusal, Role};
use prost::Message as _;
use responder::Responder;
use service::Duplicate;
use service::local::{Access, Registry};
use service::numbers::PATH_TESTS;
use std::sync::Arc;
use std::time::Duration;
use wire::{Operation, PairReport, PairRequest};

/// The name of the service on the data daemon's socket.
pub const SERVICE: &str = "fabric-test";
/// The timeout of one call or transfer.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// The most paths that the fabric keeps to one peer.
const PATHS_MAX: u32 = 16;

/// Serves other nodes' tests, and the command.
///
/// # Errors
/// The service's name is in use.
pub fn serve(registry: &Registry, endpoint: &Endpoint, config: &NodeConfig) -> Result<(), Duplicate> {
    endpoint.serve(PATH_TESTS, Arc::new(Responder::new(endpoint.clone(), config.listens(Role::Data))));
    let endpoint = endpoint.clone();
    registry.register(SERVICE, Access::Administrator, move |connection| {
        let endpoint = endpoint.clone();
        connection.reply_to_each(move |request| pass_on(endpoint.clone(), request))
    })
}

async fn pass_on(endpoint: Endpoint, request: PairRequest) -> PairReport {
    // A node that does not answer at all is reported long before a whole test could time out.
    let test = async {
        call::<wire::NodeReport>(&endpoint, request.from, Operation::Describe(()), STEP_TIMEOUT).await?;
        call(&endpoint, request.from, Operation::Test(request), request.timeout()).await
    };
    test.await.unwrap_or_else(|error| PairReport { error: error.to_string(), ..PairReport::default() })
}

/// Why a test, or the test of one path, failed.
#[derive(Debug, thiserror::Error)]
enum TestError {
    #[error("node {0} does not answer such tests; upgrade it")]
    TooOld(u32),
    #[error(transparent)]
    Fabric(#[from] fabric::Error),
    #[error("cannot connect: {0}{1}")]
    Connect(String, &'static str),
    #[error("the other node's reply cannot be decoded: {0}")]
    Malformed(#[from] prost::DecodeError),
    #[error("the other node cannot lend a buffer: {0}")]
    NoBuffer(String),
    #[error(
        "small messages pass, but large ones do not ({0}); compare the MTU of both ports and of every switch"
    )]
    LargeMessages(String),
    #[error("the link broke during the test: {0}")]
    LinkLost(String),
    #[error("the bytes that came back differ from those that were sent, first at offset {0}")]
    Corrupted(usize),
}

fn message(operation: Operation) -> Message {
    Message {
        head: wire::PeerRequest { operation: Some(operation) }.encode_to_vec().into(),
        ..Message::default()
    }
}

fn data_daemon(node: u32) -> Peer {
    Peer { node: NodeId(node), role: Role::Data }
}

/// Calls a node over whichever path works.
async fn call<Reply: prost::Message + Default>(
    endpoint: &Endpoint,
    node: u32,
    operation: Operation,
    timeout: Duration,
) -> Result<Reply, TestError> {
    match endpoint.call(data_daemon(node), PATH_TESTS, Priority::Meta, message(operation), timeout).await {
        Err(fabric::Error::Refused { why: Refusal::NoService, .. }) => Err(TestError::TooOld(node)),
        reply => Ok(Reply::decode(reply?.head)?),
    }
}
