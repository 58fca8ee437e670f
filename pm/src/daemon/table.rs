//! Fetches other nodes' processes on demand, when /proc is read.
//!
//! ```text
//!   a reader lists /proc -----> one request to each node: ids, owners, the first megabyte of contents
//!            reads on    -----> the next megabyte from the node that it has reached
//!            one file    -----> one request to the pid's origin, which forwards it to the runner
//! ```
//!
//! Invariant: a row is shown only while its node is alive in the latest membership view. An unresponsive node's last rows are
//! shown for `TABLE_KEPT`, and requests to it get a short timeout until it replies, so that a reader does not wait for each of
//! its processes. A node that is slow to read its table, but answers other requests, is not unresponsive.

use crate::daemon::RuntimeState;
use crate::daemon::core::routes::Routes;
use crate::daemon::limits::{
    DAEMON_RESTART_MAX, RETRY_MIN, SCAN_BYTES_MAX, SHORT_TIMEOUT, SHORT_TIMEOUT_PERIOD, TABLE_KEPT,
    TABLE_READERS_MAX, TABLE_TIMEOUT,
};
use crate::procfs::parent;
use crate::procfs::remote_files::{self, booted_ms, on_terminal};
use crate::procfs::{
    NodeRows, PART_BYTES_MAX, ProcessTable, identify, read_file, read_machine, read_part, shown_to,
};
use crate::sys::memory;
use crate::wire::peer::{FileRequest, PeerReply, ProcessRow, RequestBody, TableRequest};
use base::NodeId;
use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt, join_all};
use parking_lot::Mutex;
use rustix::fs::{Access, AtFlags, accessat};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// The longest wait for the table of a node that answers other requests. A hung process can block its reading.
const SLOW_TABLE_MAX: Duration = Duration::from_secs(10);

/// A node's rows and when they were fetched.
type CachedRows = (Instant, Arc<Vec<ProcessRow>>);

struct RemoteTableCache {
    shared: Arc<RuntimeState>,
    /// Each node's latest rows.
    last: Mutex<BTreeMap<NodeId, CachedRows>>,
    /// The unresponsive nodes, and since when.
    silent: Mutex<BTreeMap<NodeId, Instant>>,
}

/// The other nodes' processes.
pub struct ForeignProcesses {
    inner: Arc<RemoteTableCache>,
}

impl ForeignProcesses {
    pub(crate) fn new(shared: Arc<RuntimeState>) -> ForeignProcesses {
        let (last, silent) = Default::default();
        ForeignProcesses { inner: Arc::new(RemoteTableCache { shared, last, silent }) }
    }
}

impl RemoteTableCache {
    async fn scan(self: Arc<Self>, uid: u32, gid: u32) -> Vec<NodeRows> {
        let routes = self.shared.routes();
        let others: Vec<NodeId> = routes.nodes().alive().filter(|node| *node != self.shared.node()).collect();
        let bytes = (SCAN_BYTES_MAX / others.len().max(1)).min(PART_BYTES_MAX) as u32;
        let part = TableRequest { uid, gid, bytes, rest: true, ..TableRequest::default() };
        let replies = others.into_iter().map(async |node| {
            let deadline = tokio::time::Instant::now() + SLOW_TABLE_MAX;
            loop {
                let Ok(reply) = tokio::time::timeout_at(deadline, self.part(node, part.clone())).await else {
                    break (node, Err(Errno::IO));
                };
                // Do not wait for a silent node whose cached rows can be shown.
                let is_known = reply.is_ok() || self.last.lock().contains_key(&node);
                if is_known || !self.may_come_back(node).await {
                    break (node, reply);
                }
            }
        });
        let replies = join_all(replies).await;
        let (routes, now) = (self.shared.routes(), Instant::now());
        let mut last = self.last.lock();
        last.retain(|node, _| routes.nodes().is_alive(*node));
        let nobody_forgets = last.is_empty();
        let mut told = Vec::new();
        for (node, reply) in replies {
            let rows = if let Ok(mut rows) = reply {
                rows.retain(|row| !has_ended(&routes, self.shared.node(), row.pid));
                let rows = Arc::new(rows);
                last.insert(node, (now, rows.clone()));
                rows
            } else {
                let Some((_, rows)) = last.get(&node) else { continue };
                // The cached rows were fetched for another user, who may have been allowed to see more.
                Arc::new(rows.iter().map(|row| shown_to(row.clone(), uid)).collect())
            };
            told.push(NodeRows { node, rows });
        }
        let begins = nobody_forgets && !last.is_empty();
        drop(last);
        if begins {
            self.shared.spawn(expire_cache(self.clone()));
        }
        told
    }

    /// Sends a request to `node`, with a short timeout if it was recently unresponsive.
    async fn request(&self, node: NodeId, body: RequestBody) -> Result<PeerReply, Errno> {
        let hurried =
            self.silent.lock().get(&node).is_some_and(|since| since.elapsed() < SHORT_TIMEOUT_PERIOD);
        let timeout = if hurried { SHORT_TIMEOUT } else { TABLE_TIMEOUT };
        let mut reply = self.send(node, body.clone(), timeout).await;
        // The node replied to another request meanwhile, so the short timeout was premature.
        let is_back = hurried && reply.is_err() && !self.silent.lock().contains_key(&node);
        if is_back {
            reply = self.send(node, body, TABLE_TIMEOUT).await;
        }
        match &reply {
            Ok(_) => {
                self.silent.lock().remove(&node);
            }
            Err(_) if hurried && !is_back => {}
            Err(_) => {
                self.silent.lock().insert(node, Instant::now());
            }
        }
        match reply {
            Ok(reply) if reply.errno == 0 => Ok(reply),
            Ok(reply) => Err(i32::try_from(reply.errno).map_or(Errno::IO, Errno::from_raw_os_error)),
            Err(_) => Err(Errno::IO),
        }
    }

    /// A busy node can take seconds to read its table, and `ps` would leave its processes out. So for a table the
    /// timeout applies to probes, which the node answers at once.
    async fn send(
        &self,
        node: NodeId,
        body: RequestBody,
        mut timeout: Duration,
    ) -> Result<PeerReply, fabric::Error> {
        if !matches!(&body, RequestBody::TableFrom(part) if !part.is_one()) {
            return self.shared.request(node, body, timeout).await;
        }
        let until_silent = async {
            loop {
                tokio::time::sleep(timeout / 8).await;
                match self.shared.request(node, RequestBody::Where(1), timeout).await {
                    Ok(_) => timeout = TABLE_TIMEOUT,
                    Err(error) => break error,
                }
            }
        };
        tokio::select! {
            biased;
            reply = self.shared.request(node, body, SLOW_TABLE_MAX) => reply,
            error = until_silent => Err(error),
        }
    }

    async fn part(&self, node: NodeId, part: TableRequest) -> Result<Vec<ProcessRow>, Errno> {
        let everything = part.rest && part.from == 0;
        let part = TableRequest { booted_ms: booted_ms(), ..part };
        let mut rows = match self.request(node, RequestBody::TableFrom(part)).await {
            // A node of the previous version serves only the whole table.
            Err(Errno::INVAL) if everything => self.request(node, RequestBody::Table(())).await?.rows,
            reply => reply?.rows,
        };
        rows.iter_mut().for_each(|row| self.apply_shadow_terminal(row.pid, &mut row.stat));
        Ok(rows)
    }

    /// Gives a remote task the terminal fields of its local shadow.
    fn apply_shadow_terminal(&self, pid: u32, stat: &mut Bytes) {
        let shadow = || {
            let procfs = self.shared.procfs.as_ref().filter(|_| self.shared.routes().is_shadow(pid))?;
            read_file(procfs.as_fd(), pid, "stat", 0, 0).ok()
        };
        if let Some(seen) = on_terminal(stat, shadow) {
            *stat = seen.into();
        }
    }

    /// The node to query about a remote process.
    fn holder(&self, pid: u32) -> Option<NodeId> {
        let routes = self.shared.routes();
        if has_ended(&routes, self.shared.node(), pid) {
            return None;
        }
        routes.whereabouts(pid).filter(|node| *node != self.shared.node())
    }

    async fn row(&self, pid: u32, uid: u32, gid: u32) -> Result<ProcessRow, Errno> {
        let bytes = PART_BYTES_MAX as u32;
        let (until, booted_ms) = (pid + 1, booted_ms());
        let part = TableRequest { from: pid, until, uid, gid, bytes, booted_ms, ..TableRequest::default() };
        let mut row =
            self.request_for_pid(pid, RequestBody::TableFrom(part)).await?.rows.pop().ok_or(Errno::SRCH)?;
        self.apply_shadow_terminal(pid, &mut row.stat);
        Ok(row)
    }

    /// Sends a request about one process, retrying across a daemon restart.
    async fn request_for_pid(&self, pid: u32, body: RequestBody) -> Result<PeerReply, Errno> {
        loop {
            let node = self.holder(pid).ok_or(Errno::SRCH)?;
            let reply = self.request(node, body.clone()).await;
            if reply.is_ok() || !self.may_come_back(node).await {
                return reply;
            }
        }
    }

    /// True, after a short delay, if the node has been silent so briefly that its daemon may only be restarting.
    async fn may_come_back(&self, node: NodeId) -> bool {
        let silence = self.silent.lock().get(&node).map(Instant::elapsed);
        let is_short = silence.is_some_and(|silence| silence < DAEMON_RESTART_MAX);
        if is_short {
            tokio::time::sleep(RETRY_MIN).await;
        }
        is_short
    }

    async fn file(&self, file: FileRequest) -> Result<(Bytes, Option<u64>), Errno> {
        let (pid, is_stat) = (file.pid, file.name == "stat");
        let PeerReply { mut content, rows, .. } = self.request_for_pid(pid, RequestBody::File(file)).await?;
        if is_stat {
            self.apply_shadow_terminal(pid, &mut content);
        }
        Ok((content, rows.first().map(|row| row.start_time)))
    }

    async fn read_on_all_nodes(&self, name: &str) -> Vec<Bytes> {
        let own = self.shared.procfs.as_ref().and_then(|procfs| read_machine(procfs.as_fd(), name).ok());
        let routes = self.shared.routes();
        let others = routes.nodes().alive().filter(|node| *node != self.shared.node());
        let ask = async |node| {
            let file = FileRequest { name: name.to_owned(), ..FileRequest::default() };
            self.request(node, RequestBody::File(file)).await.map(|reply| reply.content)
        };
        let told = join_all(others.map(ask)).await;
        own.map(Bytes::from).into_iter().chain(told.into_iter().flatten()).collect()
    }
}

/// True if this node allocated `pid` and has no shadow for it, which means that the process has exited.
fn has_ended(routes: &Routes, own: NodeId, pid: u32) -> bool {
    routes.origin(pid) == Some(own) && !routes.is_shadow(pid)
}

/// Expires the cached rows, which are large. Runs until the cache is empty.
async fn expire_cache(inner: Arc<RemoteTableCache>) {
    loop {
        tokio::time::sleep(TABLE_KEPT).await;
        let mut last = inner.last.lock();
        last.retain(|_, (at, _)| at.elapsed() < TABLE_KEPT);
        if last.is_empty() {
            break;
        }
    }
    let _ = service::task::spawn_blocking(memory::trim_heap).await;
}

impl ProcessTable for ForeignProcesses {
    /// Each node has its own, shorter limit. A scan that ran out of time as a whole would lose the rows of all nodes.
    fn table_deadline(&self) -> Duration {
        2 * SLOW_TABLE_MAX
    }

    fn pending(&self) -> Option<BoxFuture<'_, ()>> {
        let shared = &self.inner.shared;
        (!shared.knows_processes()).then(|| shared.until_known().boxed())
    }

    fn goto(&self, pid: u32, node: String, uid: u32, writer: u32) -> BoxFuture<'_, Result<(), Errno>> {
        Box::pin(async move { self.inner.shared.goto(pid, &node, uid, writer).await })
    }

    fn scan(&self, uid: u32, gid: u32) -> BoxFuture<'static, Vec<NodeRows>> {
        Box::pin(self.inner.clone().scan(uid, gid))
    }

    fn part(&self, node: NodeId, part: TableRequest) -> BoxFuture<'static, Result<Vec<ProcessRow>, Errno>> {
        let inner = self.inner.clone();
        Box::pin(async move { inner.part(node, part).await })
    }

    fn row(&self, pid: u32, uid: u32, gid: u32) -> BoxFuture<'static, Result<ProcessRow, Errno>> {
        let inner = self.inner.clone();
        Box::pin(async move { inner.row(pid, uid, gid).await })
    }

    fn file(&self, pid: u32, name: String, uid: u32, gid: u32) -> BoxFuture<'static, Result<Bytes, Errno>> {
        self.file_and_start_time(pid, name, uid, gid).map(|read| Ok(read?.0)).boxed()
    }

    fn file_and_start_time(
        &self,
        pid: u32,
        name: String,
        uid: u32,
        gid: u32,
    ) -> BoxFuture<'static, Result<(Bytes, Option<u64>), Errno>> {
        let inner = self.inner.clone();
        let booted_ms = booted_ms();
        Box::pin(async move { inner.file(FileRequest { pid, name, uid, gid, booted_ms }).await })
    }

    fn everywhere(&self, name: &'static str) -> BoxFuture<'static, Vec<Bytes>> {
        let inner = self.inner.clone();
        Box::pin(async move { inner.read_on_all_nodes(name).await })
    }

    fn has_ended(&self, pid: u32) -> bool {
        let (shared, routes) = (&self.inner.shared, self.inner.shared.routes());
        // The process's shadow may have been killed and reaped while the report is still in transit.
        let is_here = |procfs| accessat(procfs, pid.to_string(), Access::EXISTS, AtFlags::empty()).is_ok();
        let is_lost = routes.is_seized(pid) && shared.procfs.as_ref().is_some_and(|procfs| !is_here(procfs));
        is_lost || has_ended(&routes, shared.node(), pid)
    }

    fn launcher_of(&self, pid: u32) -> Option<u32> {
        self.inner.shared.routes().launcher_of(pid)
    }

    fn is_shadow(&self, pid: u32) -> bool {
        self.inner.shared.routes().is_shadow(pid)
    }

    fn is_away(&self, pid: u32) -> bool {
        let shared = &self.inner.shared;
        shared.routes().place(pid).is_some_and(|node| node != shared.node())
    }
}

/// Limits concurrent reads of the whole table.
static READERS: Semaphore = Semaphore::const_new(TABLE_READERS_MAX);

/// The runner to forward a request to, according to this node's location directory.
fn remote_runner(shared: &RuntimeState, pid: u32) -> Option<NodeId> {
    shared.routes().place(pid).filter(|node| *node != shared.node())
}

/// Handles a peer's `TableFrom` request: local processes with cluster-wide pids, except shadows.
pub(crate) async fn local_part(shared: &Arc<RuntimeState>, part: TableRequest) -> PeerReply {
    let of_one = if part.process > 0 { part.process } else { part.from };
    if let Some(node) = remote_runner(shared, of_one).filter(|_| part.process > 0 || part.is_one()) {
        return forward_request(shared, node, RequestBody::TableFrom(part)).await;
    }
    let Some(procfs) = shared.procfs.clone() else { return PeerReply::default() };
    let routes = shared.routes();
    let first = routes.regions().node_local().end;
    if part.process > 0 && part.process < first {
        return refusal(Errno::SRCH);
    }
    let from = if part.process > 0 { part.from } else { part.from.max(first) };
    let part = TableRequest { from, ..part };
    let _reader = READERS.acquire().await;
    let node = shared.node();
    let rows = service::task::spawn_blocking(move || {
        read_part(procfs.as_fd(), &part, |pid| !routes.is_shadow(pid)).map(|rows| {
            let of_process = (part.process > 0).then(|| start_time(&procfs, part.process).unwrap_or(0));
            let shown = |mut row: ProcessRow| {
                row.start_time = of_process.unwrap_or(row.start_time);
                let launcher = routes.launcher_of(if part.process > 0 { part.process } else { row.pid });
                parent::row(remote_files::row(procfs.as_fd(), row, node, &part), launcher)
            };
            rows.into_iter().map(shown).collect()
        })
    });
    match rows.await.unwrap_or(Err(Errno::IO)) {
        Ok(rows) => PeerReply { rows, ..PeerReply::default() },
        Err(errno) => refusal(errno),
    }
}

/// Handles the previous version's `Table` request: as many rows as fit.
pub(crate) async fn local_rows(shared: &Arc<RuntimeState>) -> PeerReply {
    local_part(shared, TableRequest { bytes: PART_BYTES_MAX as u32, ..TableRequest::default() }).await
}

/// Handles a peer's `File` request.
pub(crate) async fn local_file(shared: &Arc<RuntimeState>, file: FileRequest) -> PeerReply {
    if let Some(node) = remote_runner(shared, file.pid).filter(|_| file.pid > 0) {
        return forward_request(shared, node, RequestBody::File(file)).await;
    }
    let Some(procfs) = readable(shared, &file) else { return refusal(Errno::SRCH) };
    let (node, launcher) = (shared.node(), shared.routes().launcher_of(file.pid));
    let content = service::task::spawn_blocking(move || read(&procfs, &file, node, launcher));
    content.await.unwrap_or(Err(Errno::IO)).unwrap_or_else(refusal)
}

/// Handles a `File` request inline if it cannot block: the kernel generates these files without waiting for the process.
pub(crate) fn quick_file(shared: &RuntimeState, file: &FileRequest) -> Option<PeerReply> {
    let quick = ["stat", "statm", "status", "comm"].contains(&file.name.as_str());
    if !quick || !shared.knows_processes() || file.pid == 0 || remote_runner(shared, file.pid).is_some() {
        return None;
    }
    let procfs = readable(shared, file)?;
    Some(read(&procfs, file, shared.node(), shared.routes().launcher_of(file.pid)).unwrap_or_else(refusal))
}

/// The procfs from which to read the requested file; `None` if the pid is node-local.
fn readable(shared: &RuntimeState, file: &FileRequest) -> Option<Arc<OwnedFd>> {
    let node_local = shared.routes().regions().node_local().contains(&file.pid);
    shared.procfs.clone().filter(|_| file.pid == 0 || !node_local)
}

fn read(
    procfs: &OwnedFd,
    file: &FileRequest,
    node: NodeId,
    launcher: Option<u32>,
) -> Result<PeerReply, Errno> {
    if file.pid == 0 {
        return Ok(PeerReply {
            content: read_machine(procfs.as_fd(), &file.name)?.into(),
            ..PeerReply::default()
        });
    }
    let content = read_file(procfs.as_fd(), file.pid, &file.name, file.uid, file.gid)?;
    let content = parent::file(&file.name, content, launcher);
    let content = remote_files::file(procfs.as_fd(), &file.name, content, node, file.booted_ms).into();
    let row = ProcessRow { start_time: start_time(procfs, file.pid)?, ..ProcessRow::default() };
    Ok(PeerReply { content, rows: vec![row], ..PeerReply::default() })
}

fn start_time(procfs: &OwnedFd, pid: u32) -> Result<u64, Errno> {
    identify(procfs.as_fd(), pid).map(|(_, ticks)| ticks).ok_or(Errno::SRCH)
}

async fn forward_request(shared: &RuntimeState, node: NodeId, body: RequestBody) -> PeerReply {
    shared.request(node, body, TABLE_TIMEOUT).await.unwrap_or_else(|_| refusal(Errno::IO))
}

fn refusal(errno: Errno) -> PeerReply {
    PeerReply { errno: errno.raw_os_error() as u32, ..PeerReply::default() }
}
