//! What the rest of a daemon holds of membership.

use crate::Error;
use crate::command::{Act, Command, Describe, Drain, HoldShare, Life, LimitUser, Rename, ReturnPids};
use crate::core::Status;
use crate::history::{History, Transitions};
use crate::lease::Lease;
use crate::shell::random_number;
use crate::shell::{Ended, Input, Shared};
use crate::talk::{Ask, Change, DataDaemon, Decided, Replace, Say};
use crate::wire::{Node, Property, View};
use base::{Epoch, NodeId, PidBlock};
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

/// How long a change of the cluster may take to be agreed.
pub const CHANGE_DEADLINE: Duration = Duration::from_secs(5);
/// Between two attempts while there is no master.
pub(crate) const ATTEMPT_INTERVAL: Duration = Duration::from_millis(100);

/// A running membership. Clones are the same one.
#[derive(Clone)]
pub struct Handle {
    shared: Arc<Shared>,
}

impl Handle {
    pub(crate) fn new(shared: Arc<Shared>) -> Handle {
        Handle { shared }
    }

    pub(crate) fn shared(&self) -> &Shared {
        &self.shared
    }

    /// This node's row, with its life and this run of its `ssid`.
    pub fn local(&self) -> &Node {
        &self.shared.local
    }

    /// The newest agreed view that this node knows.
    pub fn view(&self) -> Arc<View> {
        self.shared.history.view()
    }

    /// Every agreed view from now on, in order; one who is slow sees the newest.
    pub fn watch(&self) -> watch::Receiver<Arc<View>> {
        self.shared.history.watch()
    }

    /// Every transition behind `after`, each once and in order, with the view after it.
    pub fn transitions(&self, after: Epoch) -> Transitions {
        self.shared.history.transitions(after).until(self.shared.over.clone())
    }

    /// The transitions that this node remembers, for who reads them in pages.
    pub fn history(&self) -> History {
        self.shared.history.clone()
    }

    /// Whether this node may serve. It may not while there is no master with a majority of the voters behind it.
    pub fn lease(&self) -> Lease {
        self.shared.lease.clone()
    }

    /// How membership is; `None` if it has ended or is overloaded.
    pub async fn status(&self) -> Option<Status> {
        let (reply, status) = oneshot::channel();
        self.shared.inbox.try_send(Input::Status(reply)).ok()?;
        status.await.ok()
    }

    /// Tells everybody whether `ssid --data` of this node is there; without it the node is STALLED.
    pub fn set_data_up(&self, up: bool) {
        self.shared.data_up.store(up, Ordering::Relaxed);
        // Only to be looked at sooner: the next tick would see it too.
        let _ = self.shared.inbox.try_send(Input::Wake);
    }

    /// Tells the master what has become of the data daemon. If it has failed, this node loses its lease and is declared DOWN.
    pub fn set_data_daemon(&self, state: DataDaemon) {
        self.shared.data_daemon.store(state.into(), Ordering::Relaxed);
    }

    /// Takes heartbeats that are signed with any of these keys, from now on.
    pub fn set_heartbeat_keys(&self, keys: Vec<[u8; 32]>) {
        *self.shared.keys.lock().unwrap_or_else(PoisonError::into_inner) = keys;
    }

    /// Ends this node's life in the cluster: DOWN for everybody, its name and id kept. First its lease ends, as before any other DOWN.
    ///
    /// # Errors
    /// [`Error::Undecided`] if there is no master with a majority in time.
    pub async fn leave(&self) -> Result<(), Error> {
        self.shared.leaving.store(true, Ordering::Release);
        // Only to be looked at sooner: the next tick would see it too.
        let _ = self.shared.inbox.try_send(Input::Wake);
        let mut lease = self.lease();
        while lease.is_held() && lease.changed().await.is_some() {}
        self.decide(Act::Leave(self.life())).await.map(drop)
    }

    /// Takes a spare block of pids for this node. It keeps the block, over its lives, until it gives it back.
    ///
    /// # Errors
    /// [`Error::Refused`] if this life is over, no block is left, or the node has the most that one may have; [`Error::Undecided`].
    pub async fn take_pids(&self) -> Result<PidBlock, Error> {
        self.decide(Act::TakePids(self.life())).await.map(|decided| PidBlock(granted(&decided)))
    }

    /// Gives a spare block back: the kernel of this node has no task with an id of it.
    ///
    /// # Errors
    /// [`Error::Refused`] if this life is over, or another node has the block; [`Error::Undecided`].
    pub async fn return_pids(&self, block: PidBlock) -> Result<(), Error> {
        self.decide(Act::ReturnPids(ReturnPids { life: self.life(), block: block.0 })).await.map(drop)
    }

    /// Takes a further range of object ids for this node, for good; its number ([`crate::ranges::object_ids`]).
    ///
    /// # Errors
    /// [`Error::Refused`] if this life is over, or all ranges are given; [`Error::Undecided`].
    pub async fn take_objects(&self) -> Result<u32, Error> {
        self.decide(Act::TakeObjects(self.life())).await.map(|decided| granted(&decided))
    }

    /// Says how many processes a user may have in the whole cluster; 0: as many as he likes.
    ///
    /// # Errors
    /// [`Error::Refused`] for root, or if too many users have a limit; [`Error::Undecided`].
    pub async fn limit_user(&self, uid: u32, processes: u32) -> Result<(), Error> {
        self.decide(Act::LimitUser(LimitUser { uid, processes })).await.map(drop)
    }

    /// Has this node hold so much of a user's limit, or what is free of it; gives the transition after which it does. Who wants less than it
    /// held must have seen to it before that the user has no more here.
    ///
    /// # Errors
    /// [`Error::Refused`] if this life is over; [`Error::Undecided`]: it may come to pass all the same.
    pub async fn hold_share(&self, uid: u32, processes: u32) -> Result<Epoch, Error> {
        let decided = self.decide(Act::HoldShare(HoldShare { life: self.life(), uid, processes })).await?;
        Ok(Epoch(decided.outcome.map_or(0, |outcome| outcome.number)))
    }

    fn life(&self) -> Life {
        Life { node: self.shared.local.id, life: self.shared.local.incarnation }
    }

    /// Takes a node that is DOWN out of the table for good. One that votes is replaced first.
    ///
    /// # Errors
    /// [`Error::Refused`] if it is alive or unknown, [`Error::Undecided`] without a master in time.
    pub async fn remove(&self, node: NodeId) -> Result<(), Error> {
        self.decide(Act::Remove(node.0)).await.map(drop)
    }

    /// Gives a node another name.
    ///
    /// # Errors
    /// [`Error::Refused`] if that is no name, or another's; [`Error::Undecided`].
    pub async fn rename(&self, node: NodeId, name: &str) -> Result<(), Error> {
        self.decide(Act::Rename(Rename { node: node.0, name: name.into() })).await.map(drop)
    }

    /// Says whether something new may be placed on a node.
    ///
    /// # Errors
    /// [`Error::Refused`] if there is no such node; [`Error::Undecided`].
    pub async fn drain(&self, node: NodeId, drained: bool) -> Result<(), Error> {
        self.decide(Act::Drain(Drain { node: node.0, drained })).await.map(drop)
    }

    /// Writes something down about a node, for everybody to read in its row; an empty value takes the key away.
    ///
    /// # Errors
    /// [`Error::Refused`] if it is too long or too much; [`Error::Undecided`].
    pub async fn set_info(&self, node: NodeId, key: &str, value: &str) -> Result<(), Error> {
        let property = Some(Property { key: key.into(), value: value.into() });
        self.decide(Act::Describe(Describe { node: node.0, property })).await.map(drop)
    }

    /// Says how many nodes shall keep the log of the table: 1, 3, 5 or 7. The change follows by itself.
    ///
    /// # Errors
    /// [`Error::Refused`] for another number; [`Error::Undecided`].
    pub async fn set_voters(&self, wanted: u32) -> Result<(), Error> {
        self.decide(Act::WantVoters(wanted)).await.map(drop)
    }

    /// Says up to how many nodes the master hears and reaches every node itself: 3 to 256. In a larger cluster the nodes watch one another.
    ///
    /// # Errors
    /// [`Error::Refused`] for another number; [`Error::Undecided`].
    pub async fn set_direct_max(&self, most: u32) -> Result<(), Error> {
        self.decide(Act::DirectMax(most)).await.map(drop)
    }

    /// Sets the lease, the failure timeout and the I/O timeout.
    ///
    /// # Errors
    /// [`Error::Refused`] if their relations do not hold; [`Error::Undecided`].
    pub async fn set_timeouts(&self, timeouts: crate::Timeouts) -> Result<(), Error> {
        self.decide(Act::Timeouts(timeouts)).await.map(drop)
    }

    /// Has `new` keep the log of the table in the place of `old`; done on return.
    ///
    /// # Errors
    /// [`Error::Refused`] if `old` does not, or `new` cannot; [`Error::Undecided`].
    pub async fn replace_voter(&self, old: NodeId, new: NodeId) -> Result<(), Error> {
        self.change(Ask::Replace(Replace { old: old.0, new: new.0 })).await.map(drop)
    }

    /// Waits for the end of this node's membership and says why.
    pub async fn ended(&self) -> Ended {
        let mut ended = self.shared.ended.clone();
        let seen = ended.wait_for(Option::is_some).await.ok().and_then(|ended| ended.clone());
        seen.unwrap_or_else(|| Ended::Failed("its thread was stopped".into()))
    }

    /// Ends the threads within a tick; the cluster is told nothing.
    pub fn stop(&self) {
        self.shared.stopping.store(true, Ordering::Relaxed);
        let _ = self.shared.inbox.try_send(Input::Wake);
    }

    /// Has the table changed, once, however often it is asked for.
    pub(crate) async fn decide(&self, act: Act) -> Result<Decided, Error> {
        let command = Some(Command { at_ms: 0, act: Some(act) });
        self.change(Ask::Change(Change { command, session: random_number(), forwarded: false })).await
    }

    /// Has a change decided, by whoever is master.
    pub(crate) async fn change(&self, ask: Ask) -> Result<Decided, Error> {
        let local = self.shared.local.node_id();
        let deadline = Instant::now() + CHANGE_DEADLINE;
        let mut attempts = tokio::time::interval(ATTEMPT_INTERVAL);
        while Instant::now() < deadline {
            attempts.tick().await;
            let mut answer = Some(self.shared.ask_core(local, self.shared.request(ask.clone())).await);
            if let Some(Say::NotMaster(master)) = answer.as_ref().and_then(|answer| answer.say.as_ref()) {
                answer = match master {
                    0 => None,
                    master => self.shared.ask_peer(NodeId(*master), ask.clone()).await,
                };
            }
            match answer.and_then(|answer| answer.say) {
                Some(Say::Decided(decided)) => return Ok(decided),
                // A leave that was carried out, whose answer was lost.
                Some(Say::Evicted(_)) if self.shared.leaving.load(Ordering::Relaxed) => {
                    return Ok(Decided::default());
                }
                Some(Say::Refused(why)) => return Err(Error::Refused(why)),
                _ => {}
            }
        }
        Err(Error::Undecided("no quorum: there is no master with a majority of the voters".into()))
    }
}

fn granted(decided: &Decided) -> u32 {
    decided.outcome.as_ref().map_or(0, |outcome| outcome.granted)
}
