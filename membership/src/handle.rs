//! The membership API for the rest of the daemon.

use crate::Error;
use crate::command::{
    Command, Drain, NodeIncarnation, Operation, Rename, ReturnPids, SetLimitShare, SetProperty, SetUserLimit,
};
use crate::core::Status;
use crate::history::{History, TransitionStream};
use crate::lease::Lease;
use crate::rpc::{
    ChangeReply, ChangeRequest, DataDaemonState, ReplaceVoter, ReplyBody, RequestBody, RpcReply,
};
use crate::runtime::random_number;
use crate::runtime::{ExitReason, Input, RuntimeState};
use crate::service::FORWARD_DEADLINE;
use crate::wire::{Node, Property, View};
use base::{Epoch, NodeId, PidBlock};
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

/// The timeout for committing a change of the cluster table.
pub const CHANGE_DEADLINE: Duration = Duration::from_secs(5);
/// The longest wait for the reply of a master that still sends heartbeats.
const SLOW_MASTER_TIMEOUT: Duration = Duration::from_secs(60);
/// The retry interval while there is no master.
pub(crate) const ATTEMPT_INTERVAL: Duration = Duration::from_millis(100);

/// A handle to this node's running membership. Clones share it.
#[derive(Clone)]
pub struct Handle {
    shared: Arc<RuntimeState>,
}

impl Handle {
    pub(crate) fn new(shared: Arc<RuntimeState>) -> Handle {
        Handle { shared }
    }

    pub(crate) fn shared(&self) -> &RuntimeState {
        &self.shared
    }

    /// This node's row, with its incarnation and the id of this run of `ssid`.
    pub fn local(&self) -> &Node {
        &self.shared.local
    }

    /// The newest committed view known to this node.
    pub fn view(&self) -> Arc<View> {
        self.shared.history.view()
    }

    /// Watches the committed views, in order. A slow reader skips to the newest.
    pub fn watch(&self) -> watch::Receiver<Arc<View>> {
        self.shared.history.watch()
    }

    /// Streams every transition later than `after`, once and in order, each with the resulting view.
    pub fn transitions(&self, after: Epoch) -> TransitionStream {
        self.shared.history.transitions(after).until(self.shared.over.clone())
    }

    /// The transitions that this node retains, for paged reading.
    pub fn history(&self) -> History {
        self.shared.history.clone()
    }

    /// This node's lease. It is not held while there is no master with a quorum.
    pub fn lease(&self) -> Lease {
        self.shared.lease.clone()
    }

    /// The membership status; `None` if membership has ended or is overloaded.
    pub async fn status(&self) -> Option<Status> {
        let (reply, status) = oneshot::channel();
        self.shared.inbox.try_send(Input::Status(reply)).ok()?;
        status.await.ok()
    }

    /// Reports whether this node's `ssid --data` is available. Without it the node is STALLED.
    pub fn set_data_up(&self, up: bool) {
        self.shared.data_up.store(up, Ordering::Relaxed);
        // The wake-up only saves time: the core's next tick would notice the flag too.
        let _ = self.shared.inbox.try_send(Input::Wake);
    }

    /// Reports the data daemon's state to the master. If it has failed, this node loses its lease and is declared DOWN.
    pub fn set_data_daemon(&self, state: DataDaemonState) {
        self.shared.data_daemon.store(state.into(), Ordering::Relaxed);
    }

    /// Sets the keys with which incoming heartbeats may be signed.
    pub fn set_heartbeat_keys(&self, keys: Vec<[u8; 32]>) {
        *self.shared.keys.lock().unwrap_or_else(PoisonError::into_inner) = keys;
    }

    /// Ends this incarnation: the node becomes DOWN, and keeps its name and id. Its lease ends first, as before any DOWN.
    ///
    /// # Errors
    /// [`Error::Undecided`] if there is no master with a majority in time.
    pub async fn leave(&self) -> Result<(), Error> {
        self.shared.leaving.store(true, Ordering::Release);
        // The wake-up only saves time: the core's next tick would notice the flag too.
        let _ = self.shared.inbox.try_send(Input::Wake);
        let mut lease = self.lease();
        while lease.is_held() && lease.changed().await.is_some() {}
        self.commit(Operation::Leave(self.incarnation())).await.map(drop)
    }

    /// Allocates a spare pid block to this node, which keeps it across incarnations until it returns it.
    ///
    /// # Errors
    /// [`Error::Refused`] if this incarnation has ended, no block is left, or the node has the maximum; [`Error::Undecided`].
    pub async fn take_pids(&self) -> Result<PidBlock, Error> {
        self.commit(Operation::TakePids(self.incarnation())).await.map(|decided| PidBlock(granted(&decided)))
    }

    /// Returns a spare pid block. No task on this node may have a pid in it.
    ///
    /// # Errors
    /// [`Error::Refused`] if this incarnation has ended, or another node has the block; [`Error::Undecided`].
    pub async fn return_pids(&self, block: PidBlock) -> Result<(), Error> {
        self.commit(Operation::ReturnPids(ReturnPids { life: self.incarnation(), block: block.0 }))
            .await
            .map(drop)
    }

    /// Permanently allocates a range of object ids to this node, and returns its number ([`crate::ranges::object_ids`]).
    ///
    /// # Errors
    /// [`Error::Refused`] if this incarnation has ended, or no range is left; [`Error::Undecided`].
    pub async fn take_objects(&self) -> Result<u32, Error> {
        self.commit(Operation::TakeObjects(self.incarnation())).await.map(|decided| granted(&decided))
    }

    /// Sets a user's cluster-wide process limit; 0 removes it.
    ///
    /// # Errors
    /// [`Error::Refused`] for root, or if too many users have a limit; [`Error::Undecided`].
    pub async fn limit_user(&self, uid: u32, processes: u32) -> Result<(), Error> {
        self.commit(Operation::LimitUser(SetUserLimit { uid, processes })).await.map(drop)
    }

    /// Sets this node's share of a user's limit to `processes`, or to as much as is free, and returns the epoch at which that
    /// holds. Before lowering a share, the caller must ensure that the user has no more processes than that here.
    ///
    /// # Errors
    /// [`Error::Refused`] if this incarnation has ended; [`Error::Undecided`], after which the change may still commit.
    pub async fn hold_share(&self, uid: u32, processes: u32) -> Result<Epoch, Error> {
        let decided = self
            .commit(Operation::HoldShare(SetLimitShare { life: self.incarnation(), uid, processes }))
            .await?;
        Ok(Epoch(decided.outcome.map_or(0, |outcome| outcome.number)))
    }

    fn incarnation(&self) -> NodeIncarnation {
        NodeIncarnation { node: self.shared.local.id, life: self.shared.local.incarnation }
    }

    /// Permanently removes a DOWN node from the table. A voter is replaced first.
    ///
    /// # Errors
    /// [`Error::Refused`] if it is alive or unknown, [`Error::Undecided`] without a master in time.
    pub async fn remove(&self, node: NodeId) -> Result<(), Error> {
        self.commit(Operation::Remove(node.0)).await.map(drop)
    }

    /// Renames a node.
    ///
    /// # Errors
    /// [`Error::Refused`] if the name is invalid or in use; [`Error::Undecided`].
    pub async fn rename(&self, node: NodeId, name: &str) -> Result<(), Error> {
        self.commit(Operation::Rename(Rename { node: node.0, name: name.into() })).await.map(drop)
    }

    /// Drains or undrains a node. No new work is placed on a drained node.
    ///
    /// # Errors
    /// [`Error::Refused`] if there is no such node; [`Error::Undecided`].
    pub async fn drain(&self, node: NodeId, drained: bool) -> Result<(), Error> {
        self.commit(Operation::Drain(Drain { node: node.0, drained })).await.map(drop)
    }

    /// Sets a property in a node's row. An empty value removes the key.
    ///
    /// # Errors
    /// [`Error::Refused`] if the property is too long, or the node has too many; [`Error::Undecided`].
    pub async fn set_info(&self, node: NodeId, key: &str, value: &str) -> Result<(), Error> {
        let property = Some(Property { key: key.into(), value: value.into() });
        self.commit(Operation::Describe(SetProperty { node: node.0, property })).await.map(drop)
    }

    /// Sets the desired number of voters: 1, 3, 5 or 7. The master reconfigures in the background.
    ///
    /// # Errors
    /// [`Error::Refused`] for another number; [`Error::Undecided`].
    pub async fn set_voters(&self, wanted: u32) -> Result<(), Error> {
        self.commit(Operation::WantVoters(wanted)).await.map(drop)
    }

    /// Sets the largest cluster size, 3 to 256, at which the master monitors every node directly. A larger cluster uses observer
    /// mode.
    ///
    /// # Errors
    /// [`Error::Refused`] for another number; [`Error::Undecided`].
    pub async fn set_direct_max(&self, most: u32) -> Result<(), Error> {
        self.commit(Operation::DirectMax(most)).await.map(drop)
    }

    /// Sets the lease, the failure timeout and the I/O timeout.
    ///
    /// # Errors
    /// [`Error::Refused`] if their relations do not hold; [`Error::Undecided`].
    pub async fn set_timeouts(&self, timeouts: crate::Timeouts) -> Result<(), Error> {
        self.commit(Operation::Timeouts(timeouts)).await.map(drop)
    }

    /// Replaces the voter `old` by `new`, and waits until that is done.
    ///
    /// # Errors
    /// [`Error::Refused`] if `old` is not a voter, or `new` cannot become one; [`Error::Undecided`].
    pub async fn replace_voter(&self, old: NodeId, new: NodeId) -> Result<(), Error> {
        self.change(RequestBody::Replace(ReplaceVoter { old: old.0, new: new.0 })).await.map(drop)
    }

    /// Waits until this node's membership ends, and returns the reason.
    pub async fn ended(&self) -> ExitReason {
        let mut ended = self.shared.ended.clone();
        let seen = ended.wait_for(Option::is_some).await.ok().and_then(|ended| ended.clone());
        seen.unwrap_or_else(|| ExitReason::Failed("its thread was stopped".into()))
    }

    /// Stops the threads within one tick, without notifying the cluster.
    pub fn stop(&self) {
        self.shared.stopping.store(true, Ordering::Relaxed);
        let _ = self.shared.inbox.try_send(Input::Wake);
    }

    /// Commits an operation exactly once, across retries.
    pub(crate) async fn commit(&self, operation: Operation) -> Result<ChangeReply, Error> {
        let command = Some(Command { at_ms: 0, act: Some(operation) });
        self.change(RequestBody::Change(ChangeRequest {
            command,
            session: random_number(),
            forwarded: false,
        }))
        .await
    }

    /// Sends a change request to the current master, with retries.
    pub(crate) async fn change(&self, body: RequestBody) -> Result<ChangeReply, Error> {
        let local = self.shared.local.node_id();
        let deadline = Instant::now() + CHANGE_DEADLINE;
        let mut attempts = tokio::time::interval(ATTEMPT_INTERVAL);
        while Instant::now() < deadline {
            attempts.tick().await;
            let mut reply = Some(self.shared.call_core(local, self.shared.request(body.clone())).await);
            if let Some(ReplyBody::NotMaster(master)) = reply.as_ref().and_then(|reply| reply.say.as_ref()) {
                reply = match master {
                    0 => None,
                    master => self.call_master(NodeId(*master), body.clone()).await,
                };
            }
            match reply.and_then(|reply| reply.say) {
                Some(ReplyBody::Decided(decided)) => return Ok(decided),
                // The leave was committed, but its reply was lost.
                Some(ReplyBody::Evicted(_)) if self.shared.leaving.load(Ordering::Relaxed) => {
                    return Ok(ChangeReply::default());
                }
                Some(ReplyBody::Refused(why)) => return Err(Error::Refused(why)),
                _ => {}
            }
        }
        Err(Error::Undecided(match self.status().await {
            Some(Status { master: Some(_), .. }) => {
                "the master has changed or is slow, and the change may still take effect".into()
            }
            _ => "no quorum: there is no master with a majority of the voters".into(),
        }))
    }

    /// Waits for the reply as long as `master` is heard. A repeated request would wait for a commit of its own, so with
    /// slow disks no attempt would ever be answered.
    async fn call_master(&self, master: NodeId, body: RequestBody) -> Option<RpcReply> {
        let is_lost = async {
            tokio::time::sleep(FORWARD_DEADLINE).await;
            while self.status().await.is_some_and(|status| status.master == Some(master)) {
                tokio::time::sleep(ATTEMPT_INTERVAL).await;
            }
        };
        tokio::select! {
            reply = self.shared.call_peer(master, body, SLOW_MASTER_TIMEOUT) => reply,
            () = is_lost => None,
        }
    }
}

fn granted(decided: &ChangeReply) -> u32 {
    decided.outcome.as_ref().map_or(0, |outcome| outcome.granted)
}
