//! Daemons that can be killed and paused, and the paths between them. As on the fabric, requests of one priority start in order,
//! and run to their end also if the caller has gone.

use crate::rpc::{MetadataCall, MetadataRequest, MetadataResponse, ObjectRequest, ObjectResponse};
use base::{NodeId, Prng};
use fabric::{CallTarget, Error, Message, Peer, Priority, Reply, Role, Service, ServiceId, TimeoutStage};
use futures_util::FutureExt;
use membership::View;
use parking_lot::Mutex;
use prost::Message as _;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::sleep;
use tracing::Instrument;

const LARGE_BYTES: usize = 1_400;

/// A message of an object store or of the leader, for the log.
fn show<Object, Metadata>(id: ServiceId, message: &Message) -> String
where
    Object: prost::Message + Default + Debug,
    Metadata: prost::Message + Default + Debug,
{
    match id {
        fabric::service::OBJECTS => format!("{:?}", Object::decode(message.head.clone())),
        fabric::service::METADATA => format!("{:?}", Metadata::decode(message.head.clone())),
        _ => format!("{id:?}"),
    }
}

/// A request is sent this much later, so that others overtake it.
pub struct Delay {
    pub time: Duration,
    /// It is also sent at once, as when its sender has repeated it on a new connection.
    pub is_duplicate: bool,
}

pub type ChooseDelay = Arc<dyn Fn(&Message) -> Option<Delay> + Send + Sync>;

pub struct NetworkState {
    /// Is asked about each request to an object server.
    pub delays: Option<ChooseDelay>,
    /// The new file of each request to end a restripe, as they have arrived.
    pub replacements: Vec<u64>,
    daemons: BTreeMap<NodeId, Link>,
    /// Nodes that are switched off or cut off.
    pub silent: BTreeSet<NodeId>,
    /// The broken paths, by sender and receiver. The value is true if only large messages are dropped.
    pub broken: BTreeMap<(NodeId, NodeId), bool>,
    channels: BTreeMap<(NodeId, NodeId, u8), Arc<tokio::sync::Mutex<()>>>,
    random: Prng,
    trace: DefaultHasher,
}

#[derive(Clone)]
pub struct Network(pub Arc<Mutex<NetworkState>>);

impl Network {
    pub fn new(seed: u64) -> Network {
        let (daemons, silent, broken, channels, trace) = Default::default();
        Network(Arc::new(Mutex::new(NetworkState {
            delays: None,
            replacements: Vec::new(),
            daemons,
            silent,
            broken,
            channels,
            random: Prng::new(seed),
            trace,
        })))
    }

    /// A hash of all messages and their times.
    pub fn trace(&self) -> u64 {
        self.0.lock().trace.finish()
    }

    /// From now on, delays the requests to object servers that `is_slow` picks. That ends with the returned future,
    /// which waits for the first of them.
    pub fn delay_next<Pick: Fn(ObjectRequest) -> bool + Send + Sync + 'static>(
        &self,
        time: Duration,
        is_slow: Pick,
    ) -> impl Future<Output = ()> + use<Pick> {
        let (network, is_delayed) = (self.clone(), Arc::new(tokio::sync::Notify::new()));
        let delayed = is_delayed.clone();
        self.0.lock().delays = Some(Arc::new(move |message| {
            let is_slow = is_slow(ObjectRequest::decode(message.head.clone()).unwrap());
            is_slow.then(|| delayed.notify_one()).map(|()| Delay { time, is_duplicate: false })
        }));
        async move {
            is_delayed.notified().await;
            network.0.lock().delays = None;
        }
    }

    pub fn start_daemon(&self, node: NodeId, view: watch::Receiver<Arc<View>>) -> Link {
        let link = Link { node, network: self.clone(), view, daemon: Arc::default() };
        self.0.lock().daemons.insert(node, link.clone());
        link
    }

    /// Returns when the message has arrived; false if it `is_abandoned` first.
    async fn carry(
        &self,
        from: NodeId,
        to: NodeId,
        message: &Message,
        is_abandoned: impl Fn() -> bool,
    ) -> bool {
        let is_large = message.head.len() + message.bulk.len() >= LARGE_BYTES;
        let is_open = || {
            let paths = self.0.lock();
            let is_broken = paths.broken.get(&(from, to)).is_some_and(|only_large| is_large || !only_large);
            from == to || !(is_broken || paths.silent.contains(&from) || paths.silent.contains(&to))
        };
        while !is_open() {
            sleep(Duration::from_millis(200)).await;
            if is_abandoned() {
                return false;
            }
        }
        let milliseconds = {
            let paths = &mut *self.0.lock();
            (super::now(), from, to, &message.head).hash(&mut paths.trace);
            let most = if paths.random.one_in(200) { 400 } else { 3 };
            if from == to { 0 } else { paths.random.below(most) }
        };
        if milliseconds > 0 {
            sleep(Duration::from_millis(milliseconds)).await;
        }
        true
    }
}

#[derive(Default)]
struct Daemon {
    services: BTreeMap<u16, Arc<dyn Service>>,
    tasks: Vec<AbortHandle>,
    is_dead: bool,
    /// Set while the daemon is paused: the tasks that wait to run.
    paused: Option<Vec<Waker>>,
}

/// One daemon's end of the network.
#[derive(Clone)]
pub struct Link {
    node: NodeId,
    network: Network,
    view: watch::Receiver<Arc<View>>,
    daemon: Arc<Mutex<Daemon>>,
}

impl Link {
    pub fn node(&self) -> NodeId {
        self.node
    }

    pub fn serve(&self, id: ServiceId, service: Arc<dyn Service>) {
        self.daemon.lock().services.insert(id.0, service);
    }

    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.spawn_task(work);
    }

    pub fn spawn_task<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        let (daemon, mut work) = (self.daemon.clone(), Box::pin(work));
        let gated = std::future::poll_fn(move |context| {
            if let Some(waiting) = &mut daemon.lock().paused {
                waiting.push(context.waker().clone());
                return Poll::Pending;
            }
            work.as_mut().poll(context)
        });
        let task =
            tokio::spawn(gated.instrument(tracing::error_span!(parent: None, "node", n = self.node.0)));
        let mut daemon = self.daemon.lock();
        if daemon.is_dead {
            task.abort();
        } else if daemon.tasks.len() == daemon.tasks.capacity() {
            daemon.tasks.retain(|task| !task.is_finished());
        }
        daemon.tasks.push(task.abort_handle());
        task
    }

    pub fn kill(&self) {
        let dead = std::mem::replace(&mut *self.daemon.lock(), Daemon { is_dead: true, ..Daemon::default() });
        dead.tasks.iter().for_each(AbortHandle::abort);
    }

    pub fn set_paused(&self, is_paused: bool) {
        let waiting = std::mem::replace(&mut self.daemon.lock().paused, is_paused.then(Vec::new));
        waiting.into_iter().flatten().for_each(Waker::wake);
    }

    /// Whether the daemon runs and its node is connected.
    pub fn is_responsive(&self) -> bool {
        let daemon = self.daemon.lock();
        !daemon.is_dead && daemon.paused.is_none() && !self.network.0.lock().silent.contains(&self.node)
    }

    pub async fn call(
        &self,
        peer: Peer,
        service: ServiceId,
        priority: Priority,
        message: Message,
        timeout: Duration,
    ) -> Result<Message, Error> {
        // A mount's tasks belong to the runtime, so they outlive their daemon.
        if self.daemon.lock().is_dead {
            return std::future::pending().await;
        }
        let ((done, reply), mut view, target) =
            (oneshot::channel(), self.view.clone(), CallTarget::Peer(peer));
        let delays = self.network.0.lock().delays.clone().filter(|_| service == fabric::service::OBJECTS);
        let send = |done| self.clone().exchange(peer.node, service, priority, message.clone(), done);
        let send_after = |time, done| {
            let exchange = send(done);
            tokio::spawn(sleep(time).then(|()| exchange))
        };
        match delays.and_then(|choose| choose(&message)) {
            None => tokio::spawn(send(done)),
            Some(Delay { time, is_duplicate: false }) => send_after(time, done),
            Some(Delay { time, is_duplicate: true }) => {
                send_after(time, oneshot::channel().0);
                tokio::spawn(send(done))
            }
        };
        let is_down = |view: &Arc<View>| {
            peer.node != self.node && !view.node(peer.node).is_some_and(membership::Node::is_alive)
        };
        tokio::select! {
            biased;
            reply = reply => reply.map_err(|_| Error::Unreachable { target, source: Arc::new(std::io::ErrorKind::ConnectionRefused.into()) }),
            Ok(_) = view.wait_for(is_down) => Err(Error::NodeDown(peer)),
            () = sleep(timeout) => Err(Error::Deadline { target, service, stage: TimeoutStage::Reply, after: timeout }),
        }
    }

    async fn exchange(
        self,
        to: NodeId,
        id: ServiceId,
        priority: Priority,
        message: Message,
        done: oneshot::Sender<Message>,
    ) {
        let (from, network) = (self.node, &self.network);
        let channel = network.0.lock().channels.entry((from, to, priority as u8)).or_default().clone();
        let turn = pin!(channel.lock()).await;
        if !network.carry(from, to, &message, || done.is_closed()).await {
            return;
        }
        let Some(server) = network.0.lock().daemons.get(&to).cloned() else { return };
        let Some(service) = server.daemon.lock().services.get(&id.0).cloned() else { return };
        tracing::trace!("{from} asks {to}: {}", show::<ObjectRequest, MetadataRequest>(id, &message));
        if id == fabric::service::METADATA
            && let Ok(MetadataRequest { call: Some(MetadataCall::Substitute(files)), .. }) =
                prost::Message::decode(message.head.clone())
        {
            network.0.lock().replacements.push(files.new);
        }
        let handler = server.spawn_task(async move {
            match service.handle(Peer { node: from, role: Role::Data }, message) {
                Reply::Now(reply) => reply,
                Reply::Later(reply) => reply.await,
            }
        });
        drop(turn);
        let reply = handler.await;
        // Without a reply, carry an empty message: a broken connection takes as long to be noticed as a reply takes to arrive.
        if network.carry(to, from, reply.as_ref().unwrap_or(&Message::default()), || done.is_closed()).await
            && let Ok(reply) = reply
        {
            tracing::trace!("{to} answers {from}: {}", show::<ObjectResponse, MetadataResponse>(id, &reply));
            let _ = done.send(reply);
        }
    }
}
