//! A state machine that is replicated by Raft on the cluster's voters, and can be called from every node.
//!
//! A group has no threads and no files until its first change. Then the membership master creates it, if no node that replies,
//! a majority of the voters among them, knows of one. It serves no request before a majority of the voters are members. A group
//! has a random id and a node joins only one, so of two groups that a crash may leave, at most one ever serves.

mod client;
mod leader;
mod member;
mod store;
mod wire;

pub use leader::{Leader, NotLeader};
pub use store::{StoreError, recover_all, set_aside_all};

use crate::{Context, Duplicate, LeaderSearch};
use base::NodeId;
use fabric::ServiceId;
use futures_util::future::BoxFuture;
use prost::Message;
use std::sync::{Arc, OnceLock};
use tokio::sync::{Mutex, Notify, SetOnce};

/// A replicated service. Its commands are encoded requests, and their results encoded replies.
pub trait Replicated: replog::StateMachine + Default {
    /// Its directory in a member's state directory.
    const NAME: &'static str;
    /// From [`crate::numbers`].
    const NUMBER: ServiceId;
    /// What this build understands.
    const VERSION: u32 = 0;
    /// Requests and replies share one protobuf message with the group's own fields. Only for the batch queue, whose released
    /// protocol is like that.
    const IS_FLAT: bool = false;

    /// What callers send.
    type Request: Message + Default + 'static;
    /// What they get.
    type Reply: Message + Default + 'static;

    /// Runs a request on the leader. By default every request goes through the log.
    fn execute(
        leader: &Leader<Self>,
        id: RequestId,
        request: Self::Request,
    ) -> impl Future<Output = Result<Self::Reply, NotLeader>> + Send {
        async move { leader.propose(id, &request).await }
    }

    /// False for a request that gets the default reply while there is no group.
    fn creates_group(_request: &Self::Request) -> bool {
        true
    }

    /// The [`Replicated::VERSION`] that a node needs for this request.
    fn required_version(_request: &Self::Request) -> u32 {
        0
    }

    /// The [`Replicated::VERSION`] that a node needs to become a voter, because it must apply the log like all others.
    fn voter_version(&self) -> u32 {
        0
    }
}

/// The same for every attempt at one request, so that the log applies it once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestId(u64);

impl RequestId {
    /// A new one.
    pub fn random() -> RequestId {
        RequestId(getrandom::u64().expect("the kernel has randomness"))
    }
}

/// A call has no reply.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// There was no leader for ten seconds. A change may have been applied.
    #[error("most of the cluster's voters must be UP")]
    NoLeader,
    /// The membership master's reason.
    #[error("{0}")]
    CannotCreate(String),
    /// See [`Replicated::required_version`].
    #[error("node {0} runs an older release")]
    Outdated(NodeId),
}

/// One node's part of a replicated service: always a client, and a member if the node is a voter. Clones share it.
pub struct Group<M: Replicated>(Arc<Shared<M>>);

impl<M: Replicated> Clone for Group<M> {
    fn clone(&self) -> Self {
        Group(self.0.clone())
    }
}

type Interceptor<M> = Box<
    dyn Fn(
            <M as Replicated>::Request,
        ) -> Result<BoxFuture<'static, <M as Replicated>::Reply>, <M as Replicated>::Request>
        + Send
        + Sync,
>;

struct Shared<M: Replicated> {
    context: Context,
    search: LeaderSearch,
    /// The group's id and this node's log, once its store is open.
    member: SetOnce<(u64, replog::Handle<M>)>,
    opening: Mutex<()>,
    /// Held while the voters change.
    reconfiguring: Mutex<()>,
    changed: Notify,
    interceptor: OnceLock<Interceptor<M>>,
}

impl<M: Replicated> Group<M> {
    /// Starts it for the daemon's lifetime. Needs a tokio runtime.
    ///
    /// # Errors
    /// Its name or number is in use.
    pub fn start(context: &Context) -> Result<Group<M>, Duplicate> {
        context.claim(Duplicate::Directory(M::NAME))?;
        let group = Group(Arc::new(Shared {
            context: context.clone(),
            search: LeaderSearch::default(),
            member: SetOnce::new(),
            opening: Mutex::default(),
            reconfiguring: Mutex::default(),
            changed: Notify::new(),
            interceptor: OnceLock::new(),
        }));
        let server = group.clone();
        context.serve_raw(M::NUMBER, move |_, request| Box::pin(server.clone().handle(request)))?;
        if group.store().exists() {
            tokio::spawn(group.clone().open(None));
        }
        Ok(group)
    }

    /// The context that it was started with.
    pub fn context(&self) -> &Context {
        &self.0.context
    }

    /// Lets a flat service handle requests on the node that gets them. The `interceptor` returns those that are for the leader.
    pub fn intercept(
        &self,
        interceptor: impl Fn(M::Request) -> Result<BoxFuture<'static, M::Reply>, M::Request>
        + Send
        + Sync
        + 'static,
    ) {
        assert!(self.0.interceptor.set(Box::new(interceptor)).is_ok(), "a group has one interceptor");
    }
}
