//! Finds other nodes' forwarders, and delivers requests to them.

use crate::abandoned::AbandonedCalls;
use crate::control::{self, ClusterMap, Locate, Location};
use crate::wire::{FILES, Handle, Outcome, Purpose, Reply, Request, RunId, TreeId};
use base::codec::ServiceHello;
use base::{FrameReader, NodeId, encode_frame};
use bytes::Bytes;
use fabric::{Endpoint, Peer, Priority};
use parking_lot::Mutex;
use prost::Message;
use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

/// After this time a request is sent again.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
pub const RETRY_DELAY: Duration = Duration::from_millis(20);
const RECONNECT_DELAY: Duration = Duration::from_millis(100);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The fabric gives no shorter call to an I/O thread.
const BULK_BYTES_MIN: usize = 64 << 10;

/// One run of a node's forwarder.
pub struct Link {
    node: NodeId,
    incarnation: u64,
    pub run: RunId,
    address: SocketAddr,
    unacknowledged: Mutex<Vec<u64>>,
    pub heard: Mutex<Instant>,
}

/// The forwarder, or its node, has ended. It may have run the request.
#[derive(Debug)]
pub struct Lost;

/// How a request travels.
#[derive(Clone, Copy)]
pub enum Carriage {
    /// In order with the others of its priority.
    Ordered(Priority),
    /// On any I/O thread. It moves so many bytes. A copy may arrive late, even after later requests have been answered.
    Unordered(usize),
}

impl From<Priority> for Carriage {
    fn from(priority: Priority) -> Carriage {
        Carriage::Ordered(priority)
    }
}

/// What an abandoned request holds up.
#[derive(PartialEq)]
pub enum Scope {
    /// The changes in a tree, including those of its locks.
    Tree(TreeId),
    /// All requests for an inode. A device has a node.
    Inode(TreeId, Option<NodeId>, Handle),
}

pub struct Peers {
    pub endpoint: Endpoint,
    pub run: RunId,
    pub map: watch::Sender<ClusterMap>,
    /// Notified for each request, from the kernel or a peer.
    pub activity: Notify,
    pub abandoned: AbandonedCalls<Scope>,
    admin_socket: PathBuf,
    links: Mutex<HashMap<NodeId, Arc<Link>>>,
    numbers: AtomicU64,
}

pub fn random() -> rustix::io::Result<u64> {
    let mut bytes = [0; 8];
    rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())?;
    Ok(u64::from_le_bytes(bytes))
}

impl Peers {
    pub fn new(endpoint: Endpoint, admin_socket: PathBuf) -> io::Result<Peers> {
        let (map, activity, abandoned, links, numbers) = Default::default();
        Ok(Peers {
            endpoint,
            run: RunId(random()? | 1),
            map,
            activity,
            abandoned,
            admin_socket,
            links,
            numbers,
        })
    }

    /// A number for a request or an open file, unique in this run.
    pub fn next_number(&self) -> u64 {
        self.numbers.fetch_add(1, Relaxed) + 1
    }

    /// How a request travels that moves so many bytes and needs no order.
    pub fn carriage(&self, bytes: usize, otherwise: Priority) -> Carriage {
        let is_spread = bytes >= BULK_BYTES_MIN && self.endpoint.io_threads() > 1;
        if is_spread { Carriage::Unordered(bytes) } else { otherwise.into() }
    }

    fn peer(&self, node: NodeId) -> Peer {
        Peer { node, ..self.endpoint.local() }
    }

    /// Asks the node's `ssid`, through ours. `None` if either does not reply.
    pub async fn locate(&self, node: NodeId, must_start: bool) -> Option<Location> {
        let mut stream = UnixStream::connect(&self.admin_socket).await.ok()?;
        let hello = encode_frame(&ServiceHello { service: control::SERVICE.into(), version: 1 });
        stream.write_all(&[hello, encode_frame(&Locate { node: node.0, must_start })].concat()).await.ok()?;
        let location: Location =
            service::local::next_frame(&mut stream, &mut FrameReader::default()).await.ok()??;
        location.error.is_empty().then_some(location)
    }

    /// Waits for the node's forwarder. `None` if the node is DOWN or has none.
    pub async fn link(&self, node: NodeId, must_start: bool) -> Option<Arc<Link>> {
        loop {
            let known = self.links.lock().get(&node).cloned();
            if let Some(link) = known.filter(|link| !link.has_ended(&self.map.borrow())) {
                return Some(link);
            }
            let ip = self.map.borrow().live(node)?.control_addr()?.ip();
            let Some(Location { run, port, incarnation, .. }) = self.locate(node, must_start).await else {
                sleep(RECONNECT_DELAY).await;
                continue;
            };
            let (run, address) = (RunId((run != 0).then_some(run)?), SocketAddr::new(ip, port as u16));
            if node != self.endpoint.local().node {
                self.endpoint.set_address(self.peer(node), address);
            }
            let mut links = self.links.lock();
            if links.get(&node).is_none_or(|link| (link.run, link.incarnation) != (run, incarnation)) {
                let (unacknowledged, heard) = (Mutex::default(), Mutex::new(Instant::now()));
                links.insert(node, Arc::new(Link { node, incarnation, run, address, unacknowledged, heard }));
            }
        }
    }

    /// Sends a request until it has a final reply. A dropped call may be repeated with the same request.
    pub async fn deliver(
        &self,
        link: &Link,
        request: &mut Request,
        message: &Bytes,
        carriage: impl Into<Carriage>,
    ) -> Result<Reply, Lost> {
        (request.client_run, request.server_run) = (self.run.0, link.run.0);
        if request.purpose() == Purpose::Operate {
            request.acknowledged.append(&mut link.unacknowledged.lock());
        }
        let message = fabric::Message { head: request.encode_to_vec().into(), bulk: message.clone() };
        let mut map = self.map.subscribe();
        let result = tokio::select! {
            biased;
            () = async { _ = map.wait_for(|map| link.has_ended(map)).await } => Err(Lost),
            result = self.repeat(link, request.number, message, carriage.into()) => result,
        };
        request.acknowledged.clear();
        if result.is_ok() {
            *link.heard.lock() = Instant::now();
        } else {
            self.links.lock().retain(|_, known| known.run != link.run);
        }
        result
    }

    async fn repeat(
        &self,
        link: &Link,
        number: u64,
        message: fabric::Message,
        carriage: Carriage,
    ) -> Result<Reply, Lost> {
        let mut may_acknowledge = number != 0;
        loop {
            let (peer, message) = (self.peer(link.node), message.clone());
            let answered = match carriage {
                Carriage::Ordered(priority) => {
                    self.endpoint.call(peer, FILES, priority, message, CALL_TIMEOUT).await
                }
                Carriage::Unordered(bytes) => {
                    self.endpoint.call_unordered(peer, FILES, message, bytes, CALL_TIMEOUT).await
                }
            };
            match answered {
                Ok(answer) => {
                    let reply = Reply::decode(answer.head).map_err(|_| Lost)?;
                    match reply.outcome() {
                        Outcome::Pending => {}
                        Outcome::Restarted => return Err(Lost),
                        _ => {
                            link.unacknowledged.lock().extend(may_acknowledge.then_some(number));
                            return Ok(Reply { payload: answer.bulk, ..reply });
                        }
                    }
                }
                Err(error) => {
                    tracing::debug!("{error}");
                    // The failed copy may arrive at any time, and would run again if the server forgot the reply.
                    may_acknowledge &= matches!(carriage, Carriage::Ordered(_));
                    sleep(RECONNECT_DELAY).await;
                    if self.locate(link.node, false).await.is_some_and(|now| now.run != link.run.0) {
                        return Err(Lost);
                    }
                }
            }
        }
    }

    /// True if the forwarder serves the tree.
    pub async fn ping(&self, link: &Link, tree: TreeId) -> bool {
        let mut request = Request { purpose: Purpose::Ping.into(), tree: tree.0, ..Request::default() };
        let reply = self.deliver(link, &mut request, &Bytes::new(), Priority::Control).await;
        reply.is_ok_and(|reply| reply.outcome() == Outcome::Done)
    }

    pub async fn probe(&self, tree: TreeId) -> io::Result<()> {
        let owner = NodeId(self.map.borrow().route(tree).map_or(0, |route| route.owner));
        let problem = match timeout(PROBE_TIMEOUT, self.link(owner, true)).await {
            Err(_) => "the owner does not reply".into(),
            Ok(None) => "the owner is DOWN".into(),
            Ok(Some(link)) => match timeout(PROBE_TIMEOUT, self.ping(&link, tree)).await {
                Ok(true) => return Ok(()),
                Ok(false) => "the owner does not serve it".into(),
                Err(_) => format!("no reply from {}; allow that TCP port between the nodes", link.address),
            },
        };
        Err(io::Error::other::<String>(problem))
    }
}

impl Link {
    fn has_ended(&self, map: &ClusterMap) -> bool {
        map.live(self.node).is_none_or(|node| node.incarnation > self.incarnation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Done;

    impl fabric::Service for Done {
        fn handle(self: Arc<Self>, _: Peer, _: fabric::Message) -> fabric::Reply {
            fabric::Reply::Now(fabric::Message::default())
        }
    }

    #[tokio::test]
    async fn a_request_is_not_acknowledged_while_a_failed_copy_could_still_arrive() {
        let (node, address) = (NodeId(1), SocketAddr::from(([127, 0, 0, 1], 0)));
        let (local, key) = (Peer { node, role: fabric::Role::Data }, fabric::ClusterKey::from_bytes([7; 32]));
        let endpoint = Endpoint::bind(fabric::Config::new(local, address, key, "test")).await.unwrap();
        let peers = Peers::new(endpoint.clone(), "/dev/null/none".into()).unwrap();
        let (unacknowledged, heard) = (Mutex::default(), Mutex::new(Instant::now()));
        let link = Link { node, incarnation: 1, run: peers.run, address, unacknowledged, heard };
        let send = |number, carriage| peers.repeat(&link, number, fabric::Message::default(), carriage);
        let (ordered, unordered) = (Carriage::Ordered(Priority::Data), Carriage::Unordered(BULK_BYTES_MIN));
        // The first copies fail, because the service does not exist yet.
        let serve = async { endpoint.serve(FILES, Arc::new(Done)) };
        let replies = futures_util::future::join3(send(1, ordered), send(2, unordered), serve).await;
        assert!(replies.0.is_ok() && replies.1.is_ok() && send(3, unordered).await.is_ok());
        assert_eq!(*link.unacknowledged.lock(), [1, 3]);
    }
}
