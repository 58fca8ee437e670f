//! What every node does for a group: it handles requests, and creates or joins the group when it is asked to.

use super::rollback::{self, Observed};
use super::store::{Store, StoreError};
use super::wire::{self, ControlRequest};
use super::{Group, Log, Replicated, RequestId};
use crate::Duplicate;
use bytes::Bytes;
use futures_util::future::join_all;
use prost::Message;
use std::time::Duration;

/// The parameters with which a member's store is created, if it does not exist yet.
pub(super) struct StoreParameters {
    group: u64,
    is_founder: bool,
}

/// Lengthens the Raft heartbeat interval, so that idle nodes wake less often. A leader resigns if no quorum answers within the
/// lease, so that spans several heartbeats. Nothing else may rely on the lease: members that run release 0.1 start an election after 400 ms.
fn tune(config: &mut replog::Config) {
    config.heartbeat = Duration::from_millis(400);
    config.lease = Duration::from_millis(1_300);
    config.election_min = Duration::from_millis(1_500);
    config.election_spread = Duration::from_millis(500);
}

impl<M: Replicated> Group<M> {
    pub(super) fn store(&self) -> Store {
        Store(self.context().state_dir.join(M::NAME))
    }

    pub(super) async fn handle(self, whole: Bytes) -> Bytes {
        let request = wire::Request::decode(whole.clone()).unwrap_or_default();
        let mut reply = wire::Reply { version: M::VERSION, ..Default::default() };
        let opened = match request.control {
            Some(ControlRequest::Join(())) => Some(self.join(request.group).await),
            Some(ControlRequest::Create(())) => self.create(request.group).await,
            Some(ControlRequest::Probe(())) => {
                if let Some((_, log)) = self.0.member.get() {
                    reply.is_leader = log.leadership().borrow().leader == Some(log.member());
                    reply.members =
                        log.voters().borrow().members().iter().map(|member| member.node.0).collect();
                }
                None
            }
            None => {
                match self.execute(RequestId(request.id), wire::unwrap::<M, _>(whole, request.body)).await {
                    Some(result) => return wire::wrap::<M, _>(&result, |body| wire::Reply { body, ..reply }),
                    None => None,
                }
            }
        };
        match opened {
            Some(Ok(disk)) => reply.disk = disk.0.to_le_bytes().into(),
            Some(Err(error)) => reply.error = error.to_string(),
            None => {
                reply.problem = self.problem();
                reply.knows_group = Some(self.store().exists() || self.store().is_lost());
            }
        }
        reply.encode_to_vec().into()
    }

    /// Why this node's replica does not run.
    fn problem(&self) -> Option<String> {
        match self.0.member.get() {
            _ if self.store().is_lost() => Some(StoreError::Missing(self.store().0).to_string()),
            Some((_, log)) => {
                log.ended().borrow().as_ref().map(|why| format!("{why}; mend that and run `ssi node reload`"))
            }
            None => self.0.open_error.lock().clone(),
        }
    }

    /// Executes a request; `None` if this node cannot, as when it is not the leader.
    async fn execute(&self, id: RequestId, request: Option<M::Request>) -> Option<M::Reply> {
        let request = match self.0.interceptor.get() {
            Some(interceptor) => match interceptor(request?) {
                Ok(reply) => return Some(reply.await),
                Err(request) => request,
            },
            None => request?,
        };
        M::execute(&self.as_leader()?, id, request).await.ok()
    }

    async fn join(&self, group: u64) -> Result<replog::DiskId, StoreError> {
        let disk = self.open_in_task(StoreParameters { group, is_founder: false }).await?;
        if self.0.member.get().is_some_and(|(own, _)| *own != group) {
            let error = StoreError::OtherGroup(self.store().0);
            tracing::warn!("{error}");
            return Err(error);
        }
        Ok(disk)
    }

    /// Creates the group. `None` if this node is not the membership master, a group exists, or too few voters reply.
    async fn create(&self, group: u64) -> Option<Result<replog::DiskId, StoreError>> {
        let view = self.context().view();
        let probes = view.nodes.iter().map(|node| self.control(node.node_id(), ControlRequest::Probe(()), 0));
        let replies = join_all(probes).await;
        let voters = view
            .nodes
            .iter()
            .zip(&replies)
            .filter(|(node, reply)| reply.is_some() && view.voters.contains(&node.id))
            .count();
        let exists = replies.iter().flatten().any(|reply| reply.knows_group());
        if view.master != self.context().node.0 || exists || voters <= view.voters.len() / 2 {
            return None;
        }
        Some(self.open_in_task(StoreParameters { group, is_founder: true }).await)
    }

    /// Opens the store in a task of its own, so that a caller's timeout cannot drop a log that has started.
    async fn open_in_task(&self, new: StoreParameters) -> Result<replog::DiskId, StoreError> {
        tokio::spawn(self.clone().open(Some(new))).await.unwrap_or(Err(StoreError::Stopping))
    }

    /// Starts this node's Raft member, unless it runs already.
    pub(super) async fn open(self, new: Option<StoreParameters>) -> Result<replog::DiskId, StoreError> {
        let _alone = self.0.opening.lock().await;
        if let Some((_, log)) = self.0.member.get() {
            return Ok(log.member().disk);
        }
        let (this, (changed, changes)) = (self.clone(), tokio::sync::watch::channel(()));
        let state = Observed { machine: M::default(), changed };
        let started = tokio::task::spawn_blocking(move || this.start_log(new, state)).await;
        let (group, log) = started.unwrap_or(Err(StoreError::Stopping)).inspect_err(|error| {
            tracing::error!("cannot open this node's replica of {}: {error}", M::NAME);
            *self.0.open_error.lock() = Some(error.to_string());
        })?;
        let disk = log.member().disk;
        let _ = self.0.member.set((group, log.clone()));
        tokio::spawn(rollback::record(self.store(), log.clone(), changes));
        tokio::spawn(self.clone().maintain(log));
        Ok(disk)
    }

    /// Creates the store if asked to, and starts the Raft log. Blocks on disk I/O.
    fn start_log(
        &self,
        new: Option<StoreParameters>,
        state: Observed<M>,
    ) -> Result<(u64, Log<M>), StoreError> {
        let (store, context) = (self.store(), self.context());
        if let Some(StoreParameters { group, is_founder }) = new.filter(|_| !store.exists()) {
            store.create(group, context.node, is_founder)?;
        }
        rollback::check(&store)?;
        let (group, dir) = (store.group()?, store.0.clone());
        let tune = |config: &mut replog::Config| {
            tune(config);
            config.proposal_bytes_max = M::REQUEST_BYTES_MAX;
        };
        let options =
            replog::StartOptions { log: group, node: context.node, dir, tune, on_thread_start: || () };
        context.claim(Duplicate::Log(group))?;
        let log = replog::start_waiting_for_room(options, context.transport.clone(), state);
        Ok((group, log.inspect_err(|_| context.release(&Duplicate::Log(group))).map_err(store.log_error())?))
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_idle_leader_keeps_its_quorum_although_two_heartbeats_are_lost() {
        let me = replog::Member { node: base::NodeId(1), disk: replog::DiskId(1) };
        let mut config = replog::Config::new(me, 0);
        super::tune(&mut config);
        assert!(3 * config.heartbeat < config.lease && config.lease < config.election_min, "{config:?}");
    }
}
