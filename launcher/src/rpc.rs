//! Requests and replies on a named service of `ssid`'s admin socket, and between daemons.

use base::{FrameReader, NodeId, ServiceHello, encode_frame};
use fabric::{Endpoint, Peer, Priority, Role, ServiceId};
use prost::Message;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;
use tokio::io::AsyncReadExt;

const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// A request failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The daemon is not there, or went away.
    #[error("no reply from this node's ssid: {0}")]
    Connection(#[from] io::Error),
    /// The daemon's reason.
    #[error("{0}")]
    Refused(String),
}

/// The client's end. Replies keep their error text in field 1, where a daemon without the service puts its refusal.
#[derive(Debug)]
pub struct Connection {
    pub(crate) stream: UnixStream,
    reader: FrameReader,
}

impl Connection {
    /// Connects to `service`.
    pub fn open(socket: &Path, service: &str) -> io::Result<Connection> {
        let stream = UnixStream::connect(socket)?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        let mut connection = Connection { stream, reader: FrameReader::default() };
        connection.send(&ServiceHello { service: service.into(), version: 1 })?;
        Ok(connection)
    }

    /// Sends one message.
    pub fn send(&mut self, message: &impl Message) -> io::Result<()> {
        self.stream.write_all(&encode_frame(message))
    }

    /// A message that has been read already.
    pub(crate) fn buffered<M: Message + Default>(&mut self) -> io::Result<Option<M>> {
        self.reader.next().map_err(io::Error::other)
    }

    /// Waits for one message.
    pub fn receive<M: Message + Default>(&mut self) -> io::Result<M> {
        let mut buffer = [0; 16 << 10];
        loop {
            if let Some(message) = self.buffered()? {
                return Ok(message);
            }
            match self.stream.read(&mut buffer) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(length) => self.reader.push(&buffer[..length]),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }
}

/// The daemon's end: the next request, or `None` if the client is gone or sends garbage. Safe to cancel.
pub async fn next_request<M: Message + Default>(
    stream: &mut tokio::net::UnixStream,
    reader: &mut FrameReader,
) -> Option<M> {
    let mut buffer = [0; 4 << 10];
    loop {
        if let Some(message) = reader.next().ok()? {
            return Some(message);
        }
        let length = stream.read(&mut buffer).await.ok().filter(|length| *length > 0)?;
        reader.push(&buffer[..length]);
    }
}

/// A message as the fabric carries it.
pub fn pack(message: &impl Message) -> fabric::Message {
    fabric::Message { head: message.encode_to_vec().into(), ..fabric::Message::default() }
}

/// Calls the `ssid` of `node`; `None` if it does not reply in time.
pub async fn call<M: Message + Default>(
    endpoint: &Endpoint,
    node: NodeId,
    service: ServiceId,
    request: &impl Message,
    timeout: Duration,
) -> Option<M> {
    let reply = endpoint
        .call(Peer { node, role: Role::Control }, service, Priority::Meta, pack(request), timeout)
        .await;
    M::decode(reply.ok()?.head).ok()
}

/// True for root and for the user that the daemon runs as.
pub fn is_administrator(uid: u32) -> bool {
    uid == 0 || uid == rustix::process::geteuid().as_raw()
}
