//! The admin socket's server: accepts a connection, reads the hello and dispatches to the service that it names.

use admin::wire::{ErrorKind, Request, RequestKind, Response, SERVICE, VERSION_OLDEST};
use base::codec::ServiceHello;
use base::{FrameReader, encode_frame};
use std::future::Future;
use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::unix::UCred;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;

#[doc(hidden)]
pub use crate::compat::admin_server::*;

/// Connections served at once; more wait in the listener's backlog.
const CONNECTIONS_MAX: usize = 4_096;

/// Timeout for the hello, so that a silent client does not hold a connection slot.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection whose hello has been read.
pub struct Connection {
    /// The client's socket.
    pub stream: UnixStream,
    /// Bytes that were read after the hello.
    pub reader: FrameReader,
    /// The peer's credentials.
    pub peer: UCred,
    /// The service and version that the client requested.
    pub hello: ServiceHello,
}

/// The future of one reply.
pub type ReplyFuture<'a> = Pin<Box<dyn Future<Output = Response> + Send + 'a>>;

/// The request handler of an admin socket.
pub trait Handler: Send + Sync + 'static {
    /// Handles one request of the `admin` service.
    fn answer(&self, ask: RequestKind, peer: UCred) -> ReplyFuture<'_>;
    /// Takes over a connection to a service other than `admin`. Returns it if there is no such service.
    fn serve(&self, connection: Connection) -> Option<Connection>;
}

/// An error reply of the generic kind `Failed`.
pub fn refuse(why: impl std::fmt::Display) -> Response {
    refuse_because(ErrorKind::Failed, why)
}

/// An error reply with a kind that programs can match on.
pub fn refuse_because(kind: ErrorKind, why: impl std::fmt::Display) -> Response {
    Response { error: why.to_string(), why: kind as i32, ..Response::default() }
}

/// The error reply for a caller who lacks permission to do `what`.
pub fn not_permitted(what: &str) -> Response {
    refuse_because(
        ErrorKind::NotPermitted,
        format!("only root, or the user who started the node, may {what}"),
    )
}

/// True if the peer may change the node: it is root or the daemon's own user.
pub fn is_owner(peer: UCred) -> bool {
    peer.uid() == 0 || peer.uid() == rustix::process::geteuid().as_raw()
}

/// Binds the socket at `path`, open to every user; the server checks peer credentials. A killed daemon's socket is replaced
/// atomically, because a client that found no socket would conclude that the node is stopped. The supervisor's lock file ensures
/// that no second daemon runs.
///
/// # Errors
/// As bind(2).
pub fn listen(path: &Path) -> io::Result<UnixListener> {
    use std::os::unix::fs::PermissionsExt;
    let beside = path.with_extension("new");
    match std::fs::remove_file(&beside) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(&beside)?;
    std::fs::set_permissions(&beside, std::fs::Permissions::from_mode(0o666))?;
    std::fs::rename(&beside, path)?;
    Ok(listener)
}

/// Accepts connections forever, and serves each on its own task.
pub async fn run(listener: UnixListener, handler: Arc<dyn Handler>) {
    let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let place = Arc::clone(&places).acquire_owned().await;
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!(%error, "accept failed on the admin socket");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let handler = Arc::clone(&handler);
        tokio::spawn(async move {
            if let Err(error) = serve_connection(stream, handler).await {
                tracing::debug!(%error, "an admin connection ended");
            }
            drop(place);
        });
    }
}

async fn serve_connection(stream: UnixStream, handler: Arc<dyn Handler>) -> io::Result<()> {
    let peer = stream.peer_cred()?;
    let mut reader = FrameReader::default();
    let mut stream = stream;
    let hello = next_frame::<ServiceHello>(&mut stream, &mut reader);
    let Some(hello) = tokio::time::timeout(HELLO_TIMEOUT, hello).await?? else { return Ok(()) };
    if hello.service != SERVICE {
        if let Some(mut connection) = handler.serve(Connection { stream, reader, peer, hello }) {
            let reply = refuse(format!("no service {:?} here", connection.hello.service));
            connection.stream.write_all(&encode_frame(&reply)).await?;
        }
        return Ok(());
    }
    if hello.version < VERSION_OLDEST {
        let reply =
            refuse_because(ErrorKind::Unknown, "the command's protocol version is no longer supported");
        return stream.write_all(&encode_frame(&reply)).await;
    }
    while let Some(request) = next_frame::<Request>(&mut stream, &mut reader).await? {
        let reply = match request.ask {
            // A long-polling client may disconnect before the reply is ready.
            Some(ask @ RequestKind::Transitions(_)) => tokio::select! {
                reply = handler.answer(ask, peer) => reply,
                () = hung_up(&stream) => return Ok(()),
            },
            Some(ask) => handler.answer(ask, peer).await,
            None => {
                refuse_because(ErrorKind::Unknown, "unsupported request: this ssid is older than the command")
            }
        };
        stream.write_all(&encode_frame(&reply)).await?;
    }
    Ok(())
}

/// Completes when the peer has closed its end. Never completes if the peer sends more data instead.
async fn hung_up(stream: &UnixStream) {
    if stream.ready(Interest::READABLE).await.is_ok_and(|ready| !ready.is_read_closed()) {
        std::future::pending().await
    }
}

/// Reads the next frame; `None` at the end of the stream.
///
/// # Errors
/// An I/O error, or a malformed frame.
pub async fn next_frame<M: prost::Message + Default>(
    stream: &mut UnixStream,
    reader: &mut FrameReader,
) -> io::Result<Option<M>> {
    let mut buffer = [0; 8 << 10];
    loop {
        if let Some(message) = reader.next::<M>().map_err(io::Error::other)? {
            return Ok(Some(message));
        }
        match stream.read(&mut buffer).await? {
            0 => return Ok(None),
            n => reader.push(&buffer[..n]),
        }
    }
}

/// The `data` service: `ssid --data` keeps this connection open while it runs. `present` is called on connect and disconnect.
pub async fn watch_presence(mut stream: UnixStream, present: impl Fn(bool)) {
    present(true);
    // The client sends nothing, so any read result means that it is gone.
    let _ = stream.read(&mut [0]).await;
    present(false);
}

#[cfg(test)]
mod tests {
    use super::*;
    use admin::wire::{TransitionsRequest, VERSION};
    use std::path::PathBuf;
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
    use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

    /// Replies to every request except `Transitions`, which blocks forever. Reports when that wait starts and when it is
    /// cancelled.
    struct BlockingHandler {
        events: UnboundedSender<&'static str>,
    }

    struct CancelGuard(UnboundedSender<&'static str>);

    impl Drop for CancelGuard {
        fn drop(&mut self) {
            let _ = self.0.send("let off");
        }
    }

    impl Handler for BlockingHandler {
        fn answer(&self, ask: RequestKind, _peer: UCred) -> ReplyFuture<'_> {
            Box::pin(async move {
                if let RequestKind::Transitions(_) = ask {
                    let _told = CancelGuard(self.events.clone());
                    let _ = self.events.send("waits");
                    std::future::pending::<()>().await;
                }
                Response { local: 7, ..Response::default() }
            })
        }

        fn serve(&self, connection: Connection) -> Option<Connection> {
            Some(connection)
        }
    }

    fn start() -> (tempfile::TempDir, PathBuf, UnboundedReceiver<&'static str>) {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("admin.sock");
        let (events, heard) = unbounded_channel();
        tokio::spawn(run(listen(&socket).unwrap(), Arc::new(BlockingHandler { events })));
        (dir, socket, heard)
    }

    async fn connect_and_send(socket: &Path, version: u32, bytes: &[u8]) -> (UnixStream, FrameReader) {
        let mut stream = UnixStream::connect(socket).await.unwrap();
        let hello = ServiceHello { service: SERVICE.into(), version };
        stream.write_all(&encode_frame(&hello)).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        (stream, FrameReader::default())
    }

    #[tokio::test]
    async fn questions_of_another_time_are_refused_and_the_next_one_is_answered() {
        let (_dir, socket, _heard) = start();
        // A request with the unknown tag 200, then a valid one.
        let unknown = [4u8, 0, 0, 0, 0xc2, 0x0c, 1, 0];
        let known = encode_frame(&Request { ask: Some(RequestKind::Nodes(())) });
        let (mut stream, mut reader) =
            connect_and_send(&socket, VERSION, &[&unknown[..], &known].concat()).await;
        let refused = next_frame::<Response>(&mut stream, &mut reader).await.unwrap().unwrap();
        assert_eq!(refused.why(), ErrorKind::Unknown);
        assert!(!refused.error.is_empty());
        let reply = next_frame::<Response>(&mut stream, &mut reader).await.unwrap().unwrap();
        assert_eq!((reply.error.as_str(), reply.local), ("", 7));
    }

    /// A client that finds no socket concludes that the node is stopped, whereas a refused client retries.
    #[tokio::test]
    async fn the_next_daemon_opens_its_socket_without_a_moment_in_which_there_is_none() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("admin.sock");
        drop(listen(&socket).unwrap());
        let ended = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let looking = scope.spawn(|| {
                while !ended.load(Relaxed) {
                    assert!(socket.exists());
                }
            });
            for _ in 0..200 {
                drop(listen(&socket).unwrap());
            }
            ended.store(true, Relaxed);
            looking.join().unwrap();
        });
    }

    #[tokio::test]
    async fn a_client_that_is_too_old_is_told_so() {
        let (_dir, socket, _heard) = start();
        let (mut stream, mut reader) = connect_and_send(&socket, 0, &[]).await;
        let refused = next_frame::<Response>(&mut stream, &mut reader).await.unwrap().unwrap();
        assert_eq!(refused.why(), ErrorKind::Unknown);
        assert!(next_frame::<Response>(&mut stream, &mut reader).await.unwrap().is_none());
    }

    #[tokio::test]
    async fn who_waits_and_goes_is_waited_for_no_longer() {
        let (_dir, socket, mut heard) = start();
        let wanted = TransitionsRequest { wait_ms: 30_000, ..Default::default() };
        let ask = encode_frame(&Request { ask: Some(RequestKind::Transitions(wanted)) });
        let (stream, _) = connect_and_send(&socket, VERSION, &ask).await;
        assert_eq!(heard.recv().await, Some("waits"));
        drop(stream);
        assert_eq!(heard.recv().await, Some("let off"));
    }
}
