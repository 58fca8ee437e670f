//! Lets a higher layer run in the forwarder, and use its links to other nodes.

use crate::NodeView;
use crate::control::{self, Locate, Location};
use crate::mount::{Channel, caller};
use crate::peers::{self, Peers};
use crate::wire::{Outcome, Purpose, Reply, Request};
use base::NodeId;
use bytes::Bytes;
use fabric::{Message, Priority};
use futures_util::future::BoxFuture;
use std::io;
use std::path::Path;
use std::sync::Arc;

#[doc(hidden)]
pub use crate::abandoned::{AbandonedCalls, CallEnd};
pub use crate::mount::caller::credentials;
pub use crate::sys::{copy_memory, interrupt, set_groups};
pub use crate::wire::Credentials;

/// The receiving side. A message may arrive more than once, and after later ones.
pub trait Extension: Send + Sync {
    /// Answers within a few seconds. `None` has the message sent again.
    fn answer(self: Arc<Self>, from: ForwarderId, message: Message) -> BoxFuture<'static, Option<Message>>;
}

/// One run of a node's forwarder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForwarderId {
    /// Its node.
    pub node: NodeId,
    run: u64,
}

/// The sending side.
#[derive(Clone)]
pub struct Transport(pub(crate) Arc<Peers>);

impl Transport {
    /// This node.
    pub fn node(&self) -> NodeId {
        self.0.endpoint.local().node
    }

    /// Has the runtime poll for a moment, because more work is about to come.
    pub fn stay_awake(&self) {
        self.0.activity.notify_one();
    }

    /// Starts the node's forwarder, and waits for it. `None` if the node is DOWN or cannot have one.
    pub async fn link(&self, node: NodeId) -> Option<Link> {
        self.0.map.subscribe().wait_for(|map| map.live(self.node()).is_some()).await.ok()?;
        let link = self.0.link(node, true).await?;
        Some(Link { id: ForwarderId { node, run: link.run.0 }, peers: self.0.clone(), link })
    }
}

/// The way to one forwarder.
pub struct Link {
    /// The forwarder at its other end.
    pub id: ForwarderId,
    peers: Arc<Peers>,
    link: Arc<peers::Link>,
}

impl Link {
    /// Sends a message until it is answered. `None` if the forwarder or its node has ended.
    pub async fn call(&self, Message { head, bulk }: Message) -> Option<Message> {
        let mut request =
            Request { purpose: Purpose::Extension.into(), extension: head, ..Request::default() };
        let carriage = self.peers.carriage(bulk.len(), Priority::Meta);
        let reply = self.peers.deliver(&self.link, &mut request, &bulk, carriage).await.ok()?;
        (reply.errno == 0).then_some(Message { head: reply.extension, bulk: reply.payload })
    }

    /// Waits until the forwarder answers, or is known to have ended.
    pub async fn is_alive(&self) -> bool {
        let mut request = Request { purpose: Purpose::Ping.into(), ..Request::default() };
        self.peers.deliver(&self.link, &mut request, &Bytes::new(), Priority::Control).await.is_ok()
    }
}

pub(crate) async fn answer(
    extension: Arc<dyn Extension>,
    node: NodeId,
    request: Request,
    bulk: Bytes,
) -> Reply {
    let from = ForwarderId { node, run: request.client_run };
    match extension.answer(from, Message { head: request.extension, bulk }).await {
        Some(Message { head, bulk }) => Reply { extension: head, payload: bulk, ..Reply::default() },
        None => {
            tokio::time::sleep(peers::RETRY_DELAY).await;
            Reply::of(Outcome::Pending)
        }
    }
}

/// Has `ssid` start the node's forwarder. Blocks. False if it does not start.
///
/// # Errors
/// `ssid` does not reply; try again.
pub fn start_forwarder(admin_socket: &Path, node: NodeId) -> io::Result<bool> {
    let locate = Locate { node: node.0, must_start: true };
    let location: Location = base::Client::open(admin_socket, control::SERVICE)?.call(&locate)?;
    if location.error.is_empty() { Ok(location.run != 0) } else { Err(io::Error::other(location.error)) }
}

/// Whether a signal will end the thread as soon as its request is answered.
pub fn is_dying(thread: u32) -> bool {
    caller::Status::of(thread).has_fatal_signal()
}

/// A FUSE mount in the node view that the extension answers.
pub struct ViewMount(Channel);

impl ViewMount {
    /// Mounts at `path`, in place of an earlier forwarder's mount.
    ///
    /// # Errors
    /// As mount(2).
    pub async fn new(view: NodeView, path: &'static str, source: &str) -> io::Result<ViewMount> {
        let _ = view.unmount(path.as_ref()).await;
        view.enter(move || std::fs::create_dir_all(path)).await?;
        Channel::new(view.mount_fuse(path.as_ref(), source).await?).map(ViewMount)
    }

    /// `None` once the mount is gone.
    pub async fn next(&mut self) -> Option<fuse::Request> {
        self.0.next().await
    }

    /// For waking those who poll.
    pub fn notifier(&self) -> fuse::Notifier {
        fuse::Notifier::new(self.0.device())
    }
}
