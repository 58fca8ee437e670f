//! The `admin` service: the requests of the `admin` crate, which each daemon answers through its [`Handler`].

use admin::wire::{ErrorKind, Request, RequestKind, Response, SERVICE, VERSION_OLDEST};
use service::Duplicate;
use service::local::{Access, Registry, is_administrator};
use std::pin::Pin;
use std::sync::Arc;
use tokio::net::unix::UCred;
use tokio::sync::Semaphore;

#[doc(hidden)]
pub use crate::compat::admin_server::*;

/// Connections served at once; more wait.
const CONNECTIONS_MAX: usize = 4_096;

/// A reply that is being computed.
pub type ReplyFuture<'a> = Pin<Box<dyn Future<Output = Response> + Send + 'a>>;

/// A daemon's replies to admin requests.
pub trait Handler: Send + Sync + 'static {
    /// Handles one request.
    fn answer(&self, ask: RequestKind, peer: UCred) -> ReplyFuture<'_>;

    /// Like [`Handler::answer`], for a handler that checks the peer's supplementary groups.
    fn answer_in_groups<'a>(&'a self, ask: RequestKind, peer: UCred, _groups: &'a [u32]) -> ReplyFuture<'a> {
        self.answer(ask, peer)
    }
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

/// True if the peer may change the node: root, or the user who runs the daemon.
pub fn is_owner(peer: UCred) -> bool {
    is_administrator(peer.uid())
}

/// Registers the service. Its handler checks the rights of each request.
pub(crate) fn register(registry: &Registry, handler: Arc<dyn Handler>) -> Result<(), Duplicate> {
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    registry.register(SERVICE, Access::Anyone, move |connection| {
        let (slots, handler) = (slots.clone(), handler.clone());
        async move {
            let _slot = slots.acquire().await;
            if let Err(error) = serve(connection, &*handler).await {
                tracing::debug!(%error, "an admin connection ended");
            }
        }
    })
}

async fn serve(mut connection: service::local::Connection, handler: &dyn Handler) -> std::io::Result<()> {
    if connection.hello.version < VERSION_OLDEST {
        let reply =
            refuse_because(ErrorKind::Unknown, "the command's protocol version is no longer supported");
        return connection.send(&reply).await;
    }
    let groups = pm::sys::socket::peer_groups(&connection.stream)?;
    while let Some(Request { ask }) = connection.receive().await {
        let reply = match ask {
            // A client may disconnect while it waits for a transition, which cancels the wait.
            Some(ask @ RequestKind::Transitions(_)) => tokio::select! {
                reply = handler.answer(ask, connection.peer) => reply,
                () = connection.closed() => return Ok(()),
            },
            Some(ask) => handler.answer_in_groups(ask, connection.peer, &groups).await,
            None => {
                refuse_because(ErrorKind::Unknown, "unsupported request: this ssid is older than the command")
            }
        };
        connection.send(&reply).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use admin::wire::{TransitionsRequest, VERSION};
    use base::{FrameReader, ServiceHello, encode_frame};
    use service::local::{listen, next_frame};
    use std::path::{Path, PathBuf};
    use tokio::io::AsyncWriteExt;
    use tokio::net::UnixStream;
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
    }

    fn start() -> (tempfile::TempDir, PathBuf, UnboundedReceiver<&'static str>) {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("admin.sock");
        let (events, heard) = unbounded_channel();
        let registry = Registry::new(|_| true);
        register(&registry, Arc::new(BlockingHandler { events })).unwrap();
        service::task::spawn(registry.run(listen(&socket).unwrap()));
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
        let request = TransitionsRequest { wait_ms: 30_000, ..Default::default() };
        let ask = encode_frame(&Request { ask: Some(RequestKind::Transitions(request)) });
        let (stream, _) = connect_and_send(&socket, VERSION, &ask).await;
        assert_eq!(heard.recv().await, Some("waits"));
        drop(stream);
        assert_eq!(heard.recv().await, Some("let off"));
    }
}
