//! This node's part in the metadata's Raft group. Any node can be asked to join; the leader runs the [`MetadataServer`].
//!
//! A member whose disk fails or is full ends, and is opened again until that succeeds. A leader whose disk hangs resigns.

mod catch_up;
pub mod dump;
mod full_copy;
pub mod group;
pub mod machine;
mod position;
mod salvage;
mod sources;
mod storage;
mod term;
mod transfer;
mod witness;

pub use storage::recover_metadata;

use super::departures::DepartureTimes;
use super::leader;
use super::server::MetadataServer;
use super::store::DiskStore;
use super::store::archive::Archive;
use super::store::reserve::{self, SpaceReserve};
use crate::host::blocking;
use crate::host::identity::{StoreKind, StoreRegistry};
use crate::model::Error;
use crate::peers::Peers;
use crate::rpc::{self, GroupCall, GroupRequest, GroupResponse, MetadataRequest, MetadataResponse, PROTOCOL};
use base::NodeId;
use catch_up::MemberCopy;
use fabric::{Message, Peer, Reply, Service};
use machine::{GroupSources, MemberLink, MetadataStateMachine};
use parking_lot::Mutex;
use position::AppliedPosition;
use prost::Message as _;
use replog::{Handle, Transport};
use rustix::io::Errno;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{sleep, timeout};
use transfer::SnapshotExports;
use witness::RollbackDetector;

const LARGE_REQUEST_BYTES: usize = 8 << 10;
const REOPEN_PAUSE: Duration = Duration::from_secs(1);
const WITNESS_INTERVAL: Duration = Duration::from_secs(10);
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);
/// A store that takes longer to open does not hold up the node's other servers and its client.
const OPEN_WAIT: Duration = Duration::from_secs(10);
/// The interval between checks of free space while the store does not grow: if space is tight, and otherwise.
const SPACE_INTERVALS: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(5)];
const SPACE_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// A new leader waits 2.5 s for the old one's kernel cache anyway, so a quicker election would gain nothing.
fn tune(config: &mut replog::Config) {
    config.heartbeat = Duration::from_millis(400);
    config.lease = Duration::from_millis(1_300);
    config.election_min = Duration::from_millis(1_500);
    config.election_spread = Duration::from_millis(500);
    config.proposal_bytes_max = super::overlay::BATCH_BYTES_MAX + 1_024;
}

pub struct Replica {
    peers: Peers,
    directory: PathBuf,
    cache_bytes: u64,
    locks_max: usize,
    registry: Arc<Mutex<StoreRegistry>>,
    exchange: Arc<Transport>,
    departures: Arc<DepartureTimes>,
    /// The latest generation of the group that this node was asked to join.
    invited: watch::Sender<u64>,
    /// The error is why the store is out of service.
    member: watch::Sender<Result<Option<Arc<RunningMember>>, String>>,
    server: Mutex<Option<Arc<MetadataServer>>>,
    is_stopping: watch::Sender<bool>,
    /// The store has applied entries that the group has lost. It is not opened again.
    has_diverged: watch::Sender<bool>,
    /// The first attempt to open the store, if it outlasted [`Replica::start`].
    opening: Mutex<Option<JoinHandle<Result<(), Error>>>>,
}

/// An open store, and its running log.
pub struct RunningMember {
    pub log: Handle<MetadataStateMachine>,
    pub disk: DiskStore,
    pub directory: PathBuf,
    reserve: Arc<SpaceReserve>,
    witness: RollbackDetector,
    generation: u64,
    exports: SnapshotExports,
    archive: Arc<Archive>,
    link: Arc<MemberLink>,
    /// A send on this channel cancels a running catch-up.
    closing: watch::Sender<()>,
}

impl Drop for RunningMember {
    fn drop(&mut self) {
        self.log.stop();
    }
}

impl Replica {
    /// Opens the store if this node has one, and serves the metadata's RPCs. Returns why the store is out of service, too.
    pub async fn start(
        peers: Peers,
        directory: PathBuf,
        cache_bytes: u64,
        locks_max: usize,
        registry: Arc<Mutex<StoreRegistry>>,
    ) -> (Arc<Replica>, Result<(), Error>) {
        let replica = Arc::new(Replica {
            exchange: Transport::new(peers.endpoint().clone()),
            peers,
            directory,
            cache_bytes,
            locks_max,
            registry,
            departures: Arc::default(),
            invited: watch::Sender::new(0),
            member: watch::Sender::new(Ok(None)),
            server: Mutex::default(),
            is_stopping: watch::Sender::new(false),
            has_diverged: watch::Sender::new(false),
            opening: Mutex::default(),
        });
        let this = replica.clone();
        let mut opening = tokio::spawn(async move { this.open().await });
        let opened = match timeout(OPEN_WAIT, &mut opening).await {
            Ok(opened) => opened.unwrap_or(Err(Error::Stopped)),
            Err(_) => {
                tracing::warn!(store = %replica.directory.display(), "the metadata store is still being opened");
                *replica.opening.lock() = Some(opening);
                Ok(())
            }
        };
        replica.peers.endpoint().serve(fabric::service::METADATA, replica.clone());
        replica.peers.endpoint().serve(rpc::GROUP, Arc::new(GroupService(replica.clone())));
        (replica, opened)
    }

    /// Why the store is out of service.
    pub fn problem(&self) -> Option<String> {
        self.member.borrow().clone().err()
    }

    /// Returns, with a message for the operator, once this store is known to have changes that the group has lost.
    pub async fn diverged(&self) -> &'static str {
        let _ = self.has_diverged.subscribe().wait_for(|has_diverged| *has_diverged).await;
        machine::DIVERGED
    }

    /// Asks another member to lead, if this one does.
    pub fn hand_over(&self) {
        self.member.borrow().iter().flatten().for_each(|member| member.log.transfer(None));
    }

    /// Makes [`Replica::run`] close the store and return.
    pub fn stop(&self) {
        self.is_stopping.send_replace(true);
    }

    /// The future is boxed so that the leader is compiled in this crate, and not in each crate that starts a server.
    #[inline(never)]
    pub fn run(self: Arc<Self>) -> futures_util::future::BoxFuture<'static, ()> {
        Box::pin(self.run_until_stopped())
    }

    async fn run_until_stopped(self: Arc<Self>) {
        let (mut stopping, mut invited) = (self.is_stopping.subscribe(), self.invited.subscribe());
        let departures = tokio::spawn(self.departures.clone().follow(self.peers.watch()));
        let opening = self.opening.lock().take();
        if let Some(opening) = opening {
            let _ = opening.await;
        }
        loop {
            let member = self.member.borrow().clone();
            let generation = member.iter().flatten().map(|member| member.generation).max().unwrap_or(0);
            // A diverged member is not reopened, because it would count as a valid copy again each time.
            let may_heal = member.is_err() && !*self.has_diverged.borrow();
            let failure = tokio::select! {
                _ = stopping.wait_for(|stopping| *stopping) => None,
                _ = invited.wait_for(|invited| *invited > generation), if member.is_ok() => None,
                () = sleep(REOPEN_PAUSE), if may_heal => None,
                why = self.take_part(member.iter().flatten().next()) => why,
            };
            if let Ok(Some(member)) = member {
                self.close(member).await;
            }
            match failure {
                _ if *stopping.borrow() => return departures.abort(),
                Some(why) => self.fail(format!("{}: {why}", self.directory.display())),
                None => drop(self.open().await),
            }
        }
    }

    fn fail(&self, why: String) {
        if self.problem().as_ref() != Some(&why) {
            tracing::error!("the metadata store is out of service: {why}");
        }
        let _ = self.member.send_replace(Err(why));
    }

    async fn open(self: &Arc<Self>) -> Result<(), Error> {
        let (this, runtime) = (self.clone(), tokio::runtime::Handle::current());
        let opened = blocking(move || this.open_member(runtime)).await;
        let member = opened.inspect_err(|error| self.fail(error.to_string()))?;
        let _ = self.member.send_replace(Ok(member.map(Arc::new)));
        Ok(())
    }

    /// Opens the store and starts its Raft log. Blocks.
    fn open_member(&self, runtime: tokio::runtime::Handle) -> Result<Option<RunningMember>, Error> {
        let (directory, node, invited) = (self.directory.clone(), self.peers.local(), *self.invited.borrow());
        let has_failed = self.problem().is_some();
        reserve::release_if_needed(&directory, has_failed);
        salvage::resume(&directory)?;
        let mut registry = self.registry.lock();
        if invited > 0 {
            registry.add_replica()?;
        }
        let opened = registry.open(StoreKind::Metadata, &directory, |stage| {
            storage::open(&directory, stage, node, invited, has_failed, self.cache_bytes)
        })?;
        let Some((disk, Some(generation))) = opened else { return Ok(None) };
        let store = registry.id(StoreKind::Metadata).ok_or(Errno::NOENT)?;
        let witness = RollbackDetector::open(&directory, registry.path(), store, generation)?;
        let (link, (closing, open)) = (Arc::new(MemberLink::default()), watch::channel(()));
        let sources = GroupSources { peers: self.peers.clone(), runtime, link: link.clone(), open };
        let archive = Arc::new(Archive::open(&directory, generation));
        let copy = MemberCopy::open(generation, disk.clone(), archive.clone())?;
        let dir = storage::log_dir(&directory, generation);
        let start =
            replog::StartOptions { log: generation, node, dir: dir.clone(), tune, on_thread_start: || () };
        let log = replog::start(start, self.exchange.clone(), MetadataStateMachine::new(copy, sources));
        let log = log.map_err(Error::log(&dir))?;
        let _ = link.log.set(log.clone());
        let reserve = Arc::new(SpaceReserve::new(directory.clone(), disk.clone()));
        Ok(Some(RunningMember {
            log,
            disk,
            directory,
            reserve,
            witness,
            generation,
            exports: SnapshotExports::default(),
            archive,
            link,
            closing,
        }))
    }

    /// The database is closed when this returns.
    async fn close(&self, member: Arc<RunningMember>) {
        self.stop_server();
        let _ = self.member.send_replace(Ok(None));
        member.closing.send_replace(());
        member.log.stop();
        let _ = member.log.ended().wait_for(Option::is_some).await;
        // A snapshot may still be read.
        while Arc::strong_count(&member) > 1 {
            sleep(Duration::from_millis(5)).await;
        }
        let _ = spawn_blocking(|| drop(member)).await;
    }

    fn stop_server(&self) {
        self.server.lock().take().inspect(|server| server.leader.stop());
    }

    /// Leads whenever the member is elected. Returns why its log has ended; `None` if that was for a full copy, which
    /// is done.
    async fn take_part(&self, member: Option<&Arc<RunningMember>>) -> Option<String> {
        let Some(member) = member else { return std::future::pending().await };
        let (mut leadership, mut ended) = (member.log.leadership(), member.log.ended());
        let lead = async {
            let me = Some(member.log.member());
            while let Ok(term) = leadership.wait_for(|now| now.leader == me).await.map(|now| now.term) {
                tokio::select! {
                    _ = leadership.wait_for(|now| (now.leader, now.term) != (me, term)) => {}
                    error = self.lead(member, term) => if !matches!(error, Error::Stopped) {
                        return error.to_string();
                    },
                }
                self.stop_server();
                sleep(Duration::from_millis(10)).await;
            }
            std::future::pending().await
        };
        let sweep = async {
            loop {
                sleep(SWEEP_INTERVAL).await;
                member.exports.drop_idle();
            }
        };
        // The only member serves what it can still read.
        let damaged = async {
            loop {
                member.disk.damaged().await;
                if member.log.voters().borrow().members().len() > 1 {
                    return "a record is damaged".to_owned();
                }
            }
        };
        Some(tokio::select! {
            why = lead => why,
            why = damaged => why,
            Err(error) = keep_space(member) => error.to_string(),
            why = sweep => why,
            never = keep_witness(member) => match never {},
            why = ended.wait_for(Option::is_some) => {
                let why = why.ok().and_then(|why| why.clone()).unwrap_or_default();
                if ![replog::CONTRADICTED, machine::DIVERGED].iter().any(|sign| why.contains(sign)) {
                    return member.link.left.lock().clone().map_or(Some(why), Result::err);
                }
                self.has_diverged.send_replace(true);
                machine::DIVERGED.into()
            }
            why = self.diverged() => why.into(),
        })
    }

    /// Serves as leader for one term. Returns why it could not go on.
    async fn lead(&self, member: &Arc<RunningMember>, term: replog::Term) -> Error {
        if term.0 > 1 {
            sleep(leader::TAKEOVER_DELAY).await;
        }
        let (peers, departures, locks_max) = (self.peers.clone(), self.departures.clone(), self.locks_max);
        let opened = async {
            let term = super::log::LeaderTerm::begin(member, term).await?;
            blocking(move || MetadataServer::open(term, peers, departures, locks_max)).await
        };
        let server = match opened.await {
            Ok(server) => server,
            Err(error) => return error,
        };
        tracing::info!(%term, "this node leads the metadata's group");
        *self.server.lock() = Some(server.clone());
        let (mut background, own) = (tokio::task::JoinSet::new(), server.clone());
        background.spawn(async move { super::server::background::run(&own).await });
        tokio::select! {
            () = server.leader.commit() => {}
            () = group::maintain(&server.leader, member) => {}
            _ = background.join_next() => {}
        }
        Error::Stopped
    }

    async fn forward(&self, from: NodeId, message: Message) -> Result<MetadataResponse, Error> {
        let server = self.server.lock().clone();
        if server.as_ref().is_some_and(|server| deserves_own_task(server, &message.head)) {
            tokio::task::yield_now().await;
        }
        let request = MetadataRequest::decode(message.head).map_err(|_| Errno::PROTO)?;
        self.peers.admit(from, request.sender)?;
        server.ok_or(Error::Stopped)?.request(from, request).await
    }

    async fn execute(&self, from: NodeId, message: Message) -> Result<GroupResponse, Error> {
        let request = GroupRequest::decode(message.head).map_err(|_| Errno::PROTO)?;
        self.peers.admit(from, request.sender)?;
        let current = || self.member.borrow().clone().ok().flatten();
        match request.call.ok_or(Errno::NOSYS)? {
            GroupCall::Locate(()) => {
                let members =
                    current().map(|member| member.log.voters().borrow().members()).unwrap_or_default();
                let members = members.iter().map(|member| member.node.0).collect();
                Ok(GroupResponse { is_leader: self.server.lock().is_some(), members, ..Default::default() })
            }
            GroupCall::Join(generation) => self.join(from, generation).await,
            GroupCall::Diverged(generation) => {
                current().filter(|member| member.generation == generation).ok_or(Errno::STALE)?;
                self.has_diverged.send_replace(true);
                Ok(GroupResponse::default())
            }
            GroupCall::ReadSnapshot(cursor) => {
                let member = current().ok_or(Errno::STALE)?;
                blocking(move || member.exports.page(&member.disk, from, &cursor)).await
            }
            GroupCall::ReadArchive(cursor) => {
                let member = current().ok_or(Errno::STALE)?;
                blocking(move || sources::serve_archive(&member.disk, &member.archive, cursor)).await
            }
            GroupCall::ReadRange(cursor) => {
                let member = current().ok_or(Errno::STALE)?;
                blocking(move || sources::serve_range(&member.disk, &cursor, transfer::PAGE_BYTES)).await
            }
        }
    }

    async fn join(&self, leader: NodeId, generation: u64) -> Result<GroupResponse, Error> {
        self.invited
            .send_if_modified(|invited| std::mem::replace(invited, generation.max(*invited)) < generation);
        let is_decided = |member: &Result<Option<Arc<RunningMember>>, String>| {
            member.as_ref().map_or(true, |member| member.iter().any(|member| member.generation >= generation))
        };
        let member = self.member.subscribe().wait_for(is_decided).await.map_err(|_| Error::Stopped)?.clone();
        let member =
            member.ok().flatten().filter(|member| member.generation == generation).ok_or(Errno::IO)?;
        *member.link.leader.lock() = Some(leader);
        let applied = AppliedPosition::of(&member.disk)?.filter(|applied| applied.generation == generation);
        let (disk, index) =
            (member.log.member().disk.0.to_le_bytes().into(), applied.map(|applied| applied.index));
        Ok(GroupResponse {
            disk,
            index,
            spare_bytes: member.reserve.spare_bytes(),
            ..GroupResponse::default()
        })
    }
}

/// The one field of a [`MetadataRequest`] that is needed before it is decoded.
#[derive(Clone, PartialEq, prost::Message)]
struct FileLockField {
    #[prost(bytes = "bytes", optional, tag = "38")]
    lock: Option<bytes::Bytes>,
}

/// A request starts on the task that drives the fabric, which saves it a wake-up, but uses only one core. Requests for
/// file locks always stay there, because they have to keep their order.
fn deserves_own_task(server: &MetadataServer, request: &bytes::Bytes) -> bool {
    (request.len() >= LARGE_REQUEST_BYTES || server.leader.meter.is_in_demand())
        && tokio::runtime::Handle::try_current().is_ok_and(|runtime| runtime.metrics().num_workers() > 1)
        && FileLockField::decode(request.clone()).is_ok_and(|field| field.lock.is_none())
}

/// Increments the rollback-detection counter (see `witness`) whenever the store has changed.
async fn keep_witness(member: &Arc<RunningMember>) -> Infallible {
    let mut seen = None;
    loop {
        sleep(WITNESS_INTERVAL).await;
        let member = member.clone();
        let advance = move || {
            let applied = AppliedPosition::of(&member.disk).ok().flatten();
            if applied != seen {
                member.witness.advance();
            }
            applied
        };
        seen = spawn_blocking(advance).await.unwrap_or(seen);
    }
}

/// Maintains the store's reserve of disk space until the store fails.
async fn keep_space(member: &Arc<RunningMember>) -> Result<Infallible, Error> {
    // Opening the database may have started a flush, which needs the space that the reserve would take.
    let opened = member.clone();
    blocking(move || opened.disk.await_idle()).await?;
    loop {
        let this = member.clone();
        let maintained = blocking(move || {
            if AppliedPosition::of(&this.disk)?.is_some() {
                salvage::discard_damaged(&this.directory);
            }
            this.archive.set_paused(this.reserve.is_tight());
            this.reserve.maintain()
        });
        let is_tight = maintained.await?;
        if timeout(SPACE_INTERVALS[usize::from(!is_tight)], member.disk.grown()).await.is_ok() {
            sleep(SPACE_INTERVAL_MIN).await;
        }
    }
}

impl Service for Replica {
    fn handle(self: Arc<Self>, from: Peer, request: Message) -> Reply {
        Reply::later(async move {
            let response = self.forward(from.node, request).await.unwrap_or_else(|error| {
                if !matches!(error, Error::Errno(_) | Error::Stopped) {
                    tracing::error!(%error, "a metadata request failed");
                }
                MetadataResponse { errno: rpc::code(&error), ..MetadataResponse::default() }
            });
            let head = MetadataResponse { protocol: PROTOCOL, ..response }.encode_to_vec().into();
            Message { head, ..Message::default() }
        })
    }
}

struct GroupService(Arc<Replica>);

impl Service for GroupService {
    fn handle(self: Arc<Self>, from: Peer, request: Message) -> Reply {
        Reply::later(async move {
            let failed = |error| GroupResponse { errno: rpc::code(&error), ..GroupResponse::default() };
            let response = self.0.execute(from.node, request).await.unwrap_or_else(failed);
            let head = GroupResponse { protocol: PROTOCOL, ..response }.encode_to_vec().into();
            Message { head, ..Message::default() }
        })
    }
}
