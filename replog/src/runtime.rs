//! The runtime: drives a core with a real clock, disk and fabric, on three threads.
//!
//! ```text
//!   handles --+                         +--> replog-disk   writes with group commit; sends snapshots
//!   fabric  --+--> inbox --> replog ----+--> fabric        messages
//!   disk    --+      core, clock        +--> replog-apply  state machine, reads, replies
//! ```
//!
//! Invariant: effects are executed in the core's order, each kind by one thread, and the core's thread blocks only on its inbox.
//! The core's flow control bounds the queues to the other two threads.

mod applier;
mod clock;
mod event_loop;
mod handle;
mod log_writer;
mod transport;

pub use handle::{ApplyResult, Handle, Leadership};
pub use transport::Transport;

use crate::config::Config;
use crate::core::{Core, Status};
use crate::entry::{ClientRequestId, DiskWrite, Entry, HardState, Payload};
use crate::error::Error;
use crate::event::Event;
use crate::ids::{DiskId, Index, LogId, Member, Term};
use crate::session::Sessions;
use crate::store::{Directory, Disk, Store, WaitingDirectory};
use crate::voters::Voters;
use applier::{Applier, BusyTimer, ReadCallback, ReplySender};
use base::NodeId;
use bytes::Bytes;
use event_loop::{EventLoop, Threads};
use handle::StateWatchers;
use log_writer::LogWriter;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use tokio::sync::{oneshot, watch};

/// The maximum number of inputs queued for the core.
pub const INBOX_MAX: usize = 8_192;

/// The replicated state machine. It must be deterministic: no clock, no randomness, no hash map iteration order.
pub trait StateMachine: Send + 'static {
    /// Executes a committed command. The result is returned to the proposer.
    fn apply(&mut self, index: Index, command: &[u8]) -> Bytes;

    /// Serializes the whole state.
    fn snapshot(&mut self) -> Bytes;

    /// The fallible form of `apply`, which the log calls. A machine with its own storage overrides it.
    ///
    /// # Errors
    /// Why the command could not be stored. The member then stops.
    fn try_apply(&mut self, index: Index, command: &[u8]) -> Result<Bytes, String> {
        Ok(self.apply(index, command))
    }

    /// The fallible form of `snapshot`, which the log calls. A machine with its own storage syncs it, and returns only a
    /// reference to its state.
    ///
    /// # Errors
    /// Why the state is not durable. The member then stops, and its log is not compacted.
    fn try_snapshot(&mut self) -> Result<Bytes, String> {
        Ok(self.snapshot())
    }

    /// Replaces the state by a snapshot.
    ///
    /// # Errors
    /// Why the snapshot cannot be loaded. The member then stops.
    fn restore(&mut self, snapshot: Bytes) -> Result<(), String>;

    /// Called for each committed configuration, with its index.
    fn voters(&mut self, _index: Index, _voters: &Voters) {}
}

/// The options for starting a member.
#[derive(Clone)]
pub struct StartOptions {
    /// The log's id, unique on its endpoint.
    pub log: u64,
    /// This node.
    pub node: NodeId,
    /// The store's directory, initialized by [`create`].
    pub dir: PathBuf,
    /// Adjusts the defaults from [`Config::new`].
    pub tune: fn(&mut Config),
    /// Called first on each thread, to raise its scheduling priority.
    pub on_thread_start: fn(),
}

/// An input to the core's thread.
pub(crate) enum Input {
    Event(Event),
    Request(Request),
    Wake,
}

/// A request from a handle.
pub(crate) enum Request {
    Propose { origin: Option<ClientRequestId>, bytes: Bytes, waiter: ReplySender },
    ChangeVoters { voters: BTreeSet<Member>, learners: BTreeSet<Member>, waiter: ReplySender },
    Read(ReadCallback),
    LocalRead(ReadCallback),
    Status(oneshot::Sender<Status>),
}

fn disk_error(action: &'static str, dir: &std::path::Path) -> impl FnOnce(std::io::Error) -> Error {
    let file = dir.display().to_string();
    move |source| Error::Disk { action, file, source }
}

/// Creates a member's store in `dir` and returns its identity. Given that identity, `first` returns the initial voters of a new
/// log. It returns `None` for a member that joins later, by [`Handle::change_voters`] on the leader.
///
/// # Errors
/// [`Error::StoreExists`], [`Error::Disk`].
pub fn create(
    dir: &std::path::Path,
    node: NodeId,
    first: impl FnOnce(Member) -> Option<Voters>,
) -> Result<Member, Error> {
    let mut random = [0; 16];
    let fault = |error: getrandom::Error| std::io::Error::other(error.to_string());
    getrandom::fill(&mut random)
        .map_err(|error| disk_error("generate an identity for", dir)(fault(error)))?;
    let member = Member { node, disk: DiskId(u128::from_le_bytes(random)) };
    let mut disk = Directory::at(dir).map_err(disk_error("open", dir))?;
    Store::create(&mut disk, member.disk, first(member))?;
    Ok(member)
}

/// Makes the stopped member in `dir` the only voter of its log, for when most of the others are lost for good. At its next start
/// it commits all entries that it has. No other member of the old log may ever run again.
///
/// # Errors
/// The store cannot be opened or written.
pub fn force_sole_voter(dir: &std::path::Path, node: NodeId) -> Result<(), Error> {
    let (mut store, recovered) = Store::open(Directory::at(dir).map_err(disk_error("open", dir))?)?;
    let last = recovered.entries.last().map_or(recovered.snapshot.stamp, |entry| entry.stamp);
    let stamp = LogId { term: Term(recovered.hard.term.0 + 1), index: Index(last.index.0 + 1) };
    let voters = Voters::of([Member { node, disk: store.id() }]);
    store.write(&DiskWrite {
        hard: Some(HardState { term: stamp.term, vote: None, ..recovered.hard }),
        entries: vec![Entry { stamp, payload: Payload::Voters(voters) }],
        ..DiskWrite::default()
    });
    store.commit()
}

/// Opens the store and starts the member's threads.
///
/// # Errors
/// The store cannot be opened ([`Error::NoStore`], [`Error::Damaged`], [`Error::Disk`]), or a thread cannot be started.
pub fn start<S: StateMachine>(
    start: StartOptions,
    transport: Arc<Transport>,
    machine: S,
) -> Result<Handle<S>, Error> {
    start_on(start, transport, machine, |directory, _| directory)
}

/// As [`start`], but the running member waits on a full disk instead of stopping.
///
/// # Errors
/// As [`start`].
pub fn start_waiting_for_room<S: StateMachine>(
    start: StartOptions,
    transport: Arc<Transport>,
    machine: S,
) -> Result<Handle<S>, Error> {
    start_on(start, transport, machine, WaitingDirectory::new)
}

fn start_on<S: StateMachine, D: Disk + Send + 'static>(
    start: StartOptions,
    transport: Arc<Transport>,
    machine: S,
    wrap: fn(Directory, Arc<AtomicBool>) -> D,
) -> Result<Handle<S>, Error> {
    let StartOptions { log, node, dir, tune, on_thread_start } = start;
    let disk = Directory::at(&dir).map_err(disk_error("open", &dir))?;
    // Opening must not wait for room, because there is no handle yet that could end the wait.
    let stopping = Arc::new(AtomicBool::new(true));
    let (store, recovered) = Store::open(wrap(disk, stopping.clone()))?;
    stopping.store(false, Ordering::Relaxed);
    let me = Member { node, disk: store.id() };
    // Members must draw different election timeouts.
    let seed = getrandom::u64().unwrap_or(u64::from(node.0) ^ me.disk.0 as u64);
    let mut config = Config::new(me, seed);
    tune(&mut config);
    let core = Core::new(clock::now(), config, recovered);

    let (inbox, inputs) = mpsc::sync_channel(INBOX_MAX);
    let (orders, ordered) = mpsc::channel();
    let (tasks, tasked) = mpsc::channel();
    let (leadership_out, leadership) = watch::channel(Leadership::default());
    let (voters_out, voters) = watch::channel(Voters::default());
    let (ended_out, ended) = watch::channel(None);
    let writer = LogWriter { store, me, log, transport: transport.clone(), inbox: inbox.clone() };
    let (sessions, busy) = (Sessions::default(), BusyTimer::default());
    let applier = Applier {
        machine,
        sessions,
        log,
        disk_jobs: orders.clone(),
        inbox: inbox.clone(),
        busy: busy.clone(),
    };
    let mut threads = Threads::default();
    threads.spawn("replog-disk", on_thread_start, move || writer.run(&ordered))?;
    threads.spawn("replog-apply", on_thread_start, move || applier.run(&tasked))?;
    transport.attach(log, inbox.clone());
    let watches = StateWatchers { leadership, voters, ended };
    let handle = Handle::new(me, inbox, watches, stopping.clone());
    let event_loop = EventLoop {
        core,
        log,
        transport,
        disk_jobs: Some(orders),
        tasks: Some(tasks),
        threads,
        busy,
        leads_since: None,
        waiters: Default::default(),
        queries: Default::default(),
        proposals: Vec::new(),
        next: 0,
        stopping,
        effects: Vec::new(),
        leadership: leadership_out,
        voters: voters_out,
        ended: ended_out,
    };
    // If this fails, the other two threads exit when their channels close.
    event_loop::launch(event_loop, on_thread_start, inputs)?;
    Ok(handle)
}
