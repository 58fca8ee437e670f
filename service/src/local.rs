//! The named services on a daemon's Unix socket. A client names one in its first frame; `base::Client` is the other end.

use crate::Duplicate;
use base::{FrameReader, ServiceHello, encode_frame};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::unix::UCred;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;

/// The maximum number of connections that have not sent their first frame (`ServiceHello`) yet; more wait in the listener's backlog.
const HELLOS_MAX: usize = 4_096;
/// A client that sends no hello within this time is dropped, so that it stops counting against [`HELLOS_MAX`].
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// Who may connect to a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Every process.
    Anyone,
    /// A process that has not given up its right to see the cluster (`ssi cap`).
    Cluster,
    /// Root, or the user who started the node, if the process also has the right to see the cluster.
    Administrator,
}

/// True for root and for the user that this process runs as.
pub fn is_administrator(uid: u32) -> bool {
    uid == 0 || uid == rustix::process::geteuid().as_raw()
}

/// A connection whose hello has been read.
pub struct Connection {
    /// The socket.
    pub stream: UnixStream,
    /// What has been read beyond the last frame.
    pub reader: FrameReader,
    /// The client's credentials.
    pub peer: UCred,
    /// The service and the version that the client has named.
    pub hello: ServiceHello,
}

impl Connection {
    /// The next request; `None` if the client has gone or sends garbage. Safe to cancel.
    pub async fn receive<M: Message + Default>(&mut self) -> Option<M> {
        next_frame(&mut self.stream, &mut self.reader).await.ok().flatten()
    }

    /// Sends one message.
    ///
    /// # Errors
    /// The client has gone.
    pub async fn send(&mut self, message: &impl Message) -> io::Result<()> {
        self.stream.write_all(&encode_frame(message)).await
    }

    /// Replies to each request in turn, until the client goes.
    pub async fn reply_to_each<Request: Message + Default, Replying: Future<Output: Message>>(
        mut self,
        handler: impl Fn(Request) -> Replying,
    ) {
        while let Some(request) = self.receive().await {
            let reply = handler(request).await;
            if self.send(&reply).await.is_err() {
                return;
            }
        }
    }

    /// Returns when the client has closed its end. Never returns if the client sends more data instead.
    pub async fn closed(&self) {
        if self.stream.ready(Interest::READABLE).await.is_ok_and(|ready| !ready.is_read_closed()) {
            std::future::pending().await
        }
    }
}

/// The next frame of a stream; `None` at its end. Safe to cancel.
///
/// # Errors
/// The stream broke, or holds something else.
pub async fn next_frame<M: Message + Default>(
    stream: &mut UnixStream,
    reader: &mut FrameReader,
) -> io::Result<Option<M>> {
    let mut buffer = [0; 4 << 10];
    loop {
        if let Some(message) = reader.next().map_err(io::Error::other)? {
            return Ok(Some(message));
        }
        match stream.read(&mut buffer).await? {
            0 => return Ok(None),
            length => reader.push(&buffer[..length]),
        }
    }
}

/// Binds a socket that every user may connect to. One that a killed daemon has left is replaced atomically, because a client
/// that finds none takes the node for stopped. The caller makes sure that no other daemon runs.
///
/// # Errors
/// As bind(2).
pub fn listen(path: &Path) -> io::Result<UnixListener> {
    let temporary = path.with_extension("new");
    match std::fs::remove_file(&temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(&temporary)?;
    std::fs::set_permissions(&temporary, std::fs::Permissions::from_mode(0o666))?;
    std::fs::rename(&temporary, path)?;
    Ok(listener)
}

type Handler = Arc<dyn Fn(Connection) -> BoxFuture<'static, ()> + Send + Sync>;

/// The services of one socket. Clones share them.
#[derive(Clone)]
pub struct Registry {
    services: Arc<Mutex<BTreeMap<&'static str, (Access, Handler)>>>,
    sees_cluster: fn(UCred) -> bool,
}

impl Registry {
    /// `sees_cluster` tells whether a client has the right of [`Access::Cluster`].
    pub fn new(sees_cluster: fn(UCred) -> bool) -> Registry {
        Registry { services: Arc::default(), sees_cluster }
    }

    /// Runs `handler` as a task of its own for each connection that names the service and is admitted. A client that is
    /// refused gets one frame with the reason in field 1, so a service's replies should have their error text there.
    ///
    /// # Errors
    /// The name is in use.
    pub fn register<Serving: Future<Output = ()> + Send + 'static>(
        &self,
        name: &'static str,
        access: Access,
        handler: impl Fn(Connection) -> Serving + Send + Sync + 'static,
    ) -> Result<(), Duplicate> {
        let mut services = self.services.lock();
        let Entry::Vacant(entry) = services.entry(name) else { return Err(Duplicate::Name(name)) };
        entry.insert((access, Arc::new(move |connection| Box::pin(handler(connection)))));
        Ok(())
    }

    /// Accepts connections until it is dropped.
    pub async fn run(self, listener: UnixListener) {
        let hellos = Arc::new(Semaphore::new(HELLOS_MAX));
        loop {
            let permit = hellos.clone().acquire_owned().await;
            let stream = match listener.accept().await {
                Ok((stream, _)) => stream,
                Err(error) => {
                    tracing::warn!(%error, "accept failed on the admin socket");
                    tokio::time::sleep(ACCEPT_RETRY).await;
                    continue;
                }
            };
            let registry = self.clone();
            tokio::spawn(async move {
                let connection = read_hello(stream).await;
                drop(permit);
                if let Some(connection) = connection {
                    registry.dispatch(connection).await;
                }
            });
        }
    }

    async fn dispatch(&self, mut connection: Connection) {
        let (name, peer) = (&connection.hello.service, connection.peer);
        let service = self.services.lock().get(name.as_str()).cloned();
        let reason = match service {
            None => format!("no service {name:?} here"),
            Some((Access::Administrator, _)) if !is_administrator(peer.uid()) => {
                format!("only root, or the user who started the node, may use the service {name:?}")
            }
            Some((Access::Cluster | Access::Administrator, _)) if !(self.sees_cluster)(peer) => {
                "this process may not see the cluster (ssi cap)".into()
            }
            Some((_, handler)) => return handler(connection).await,
        };
        let _ = connection.send(&reason).await;
        // Closing with unread data would reset the connection, and the client would lose the error reply. So drain the socket first.
        let _ = connection.stream.shutdown().await;
        let mut rest = tokio::io::sink();
        let _ = tokio::time::timeout(HELLO_TIMEOUT, tokio::io::copy(&mut connection.stream, &mut rest)).await;
    }
}

async fn read_hello(mut stream: UnixStream) -> Option<Connection> {
    let (peer, mut reader) = (stream.peer_cred().ok()?, FrameReader::default());
    let hello =
        tokio::time::timeout(HELLO_TIMEOUT, next_frame(&mut stream, &mut reader)).await.ok()?.ok()??;
    Some(Connection { stream, reader, peer, hello })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

    #[tokio::test]
    async fn a_service_is_reached_by_its_name_and_a_refusal_says_why() {
        let dir = tempfile::tempdir().unwrap();
        let (socket, registry) = (dir.path().join("admin.sock"), Registry::new(|_| false));
        let echo = |connection: Connection| connection.reply_to_each(async |text: String| text + "!");
        registry.register("echo", Access::Anyone, echo).unwrap();
        registry.register("guarded", Access::Cluster, echo).unwrap();
        assert_eq!(registry.register("echo", Access::Cluster, echo), Err(Duplicate::Name("echo")));
        tokio::spawn(registry.run(listen(&socket).unwrap()));
        let call = move |name| -> String {
            base::Client::open(&socket, name).unwrap().call(&"a".to_owned()).unwrap()
        };
        let replies = tokio::task::spawn_blocking(move || ["echo", "guarded", "other"].map(call));
        assert_eq!(
            replies.await.unwrap(),
            ["a!", "this process may not see the cluster (ssi cap)", "no service \"other\" here"]
        );
    }

    #[tokio::test]
    async fn the_next_daemon_opens_its_socket_without_a_moment_in_which_there_is_none() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("admin.sock");
        drop(listen(&socket).unwrap());
        let has_ended = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let watcher = scope.spawn(|| {
                while !has_ended.load(Relaxed) {
                    assert!(socket.exists());
                }
            });
            (0..200).for_each(|_| drop(listen(&socket).unwrap()));
            has_ended.store(true, Relaxed);
            watcher.join().unwrap();
        });
    }
}
