//! A state machine that is replicated by Raft on the cluster's voters, and can be called from every node.
//!
//! A group has no threads and no files until its first change. Then the membership master creates it, if no node that replies,
//! a majority of the voters among them, knows of one. It serves no request before a majority of the voters are members. A group
//! has a random id and a node joins only one, so of two groups that a crash may leave, at most one ever serves.

mod client;
pub mod health;
mod leader;
mod member;
mod recovery;
mod rollback;
mod store;
mod wire;

pub use leader::{Leader, NotLeader};
pub use recovery::{StoppedReplica, set_aside_all};
pub use store::StoreError;

use crate::{Context, Duplicate, LeaderSearch};
use base::NodeId;
use fabric::ServiceId;
use futures_util::future::BoxFuture;
use prost::Message;
use std::sync::{Arc, OnceLock};
use tokio::sync::{Mutex, Notify, SetOnce};

/// A replicated service. Its commands are encoded requests, and their results encoded replies.
pub trait Replicated: replog::StateMachine + Default {
    /// The name of the service's directory in a member's state directory.
    const NAME: &'static str;
    /// The service's number on the fabric, from [`crate::numbers`].
    const NUMBER: ServiceId;
    /// The version of the service's protocol that this build supports.
    const VERSION: u32 = 0;
    /// True if the service's fields and the group's own share one protobuf message, instead of being nested. Only for the batch queue,
    /// whose released protocol needs that.
    const IS_FLAT: bool = false;
    /// The size of the largest request that the log takes.
    const REQUEST_BYTES_MAX: usize = 1 << 20;

    /// The request message that callers send.
    type Request: Message + Default + 'static;
    /// The reply message that callers get.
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

/// A request's id. It is the same for every retry, so that the log applies the request once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestId(u64);

impl RequestId {
    /// Generates a new id.
    pub fn random() -> RequestId {
        RequestId(getrandom::u64().expect("the kernel has randomness"))
    }
}

/// Why a call to a group got no reply.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// There was no leader for ten seconds. A change may have been applied.
    #[error("most of the cluster's voters must be UP, with disks that keep up")]
    NoLeader,
    /// As [`Error::NoLeader`], and this node's replica does not run, for the given reason.
    #[error("on node {0}, {1}; most of the cluster's voters must be UP")]
    BrokenReplica(NodeId, String),
    /// The membership master could not create the group, for the given reason.
    #[error("{0}")]
    CannotCreate(String),
    /// The node with this id is too old for the request; see [`Replicated::required_version`].
    #[error("node {0} runs an older release")]
    Outdated(NodeId),
}

/// One node's part of a replicated service: always a client, and a member if the node is a voter. Clones share it.
pub struct Group<M: Replicated>(Arc<GroupState<M>>);

impl<M: Replicated> Clone for Group<M> {
    fn clone(&self) -> Self {
        Group(self.0.clone())
    }
}

type Log<M> = replog::Handle<rollback::Observed<M>>;

type Interceptor<M> = Box<
    dyn Fn(
            <M as Replicated>::Request,
        ) -> Result<BoxFuture<'static, <M as Replicated>::Reply>, <M as Replicated>::Request>
        + Send
        + Sync,
>;

struct GroupState<M: Replicated> {
    context: Context,
    search: LeaderSearch,
    /// The group's id and this node's log, once its store is open.
    member: SetOnce<(u64, Log<M>)>,
    opening: Mutex<()>,
    /// Why the store did not open at the last attempt.
    open_error: parking_lot::Mutex<Option<String>>,
    /// Held while the voters change.
    reconfiguring: Mutex<()>,
    changed: Notify,
    /// Ends the pause of an idle group's upkeep.
    proposing: Notify,
    interceptor: OnceLock<Interceptor<M>>,
}

impl<M: Replicated> Group<M> {
    /// Starts this node's part of the service, which runs as long as the daemon. Needs a tokio runtime.
    ///
    /// # Errors
    /// The service's name or number is in use.
    pub fn start(context: &Context) -> Result<Group<M>, Duplicate> {
        let group = Group::new(context)?;
        group.serve().map(|()| group)
    }

    /// As [`Group::start`], but this node answers no request before [`Group::serve`].
    ///
    /// # Errors
    /// The service's name is in use.
    pub fn new(context: &Context) -> Result<Group<M>, Duplicate> {
        context.claim(Duplicate::Directory(M::NAME))?;
        Ok(Group(Arc::new(GroupState {
            context: context.clone(),
            search: LeaderSearch::default(),
            member: SetOnce::new(),
            opening: Mutex::default(),
            open_error: parking_lot::Mutex::default(),
            reconfiguring: Mutex::default(),
            changed: Notify::new(),
            proposing: Notify::new(),
            interceptor: OnceLock::new(),
        })))
    }

    /// Starts a group that was made with [`Group::new`].
    ///
    /// # Errors
    /// The service's number is in use.
    pub fn serve(&self) -> Result<(), Duplicate> {
        let (context, server) = (self.context(), self.clone());
        context.serve_raw(M::NUMBER, move |_, request| Box::pin(server.clone().handle(request)))?;
        context.groups.lock().push((M::NAME, M::NUMBER));
        if self.store().exists() {
            tokio::spawn(self.clone().open(None));
        }
        Ok(())
    }

    /// The daemon's context.
    pub fn context(&self) -> &Context {
        &self.0.context
    }

    /// Lets a service with [`Replicated::IS_FLAT`] handle requests on the node that receives them. The `interceptor`
    /// gives back the requests that are for the leader.
    ///
    /// Call this between [`Group::new`] and [`Group::serve`]. A request that arrives earlier is not executed, and its
    /// sender cannot tell the reply from an empty one of the service.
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
