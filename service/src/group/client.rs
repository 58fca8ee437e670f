//! Gets a request to the group's leader.

use super::wire::{self, ControlRequest};
use super::{Error, Group, Replicated, RequestId};
use crate::{LeaderSearch, LeaderSearchReply};
use base::NodeId;
use bytes::Bytes;
use prost::Message;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
const RETRY_BUDGET: Duration = Duration::from_secs(10);

impl<M: Replicated> Group<M> {
    /// Has the leader execute a request. A change is applied once, however often it is sent.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn call(&self, request: &M::Request) -> Result<M::Reply, Error> {
        let (RequestId(id), start, mut error) = (RequestId::random(), Instant::now(), Error::NoLeader);
        let message = wire::wrap::<M, _>(request, |body| wire::Request { id, body, ..Default::default() });
        while start.elapsed() < RETRY_BUDGET {
            let (view, known) = (self.context().view(), self.0.search.known());
            let voters = view.voters.iter().copied().map(NodeId).filter(|node| Some(*node) != known);
            let (mut exists, mut replies) = (known.is_some(), 0);
            for node in known.into_iter().chain(voters) {
                // A repeated request waits for a commit of its own, so a leader with slow disks gets all the time.
                let rest = RETRY_BUDGET.saturating_sub(start.elapsed());
                let timeout = if Some(node) == known { rest.max(CALL_TIMEOUT) } else { CALL_TIMEOUT };
                let sent = tokio::select! {
                    biased;
                    sent = self.send(node, message.clone(), timeout) => sent,
                    () = self.leader_moves(known, node) => { exists = true; break }
                };
                let Some((reply, whole)) = sent else { continue };
                if reply.knows_group.is_none()
                    && let Some(reply) = wire::unwrap::<M, _>(whole, reply.body)
                {
                    self.0.search.remember(node);
                    return Ok(reply);
                }
                if reply.version < M::required_version(request) {
                    return Err(Error::Outdated(node));
                }
                if let Some(problem) = reply.problem {
                    error = Error::BrokenReplica(node, problem);
                }
                exists |= reply.knows_group != Some(false);
                replies += 1;
            }
            if !exists && replies > view.voters.len() / 2 {
                if !M::creates_group(request) {
                    return Ok(M::Reply::default());
                }
                let created = self.control(NodeId(view.master), ControlRequest::Create(()), id).await;
                if let Some(refusal) = created.filter(|reply| !reply.error.is_empty()) {
                    error = Error::CannotCreate(refusal.error);
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
        Err(error)
    }

    /// Returns once a search finds a leader other than the `known` and the `called` node. This must poll, because a leader that hangs or is
    /// cut off sends no redirect.
    async fn leader_moves(&self, known: Option<NodeId>, called: NodeId) {
        let probe = Bytes::from(
            wire::Request { control: Some(ControlRequest::Probe(())), ..Default::default() }.encode_to_vec(),
        );
        let locate = |node| {
            let sent = self.send(node, probe.clone(), LeaderSearch::TIMEOUT);
            async move {
                let (reply, _) = sent.await.unwrap_or_default();
                LeaderSearchReply {
                    is_leader: reply.is_leader,
                    members: reply.members.into_iter().map(NodeId).collect(),
                }
            }
        };
        while [known, Some(called)].contains(&self.0.search.known()) {
            sleep(LeaderSearch::TIMEOUT).await;
            self.0.search.run(LeaderSearch::TIMEOUT, || self.context().view(), &locate).await;
        }
    }

    /// Sends a control message to `node`; `None` if the node does not reply.
    pub(super) async fn control(
        &self,
        node: NodeId,
        control: ControlRequest,
        group: u64,
    ) -> Option<wire::Reply> {
        let request = wire::Request { control: Some(control), group, ..Default::default() };
        self.context().call(node, M::NUMBER, &request, CALL_TIMEOUT).await.ok()
    }

    /// Sends an encoded request to `node`. Returns the reply's group header, and the whole encoded reply.
    async fn send(&self, node: NodeId, request: Bytes, timeout: Duration) -> Option<(wire::Reply, Bytes)> {
        let whole = self.context().call_raw(node, M::NUMBER, request, timeout).await.ok()?;
        Some((wire::Reply::decode(whole.clone()).ok()?, whole))
    }
}
