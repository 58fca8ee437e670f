//! The runtime's RPC with other nodes: ordered and unordered requests, and their replies.

use super::Event;
use super::errand::{Patience, UNKNOWN};
use super::lane::{Ticket, Track};
use super::limits::{ATTEMPT, TABLE_LONGEST};
use super::routes::Route;
use super::shell::Shared;
use crate::sys::memory::keep_for_streams;
use crate::wire::Window;
use crate::wire::peer::{Answer, Body, Request};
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
pub(super) fn told(errno: u32) -> Errno {
    match i32::try_from(errno) {
        Ok(errno @ 1..4096) => Errno::from_raw_os_error(errno),
        _ => Errno::SRCH,
    }
}

pub(super) fn answer_of(errno: Errno) -> Answer {
    Answer { errno: raw(errno), ..Answer::default() }
}

/// An ordered request queued for its channel's sender.
pub(super) struct Outgoing {
    pub(super) ticket: Ticket,
    pub(super) request: Request,
}

/// One sender task per channel, so that requests reach the fabric in order. Bounded by the channels' windows.
#[derive(Default)]
pub(super) struct Posters {
    lanes: Mutex<HashMap<(NodeId, Track), UnboundedSender<Outgoing>>>,
}

impl Posters {
    pub(super) fn post(&self, shared: &Arc<Shared>, to: NodeId, track: Track, outgoing: Outgoing) {
        let mut lanes = self.lanes.lock();
        let lane = lanes.entry((to, track)).or_insert_with(|| {
            let (sender, receiver) = unbounded_channel();
            shared.spawn(post_in_order(shared.clone(), to, track, receiver));
            sender
        });
        // This fails only when the runtime is shutting down.
        let _ = lane.send(outgoing);
    }
}

async fn post_in_order(
    shared: Arc<Shared>,
    to: NodeId,
    track: Track,
    mut posted: UnboundedReceiver<Outgoing>,
) {
    let mut flying = FuturesUnordered::new();
    let priority = if track == Track::Control { Priority::Control } else { Priority::Data };
    loop {
        tokio::select! {
            biased;
            Some(Outgoing { ticket, request }) = posted.recv() => {
                let shared = shared.clone();
                flying.push(async move { (ticket, shared.call(to, priority, request, ATTEMPT).await) });
            }
            Some((ticket, answer)) = flying.next() => {
                shared.answered(to, track, ticket, answer.ok().map(|answer| answer.errno));
            }
            else => return,
        }
    }
}

impl Shared {
    /// One request to the `ssid` of `node`.
    pub(crate) async fn call(
        &self,
        node: NodeId,
        priority: Priority,
        request: Request,
        longest: Duration,
    ) -> Result<Answer, fabric::Error> {
        let peer = Peer { node, role: Role::Control };
        let message = request.into_message();
        notice_bulk(&message);
        let reply = self.endpoint.call(peer, service::PROCESSES, priority, message, longest).await?;
        // A malformed reply is treated as a refusal.
        Ok(Answer::decode(reply.head).unwrap_or_else(|_| answer_of(Errno::PROTO)))
    }

    /// Sends one unordered request.
    pub(crate) async fn ask(
        &self,
        node: NodeId,
        body: Body,
        longest: Duration,
    ) -> Result<Answer, fabric::Error> {
        let request = Request { body: Some(body), lane: 0, sequence: 0 };
        self.call(node, Priority::Control, request, longest).await
    }

    /// Finds the node on which a process runs.
    ///
    /// # Errors
    /// ESRCH; `UNKNOWN` if the lookup timed out.
    pub(crate) async fn where_pid(&self, pid: u32) -> Result<NodeId, Errno> {
        let mut patience = Patience::begin();
        loop {
            match self.find(pid).await {
                Err(UNKNOWN) if patience.pause().await => {}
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
            (_, Route::Node(node)) => match self.ask(node, Body::Where(pid), TABLE_LONGEST).await {
                Ok(answer) if answer.node != 0 => Ok(NodeId(answer.node)),
                Ok(answer) if answer.errno != raw(UNKNOWN) => Err(Errno::SRCH),
                _ => Err(UNKNOWN),
            },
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
    fn where_from_peer(&self, pid: u32) -> Answer {
        let found = match self.routes().from_peer(pid as i32) {
            Route::Here => self.find_here(pid),
            Route::Node(node) => Ok(node),
            Route::Errno(errno) => Err(errno),
            Route::Unknown => Err(UNKNOWN),
        };
        found.map_or_else(answer_of, |node| Answer { node: node.0, ..Answer::default() })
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

    async fn answer_question(self: Arc<Self>, body: Option<Body>) -> Answer {
        // A daemon that has just started would mistake shadows for processes, and list or signal them twice.
        self.until_known().await;
        match body {
            Some(Body::Call(call)) => {
                Answer { called: Some(self.call_from_peer(call).await), ..Answer::default() }
            }
            Some(Body::Census(wanted)) => crate::census::local(&self, wanted).await,
            Some(Body::Kill(signal)) => {
                Answer { errno: self.kill_from_peer(signal).await, ..Answer::default() }
            }
            Some(Body::Group(group)) => {
                Answer { members: Some(self.members_here(&group)), ..Answer::default() }
            }
            Some(Body::Usage(wanted)) => self.usage_from_peer(wanted),
            Some(Body::Watch(watch)) => self.watch_from_peer(watch).await,
            Some(Body::Where(pid)) => self.where_from_peer(pid),
            Some(Body::Table(())) => crate::table::local_rows(&self).await,
            Some(Body::TableFrom(part)) => crate::table::local_part(&self, part).await,
            Some(Body::File(file)) => crate::table::local_file(&self, file).await,
            _ => answer_of(Errno::INVAL),
        }
    }
}

/// The service that other nodes call.
pub(super) struct Processes(pub(super) Arc<Shared>);

impl Service for Processes {
    fn handle(self: Arc<Self>, from: Peer, request: Message) -> Reply {
        let shared = self.0.clone();
        notice_bulk(&request);
        let request = match Request::from_message(request) {
            Ok(request) if from.role == Role::Control && from.node != NodeId(0) => request,
            _ => return ready(answer_of(Errno::INVAL)),
        };
        if let Some(Body::File(file)) = &request.body
            && let Some(answer) = crate::table::quick_file(&shared, file)
        {
            return ready(answer);
        }
        if request.sequence == 0 {
            return Reply::later(async move { message(&shared.answer_question(request.body).await) });
        }
        if matches!(request.body, Some(Body::Greet(()))) {
            shared.ask_watches_again();
        }
        // Handle it inline, so that the channel sees requests in arrival order.
        let answer = shared.take(Event::Peer { from: from.node, request });
        ready(answer.unwrap_or_else(|| answer_of(Errno::INVAL)))
    }

    fn all_started(&self) {
        self.0.send_frames();
    }
}

/// Enables buffer retention in the allocator once a bulk stream appears.
fn notice_bulk(request: &Message) {
    if request.head.len() + request.bulk.len() >= Window::NARROW.piece {
        keep_for_streams();
    }
}

fn message(answer: &Answer) -> Message {
    Message { head: answer.encode_to_vec().into(), ..Message::default() }
}

fn ready(answer: Answer) -> Reply {
    Reply::Now(message(&answer))
}
