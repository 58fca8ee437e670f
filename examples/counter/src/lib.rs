//! A replicated counter with a command: the smallest cluster service. `docs/design/services.md` explains it.

use bytes::Bytes;
use fabric::ServiceId;
use prost::Message;
use service::group::{NotLeader, RequestId};
use service::local::{Access, Connection};
use service::{Context, Duplicate, Group, Leader, Replicated};
use std::io;
use std::path::Path;

/// Adds to the counter; 0 only reads it.
#[derive(Clone, PartialEq, Message)]
pub struct Request {
    #[prost(uint64, tag = "1")]
    add: u64,
}

/// The counter's new value.
#[derive(Clone, PartialEq, Message)]
pub struct Reply {
    #[prost(string, tag = "1")]
    error: String,
    #[prost(uint64, tag = "100")]
    value: u64,
}

/// The replicated state.
#[derive(Default)]
pub struct Counter(u64);

impl replog::StateMachine for Counter {
    fn apply(&mut self, _: replog::Index, command: &[u8]) -> Bytes {
        self.0 = self.0.saturating_add(Request::decode(command).unwrap_or_default().add);
        Reply { value: self.0, ..Reply::default() }.encode_to_vec().into()
    }

    fn snapshot(&mut self) -> Bytes {
        self.0.encode_to_vec().into()
    }

    fn restore(&mut self, snapshot: Bytes) -> Result<(), String> {
        u64::decode(snapshot).map(|value| self.0 = value).map_err(|error| error.to_string())
    }
}

impl Replicated for Counter {
    const NAME: &'static str = "counter";
    const NUMBER: ServiceId = ServiceId(100);
    type Request = Request;
    type Reply = Reply;

    async fn execute(leader: &Leader<Self>, id: RequestId, request: Request) -> Result<Reply, NotLeader> {
        match request.add {
            0 => leader.read(|counter| Reply { value: counter.0, ..Reply::default() }).await,
            _ => leader.propose(id, &request).await,
        }
    }

    fn creates_group(request: &Request) -> bool {
        request.add > 0
    }
}

/// Starts the service in a daemon.
///
/// # Errors
/// Its name or number is in use.
pub fn start(context: &Context) -> Result<(), Duplicate> {
    let group = Group::<Counter>::start(context)?;
    context.local.register(Counter::NAME, Access::Cluster, move |connection: Connection| {
        let group = group.clone();
        connection.reply_to_each(move |request| forward(group.clone(), request))
    })
}

async fn forward(group: Group<Counter>, request: Request) -> Reply {
    group.call(&request).await.unwrap_or_else(|error| Reply { error: error.to_string(), value: 0 })
}

/// Why a request to the counter failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The daemon's socket cannot be reached, or gave no reply.
    #[error("no reply from this node's ssid: {0}")]
    Connection(#[from] io::Error),
    /// The daemon refused the request, for the given reason.
    #[error("the counter is unavailable: {0}")]
    Refused(String),
}

/// Adds to the counter through the daemon at `socket`, and returns the new value.
///
/// # Errors
/// See [`Error`].
pub fn add(socket: &Path, add: u64) -> Result<u64, Error> {
    let reply: Reply = base::Client::open(socket, Counter::NAME)?.call(&Request { add })?;
    if reply.error.is_empty() { Ok(reply.value) } else { Err(Error::Refused(reply.error)) }
}

/// Print the cluster's counter, after adding to it.
#[derive(Debug, clap::Args)]
pub struct Command {
    /// How much to add.
    #[arg(default_value_t = 0)]
    amount: u64,
}

impl Command {
    /// Returns the exit code.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn run(self, node: &admin::SocketPaths) -> Result<u8, Box<dyn std::error::Error + Send + Sync>> {
        println!("{}", add(&node.admin_socket(), self.amount)?);
        Ok(0)
    }
}
