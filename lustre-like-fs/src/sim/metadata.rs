//! The metadata's group, reduced to what the leader sees of it: a log that commits after a delay, and terms that end.

use super::Link;
use crate::mds::log::{AppendOutcome, LeaderLog, LeaderTerm, LogEntry};
use crate::mds::server::MetadataServer;
use crate::model::Error;
use crate::namespace::reads::{AppliedReader, ReadWork};
use crate::namespace::{Batch, MemoryStore, Row, Store};
use crate::peers::Peers;
use crate::rpc::{self, GroupResponse, MetadataRequest, MetadataResponse, PROTOCOL};
use fabric::{Message, Peer, Reply, Service};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const COMMIT_TIME: Duration = Duration::from_millis(3);
/// One entry in so many changes the group, and takes an index that the leader may have guessed.
const GROUP_CHANGE_EVERY: u64 = 5;
const READ_TIME: Duration = Duration::from_millis(1);
/// The mounts want more locks than this.
const SMALL_LOCK_TABLE: usize = 6;
const ELECTION_TIME: Duration = Duration::from_secs(2);

#[derive(Default)]
pub struct GroupState {
    pub rows: MemoryStore,
    index: u64,
    /// The index of the last entry that is not a change of the group.
    last_command: u64,
    term: u64,
    leader: Option<(Link, Arc<MetadataServer>)>,
}

#[derive(Clone, Default)]
pub struct Group(pub Arc<Mutex<GroupState>>);

impl Group {
    pub fn leader(&self) -> Option<Link> {
        self.0.lock().leader.as_ref().map(|(link, _)| link.clone())
    }

    pub fn assert_counts_are_right(&self) {
        let leader = self.0.lock().leader.clone();
        leader.inspect(|(_, server)| server.assert_counts_are_right());
    }

    /// Ends the term, so that another election follows.
    pub fn depose(&self) {
        let mut shared = self.0.lock();
        shared.term += 1;
        shared.leader.take().inspect(|(_, server)| server.leader.stop());
    }

    /// Ends the term and, after the election time, makes the node that `candidate` returns the leader.
    pub async fn elect(&self, candidate: impl FnOnce() -> Option<(Link, Peers)>) {
        let old = {
            let mut shared = self.0.lock();
            shared.term += 1;
            shared.leader.take()
        };
        sleep(ELECTION_TIME).await;
        old.inspect(|(_, server)| server.leader.stop());
        let Some((link, peers)) = candidate() else { return };
        tracing::info!("node {} leads", link.node());
        // As after a leader of an older build, which does not keep the index.
        if link.node().0.is_multiple_of(2) {
            self.0
                .lock()
                .rows
                .commit(Batch::from([(crate::model::record::STORE_INDEX.to_vec(), None)]))
                .unwrap();
        }
        let (term, base) = {
            let shared = self.0.lock();
            (shared.term, shared.last_command)
        };
        let log =
            Box::new(Leadership { group: self.clone(), link: link.clone(), term, order: Default::default() });
        let term = LeaderTerm {
            log,
            applied: Box::new(self.clone()),
            reader: Box::new(self.clone()),
            base,
            directory: "/nonexistent".into(),
        };
        let locks_max = if super::has_smallest_table() { SMALL_LOCK_TABLE } else { 1 << 20 };
        let server = MetadataServer::open(term, peers, Arc::default(), locks_max).unwrap();
        self.0.lock().leader = Some((link.clone(), server.clone()));
        link.spawn(async move {
            tokio::select! {
                () = server.leader.commit() => {}
                () = server.leader.stopped() => {}
                () = crate::mds::server::background::run(&server) => {}
            }
        });
    }

    pub fn serve(&self, link: &Link, peers: &Peers) {
        let member = || Member { group: self.clone(), peers: peers.clone() };
        link.serve(fabric::service::METADATA, Arc::new(member()));
        link.serve(rpc::GROUP, Arc::new(Locator(member())));
    }
}

impl Store for Group {
    fn read(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        self.0.lock().rows.read(key)
    }

    fn scan(&self, prefix: &[u8], from: &[u8], limit: usize) -> Result<Vec<Row>, Error> {
        self.0.lock().rows.scan(prefix, from, limit)
    }

    /// Only the log writes. What opening a copy of the namespace would change is dropped.
    fn commit(&mut self, _: Batch) -> Result<(), Error> {
        Ok(())
    }
}

impl AppliedReader for Group {
    fn run(&self, work: ReadWork) -> BoxFuture<'_, ()> {
        Box::pin(async {
            work(self);
            sleep(READ_TIME).await;
        })
    }

    fn run_here(&self, work: ReadWork) {
        work(self);
    }

    fn is_in_memory(&self) -> bool {
        false
    }
}

struct Leadership {
    group: Group,
    link: Link,
    term: u64,
    /// Keeps the entries in flight in order.
    order: tokio::sync::Mutex<()>,
}

impl LeaderLog for Leadership {
    fn append(&self, entry: LogEntry) -> BoxFuture<'_, Option<AppendOutcome>> {
        Box::pin(async move {
            let (_turn, is_leader) =
                tokio::join!(biased; tokio::task::coop::unconstrained(self.order.lock()), self.confirm());
            let shared = &mut *self.group.0.lock();
            (is_leader && shared.term == self.term).then_some(())?;
            shared.index += 1 + u64::from((shared.index + 1).is_multiple_of(GROUP_CHANGE_EVERY));
            let is_applied = entry.previous == std::mem::replace(&mut shared.last_command, shared.index);
            if is_applied {
                shared.rows.commit(entry.rows.into_iter().map(|row| (row.key, row.value)).collect()).unwrap();
            }
            Some(AppendOutcome { index: shared.index, is_applied })
        })
    }

    fn confirm(&self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            sleep(COMMIT_TIME).await;
            while !self.link.is_responsive() && self.group.0.lock().term == self.term {
                sleep(ELECTION_TIME / 10).await;
            }
            self.group.0.lock().term == self.term
        })
    }
}

struct Member {
    group: Group,
    peers: Peers,
}

impl Member {
    fn server(&self) -> Option<Arc<MetadataServer>> {
        let leader = self.group.0.lock().leader.clone();
        leader
            .filter(|(link, _)| link.node() == self.peers.local() && link.is_responsive())
            .map(|(_, server)| server)
    }
}

impl Service for Member {
    fn handle(self: Arc<Self>, from: Peer, request: Message) -> Reply {
        Reply::later(async move {
            let request = MetadataRequest::decode(request.head).unwrap();
            let served = async {
                self.peers.admit(from.node, request.sender)?;
                self.server().ok_or(Error::Stopped)?.request(from.node, request).await
            };
            let failed = |error| MetadataResponse { errno: rpc::code(&error), ..MetadataResponse::default() };
            let response = MetadataResponse { protocol: PROTOCOL, ..served.await.unwrap_or_else(failed) };
            Message { head: response.encode_to_vec().into(), ..Message::default() }
        })
    }
}

struct Locator(Member);

impl Service for Locator {
    fn handle(self: Arc<Self>, _: Peer, _: Message) -> Reply {
        let response = GroupResponse {
            protocol: PROTOCOL,
            is_leader: self.0.server().is_some(),
            ..GroupResponse::default()
        };
        Reply::Now(Message { head: response.encode_to_vec().into(), ..Message::default() })
    }
}
