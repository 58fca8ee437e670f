//! In `ssid`: decides what becomes of each trapped call. Each has a thread, because the caller's memory may be slow to read.

use super::caller::Caller;
use super::directory::Directory;
use super::file_keys::FileKeys;
use super::forward::Forwarding;
use super::memory::{Attachments, SegmentCalls, Segments, sweep_periodically};
use super::namespace::{INDEX_BITS, Inside, Namespace};
use super::setting::{self, Setting};
use super::wire::{Get, Kind, SystemCall};
use crate::client::RelayClient;
use crate::relays::RelayConfig;
use base::NodeId;
use parking_lot::Mutex;
use pm::daemon::{CallHandler, TrappedCall};
use pm::sys::notify::Response;
use pm::sys::seccomp::has_killable_wait;
use pm::system_v::{CLUSTER_KEYS_FILE, SEGMENT_MARK, has_cluster_keys, has_own_cluster_keys, host_of};
use rustix::io::{Errno, Result};
use service::local::Access;
use service::{Context, Duplicate};
use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Once, OnceLock};
use std::time::Duration;
use tokio::sync::Semaphore;

/// The calls that may wait for other nodes at once.
const WAITS_MAX: usize = 1_024;
/// Further threads, for calls that end at once.
const SPARE_THREADS: usize = 16;
/// The check of a waiting caller's signals slows down as more wait, to bound its cost.
const SIGNAL_POLL_INTERVAL: Duration = Duration::from_millis(20);
const SIGNAL_POLL_INCREMENT: Duration = Duration::from_micros(500);
const LISTINGS_MAX: usize = 64;

/// The other nodes' objects, as indexes that follow this node's. It stays fixed while a process goes through it and removes them.
struct Listing {
    reader: (i32, Kind),
    last_local: u64,
    ids: Vec<i32>,
}

/// Serves a node's trapped System V calls.
pub struct SystemV {
    namespace: Arc<Namespace>,
    file_keys: Arc<FileKeys>,
    relays: RelayClient,
    segments: Arc<Segments>,
    attachments: Arc<Attachments>,
    run_dir: PathBuf,
    runtime: tokio::runtime::Handle,
    directory: OnceLock<Arc<Directory>>,
    waits: Semaphore,
    listings: Mutex<VecDeque<Arc<Listing>>>,
}

pub(super) fn response(result: Result<u64>) -> Response {
    result.map_or_else(
        |errno| Response::Errno(errno.raw_os_error()),
        |value| Response::Value(value.cast_signed()),
    )
}

/// Refuses a call that we would execute for its caller, if a signal could make the kernel repeat it.
fn require_single_execution() -> Result<()> {
    static WARNING: Once = Once::new();
    if has_killable_wait() {
        return Ok(());
    }
    WARNING.call_once(|| {
        tracing::warn!("System V calls across nodes fail with ENOSYS on this kernel; see `ssi doctor`")
    });
    Err(Errno::NOSYS)
}

/// What became of a call that did not fail.
enum Outcome {
    /// It is left to the caller's kernel.
    Native,
    Value(u64),
    Answered,
}

impl SystemV {
    /// `run_dir` has the admin socket. Calls that need other nodes wait for [`SystemV::join`].
    ///
    /// # Errors
    /// The daemon cannot read its own credentials.
    pub fn new(
        node: NodeId,
        RelayConfig { view, state_dir, shared }: RelayConfig,
        relays: RelayClient,
        run_dir: PathBuf,
    ) -> io::Result<Arc<SystemV>> {
        let namespace = Arc::new(Namespace::new(node, view, WAITS_MAX + SPARE_THREADS)?);
        let (runtime, waits) = (tokio::runtime::Handle::current(), Semaphore::new(WAITS_MAX));
        let mount = view.path(&shared.to_string_lossy());
        let segments = Arc::new(Segments::new(namespace.clone(), relays.clone(), &state_dir, &mount));
        let attachments = Arc::new(Attachments::new(view, &state_dir, &shared));
        let (directory, listings) = Default::default();
        Ok(Arc::new(SystemV {
            file_keys: Arc::new(FileKeys::new(namespace.clone(), view, mount)),
            namespace,
            relays,
            segments,
            attachments,
            run_dir,
            runtime,
            directory,
            waits,
            listings,
        }))
    }

    /// For `pm`, which receives the calls.
    pub fn handler(self: Arc<Self>) -> CallHandler {
        Box::new(move |trap| {
            if self.is_node_local_memory(&trap) {
                return trap.continue_in_place();
            }
            let own = self.clone();
            self.namespace.spawn(move |inside| match own.serve(inside, &trap) {
                Ok(Outcome::Native) => _ = trap.respond(Response::Continue),
                Ok(Outcome::Value(value)) => _ = trap.respond(response(Ok(value))),
                Ok(Outcome::Answered) => {}
                Err(errno) => _ = trap.respond(response(Err(errno))),
            });
        })
    }

    /// Starts answering other nodes, and `ssi cluster ipc-keys`.
    ///
    /// # Errors
    /// A name or number is in use.
    pub fn join(
        &self,
        context: &Context,
        locks: dlm::Handle,
        table: records::Table,
    ) -> std::result::Result<(), Duplicate> {
        let setting = Setting { table, file: self.run_dir.join(CLUSTER_KEYS_FILE) };
        service::task::spawn(setting.clone().follow());
        let directory = Arc::new(Directory {
            context: context.clone(),
            locks,
            namespace: self.namespace.clone(),
            file_keys: self.file_keys.clone(),
            setting,
            segments: self.segments.clone(),
            attachments: self.attachments.clone(),
        });
        service::task::spawn(sweep_periodically(directory.clone()));
        let own = self.directory.get_or_init(|| directory.clone()).clone();
        context.serve(service::numbers::SYSTEM_V_OBJECTS, move |_, query| own.clone().answer(query))?;
        context.local.register(setting::SERVICE, Access::Cluster, move |connection| {
            setting::serve(directory.clone(), connection)
        })
    }

    /// A quick test that spares most users of shared memory a thread.
    fn is_node_local_memory(&self, trap: &TrappedCall) -> bool {
        let (thread, number, arguments) = (trap.call.pid, trap.call.nr.into(), trap.call.args);
        match number {
            libc::SYS_shmdt => !self.attachments.may_exist(),
            // MPI libraries need their private segments in real memory, so the cluster's setting leaves those alone.
            libc::SYS_shmget if arguments[0] as i32 == libc::IPC_PRIVATE => !has_own_cluster_keys(thread),
            libc::SYS_shmget => {
                !self.file_keys.may_have_alias(arguments[0] as i32)
                    && !has_cluster_keys(thread, &self.run_dir)
            }
            libc::SYS_shmctl => {
                arguments[0] as i32 & SEGMENT_MARK == 0 && !has_cluster_keys(thread, &self.run_dir)
            }
            _ => false,
        }
    }

    fn serve(&self, inside: Result<Inside>, trap: &TrappedCall) -> Result<Outcome> {
        if libc::SYS_shmdt == i64::from(trap.call.nr) {
            let Some((id, extents)) = self.attachments.at(trap.call.pid, trap.call.args[0]) else {
                return Ok(Outcome::Native);
            };
            let caller = Caller::of(trap.call.pid).ok_or(Errno::SRCH)?;
            return self.on_segment(trap, &caller, |calls| calls.detach(id, extents));
        }
        let caller = Caller::of(trap.call.pid).filter(|caller| self.namespace.contains(caller));
        let Some((inside, caller)) = inside.ok().zip(caller) else { return Ok(Outcome::Native) };
        let Some((mut call, pointers)) = SystemCall::from_registers(trap.call.nr.into(), trap.call.args)
        else {
            return self.get(inside, trap, &caller);
        };
        if call.is_info() && call.id >= 0 && self.has_cluster_keys(&caller) {
            let listing = self.list(inside, &caller, call.kind())?;
            let info = super::kernel::execute(&SystemCall::info(call.kind()))?;
            if trap.is_waiting() {
                caller.write(pointers.buffer, info.data.into())?;
            }
            return Ok(Outcome::Value(listing.last_local + listing.ids.len() as u64));
        }
        // Of the calls without a node in their id, only those that take an index are trapped.
        if host_of(call.id).is_none() && self.has_cluster_keys(&caller) {
            call.id = self.listed(inside, &caller, call.kind(), call.id)?.unwrap_or(call.id);
        }
        let is_other_node =
            |host| host != self.namespace.node && self.directory.wait().context.view().node(host).is_some();
        let host = host_of(call.id).unwrap_or(self.namespace.node);
        let is_remote =
            is_other_node(host) && caller.sees_cluster() && !self.namespace.has(inside, call.kind(), call.id);
        if call.names_segment() && (is_remote || host == self.namespace.node) {
            return self.on_segment(trap, &caller, |calls| calls.run(call, pointers.buffer));
        }
        if !is_remote || call.kind() == Kind::Memory {
            return Ok(Outcome::Native);
        }
        require_single_execution()?;
        let _waiting = self.waits.try_acquire().map_err(|_| Errno::NOMEM)?;
        let interval = SIGNAL_POLL_INTERVAL
            + SIGNAL_POLL_INCREMENT * (WAITS_MAX - self.waits.available_permits()) as u32;
        Forwarding { relays: &self.relays, trap, caller: &caller, interval }.run(call, pointers);
        Ok(Outcome::Answered)
    }

    fn on_segment(
        &self,
        trap: &TrappedCall,
        caller: &Caller,
        work: impl FnOnce(SegmentCalls) -> Result<Response>,
    ) -> Result<Outcome> {
        require_single_execution()?;
        let _waiting = self.waits.try_acquire().map_err(|_| Errno::NOMEM)?;
        let (directory, relays, runtime) = (self.directory.wait(), &self.relays, &self.runtime);
        trap.respond(work(SegmentCalls { directory, relays, runtime, trap, caller })?);
        Ok(Outcome::Answered)
    }

    fn has_cluster_keys(&self, caller: &Caller) -> bool {
        has_cluster_keys(caller.thread, &self.run_dir) && caller.sees_cluster()
    }

    fn get(&self, inside: Inside, trap: &TrappedCall, caller: &Caller) -> Result<Outcome> {
        let [key, second, third, ..] = trap.call.args.map(|argument| argument as i32);
        let (kind, count, bytes, flags) = match libc::c_long::from(trap.call.nr) {
            libc::SYS_msgget => (Kind::Queue, 0, 0, second),
            libc::SYS_semget => (Kind::Semaphores, second, 0, third),
            _ => (Kind::Memory, 0, trap.call.args[1], third),
        };
        let get = Get {
            kind: kind.into(),
            key,
            count,
            bytes,
            flags,
            caller: caller.credentials.clone(),
            pid: caller.pid,
            is_file_key: self.file_keys.is_file_key(caller.thread, key),
        };
        let is_shared = (key != libc::IPC_PRIVATE || kind == Kind::Memory) && self.has_cluster_keys(caller);
        if is_shared {
            require_single_execution()?;
        }
        let id = match trap.is_waiting() {
            true if is_shared => Some(self.wait_for(self.directory.wait().clone().get(get))?),
            true => self.file_keys.get(inside, &get, || {
                // An object that the caller creates itself gets an id without a node, and so stays local.
                (get.may_create() && kind != Kind::Memory && has_killable_wait())
                    .then(|| self.namespace.get(inside, &get))
                    .transpose()
            })?,
            false => None,
        };
        Ok(id.map_or(Outcome::Native, |id| Outcome::Value(id as u64)))
    }

    fn wait_for<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let _waiting = self.waits.try_acquire().map_err(|_| Errno::NOMEM)?;
        self.runtime.block_on(self.runtime.spawn(work)).map_err(|_| Errno::IO)?
    }

    fn list(&self, inside: Inside, caller: &Caller, kind: Kind) -> Result<Arc<Listing>> {
        let mut ids = self.wait_for(self.directory.wait().clone().list(kind))?;
        // Anchors have high indexes, up to which a reader should not have to count.
        let is_anchor = |id: &i32| kind == Kind::Memory && self.namespace.is_reachable(kind, *id);
        let (anchors, local): (Vec<_>, Vec<_>) =
            self.namespace.list(inside, kind)?.into_iter().partition(is_anchor);
        let last_local = local.into_iter().map(|id| id as u64 % (1 << INDEX_BITS)).max().unwrap_or(0);
        ids.extend(anchors);
        let (listing, mut listings) =
            (Arc::new(Listing { reader: (caller.process, kind), last_local, ids }), self.listings.lock());
        listings.retain(|earlier| earlier.reader != listing.reader);
        listings.truncate(LISTINGS_MAX - 1);
        listings.push_front(listing.clone());
        Ok(listing)
    }

    /// The id of another node's object that has this index for the caller.
    fn listed(&self, inside: Inside, caller: &Caller, kind: Kind, index: i32) -> Result<Option<i32>> {
        let known =
            self.listings.lock().iter().find(|listing| listing.reader == (caller.process, kind)).cloned();
        let listing = known.map_or_else(|| self.list(inside, caller, kind), Ok)?;
        let position = u64::try_from(index).ok().and_then(|index| index.checked_sub(listing.last_local + 1));
        Ok(position.and_then(|position| listing.ids.get(position as usize)).copied())
    }
}
