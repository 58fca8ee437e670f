//! The runtime's RPC with other nodes: ordered and unordered requests, and their replies.

use super::Event;
use super::core::ordered_channel::{SendAttempt, TrafficClass};
use super::core::routes::Route;
use super::early_requests::Turn;
use super::limits::{ATTEMPT_TIMEOUT, TABLE_TIMEOUT};
use super::runtime::RuntimeState;
use super::syscalls::forward::{Backoff, UNKNOWN};
use crate::sys::memory::keep_for_streams;
use crate::wire::FlowWindow;
use crate::wire::peer::{PeerReply, Request, RequestBody};
use base::NodeId;
use fabric::{Message, Peer, Priority, Reply, Role, Service, service};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use prost::Message as _;
use rustix::io::Errno;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

pub(super) fn raw(errno: Errno) -> u32 {
    errno.raw_os_error() as u32
}

/// Converts a peer's errno; an invalid one becomes ESRCH.
pub(super) fn peer_errno(errno: u32) -> Errno {
    match i32::try_from(errno) {
        Ok(errno @ 1..4096) => Errno::from_raw_os_error(errno),
        _ => Errno::SRCH,
    }
}

pub(super) fn error_reply(errno: Errno) -> PeerReply {
    PeerReply { errno: raw(errno), ..PeerReply::default() }
}

/// An ordered request queued for its channel's sender.
pub(super) struct OutgoingRequest {
    pub(super) ticket: SendAttempt,
    pub(super) request: Request,
}

/// One sender task per channel, so that requests reach the fabric in order. Bounded by the channels' windows.
#[derive(Default)]
pub(super) struct ChannelSenders {
    channels: Mutex<HashMap<(NodeId, TrafficClass), UnboundedSender<OutgoingRequest>>>,
}

impl ChannelSenders {
    pub(super) fn post(
        &self,
        shared: &Arc<RuntimeState>,
        to: NodeId,
        class: TrafficClass,
        outgoing: OutgoingRequest,
    ) {
        let mut channels = self.channels.lock();
        let channel = channels.entry((to, class)).or_insert_with(|| {
            let (sender, receiver) = unbounded_channel();
            shared.spawn(post_in_order(shared.clone(), to, class, receiver));
            sender
        });
        // This fails only when the runtime is shutting down.
        let _ = channel.send(outgoing);
    }
}

async fn post_in_order(
    shared: Arc<RuntimeState>,
    to: NodeId,
    class: TrafficClass,
    mut posted: UnboundedReceiver<OutgoingRequest>,
) {
    let mut flying = FuturesUnordered::new();
    let priority = if class == TrafficClass::Control { Priority::Control } else { Priority::Data };
    loop {
        tokio::select! {
            biased;
            Some(OutgoingRequest { ticket, request }) = posted.recv() => {
                let shared = shared.clone();
                flying.push(async move { (ticket, shared.call(to, priority, request, ATTEMPT_TIMEOUT).await) });
            }
            Some((ticket, reply)) = flying.next() => {
                shared.on_peer_reply(to, class, ticket, reply.ok().map(|reply| reply.errno));
            }
            else => return,
        }
    }
}

impl RuntimeState {
    /// One request to the `ssid` of `node`.
    pub(crate) async fn call(
        &self,
        node: NodeId,
        priority: Priority,
        request: Request,
        timeout: Duration,
    ) -> Result<PeerReply, fabric::Error> {
        let peer = Peer { node, role: Role::Control };
        let is_stream = request.body.as_ref().map(TrafficClass::of) == Some(TrafficClass::Data);
        let message = request.into_message();
        notice_bulk(&message);
        let bytes = message.head.len() + message.bulk.len();
        let reply = match is_stream {
            // The receiver restores the order. An older release cannot, but has no I/O threads that would disturb it.
            true => self.endpoint.call_unordered(peer, service::PROCESSES, message, bytes, timeout).await?,
            false => self.endpoint.call(peer, service::PROCESSES, priority, message, timeout).await?,
        };
        // A malformed reply is treated as a refusal.
        Ok(PeerReply::decode(reply.head).unwrap_or_else(|_| error_reply(Errno::PROTO)))
    }

    /// Sends one unordered request.
    pub(crate) async fn request(
        &self,
        node: NodeId,
        body: RequestBody,
        timeout: Duration,
    ) -> Result<PeerReply, fabric::Error> {
        let request = Request { body: Some(body), lane: 0, sequence: 0 };
        self.call(node, Priority::Control, request, timeout).await
    }

    /// Finds the node on which a process runs.
    ///
    /// # Errors
    /// ESRCH; `UNKNOWN` if the lookup timed out.
    pub(crate) async fn where_pid(&self, pid: u32) -> Result<NodeId, Errno> {
        let mut backoff = Backoff::begin();
        loop {
            match self.find(pid).await {
                Err(UNKNOWN) if backoff.pause().await => {}
                found => return found,
            }
        }
    }

    async fn find(&self, pid: u32) -> Result<NodeId, Errno> {
        let routes = self.routes();
        match (routes.place(pid), routes.from_here(pid as i32)) {
            (Some(node), _) if node != self.node => Ok(node),
            (_, Route::Here) => self.find_here(pid),
            (_, Route::Errno(errno)) => Err(errno),
            (_, Route::Unknown) => Err(UNKNOWN),
            (_, Route::Node(node)) => {
                match self.request(node, RequestBody::Where(pid), TABLE_TIMEOUT).await {
                    Ok(reply) if reply.node != 0 => Ok(NodeId(reply.node)),
                    Ok(reply) if reply.errno != raw(UNKNOWN) => Err(Errno::SRCH),
                    _ => Err(UNKNOWN),
                }
            }
        }
    }

    fn find_here(&self, pid: u32) -> Result<NodeId, Errno> {
        match self.exists(pid) {
            true => Ok(self.node),
            false if self.routes().is_final(pid as i32) => Err(Errno::SRCH),
            false => Err(UNKNOWN),
        }
    }

    /// Handles a peer's `Where` request, as directory owner or runner.
    fn where_from_peer(&self, pid: u32) -> PeerReply {
        let found = match self.routes().from_peer(pid as i32) {
            Route::Here => self.find_here(pid),
            Route::Node(node) => Ok(node),
            Route::Errno(errno) => Err(errno),
            Route::Unknown => Err(UNKNOWN),
        };
        found.map_or_else(error_reply, |node| PeerReply { node: node.0, ..PeerReply::default() })
    }

    pub(super) fn exists(&self, pid: u32) -> bool {
        let Some(procfs) = &self.procfs else { return false };
        rustix::fs::accessat(
            procfs,
            pid.to_string(),
            rustix::fs::Access::EXISTS,
            rustix::fs::AtFlags::empty(),
        )
        .is_ok()
    }

    fn handle_ordered(self: &Arc<Self>, turn: Turn, request: Request) -> PeerReply {
        let reply = self.take(Event::Peer { from: turn.from, request });
        self.early.wake_next(turn);
        reply.unwrap_or_else(|| error_reply(Errno::INVAL))
    }

    async fn handle_unordered(self: Arc<Self>, body: Option<RequestBody>) -> PeerReply {
        // A daemon that has just started would mistake shadows for processes, and list or signal them twice.
        self.until_known().await;
        match body {
            Some(RequestBody::Call(call)) => {
                PeerReply { called: Some(self.call_from_peer(call).await), ..PeerReply::default() }
            }
            Some(RequestBody::Census(wanted)) => crate::daemon::process_list::local(&self, wanted).await,
            Some(RequestBody::Kill(signal)) => {
                PeerReply { errno: self.kill_from_peer(signal).await, ..PeerReply::default() }
            }
            Some(RequestBody::Group(group)) => {
                PeerReply { members: Some(self.members_here(&group)), ..PeerReply::default() }
            }
            Some(RequestBody::Usage(wanted)) => self.usage_from_peer(wanted),
            Some(RequestBody::Watch(watch)) => self.watch_from_peer(watch).await,
            Some(RequestBody::Where(pid)) => self.where_from_peer(pid),
            Some(RequestBody::Table(())) => crate::daemon::table::local_rows(&self).await,
            Some(RequestBody::TableFrom(part)) => crate::daemon::table::local_part(&self, part).await,
            Some(RequestBody::File(file)) => crate::daemon::table::local_file(&self, file).await,
            _ => error_reply(Errno::INVAL),
        }
    }
}

/// The service that other nodes call.
pub(super) struct ProcessService(pub(super) Arc<RuntimeState>);

impl Service for ProcessService {
    fn handle(self: Arc<Self>, from: Peer, request: Message) -> Reply {
        let shared = self.0.clone();
        notice_bulk(&request);
        let request = match Request::from_message(request) {
            Ok(request) if from.role == Role::Control && from.node != NodeId(0) => request,
            _ => return ready(error_reply(Errno::INVAL)),
        };
        if let Some(RequestBody::File(file)) = &request.body
            && let Some(reply) = crate::daemon::table::quick_file(&shared, file)
        {
            return ready(reply);
        }
        if request.sequence == 0 {
            return Reply::later(async move { message(&shared.handle_unordered(request.body).await) });
        }
        if matches!(request.body, Some(RequestBody::Greet(()))) {
            shared.renew_watches();
        }
        let turn = Turn::of(from.node, &request);
        if shared.is_early(turn) {
            return Reply::later(async move {
                shared.early.wait(turn, || shared.is_early(turn)).await;
                let reply = shared.handle_ordered(turn, request);
                shared.send_frames();
                message(&reply)
            });
        }
        // Handle an ordered request inline, so that the channel sees requests in arrival order.
        ready(shared.handle_ordered(turn, request))
    }

    fn all_started(&self) {
        self.0.send_frames();
    }
}

/// Enables buffer retention in the allocator once a bulk stream appears.
fn notice_bulk(request: &Message) {
    if request.head.len() + request.bulk.len() >= FlowWindow::NARROW.piece {
        keep_for_streams();
    }
}

fn message(reply: &PeerReply) -> Message {
    Message { head: reply.encode_to_vec().into(), ..Message::default() }
}

fn ready(reply: PeerReply) -> Reply {
    Reply::Now(message(&reply))
}
