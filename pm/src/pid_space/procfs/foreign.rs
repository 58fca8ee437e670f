//! Queries about other nodes' processes, with deadlines and a cache per reader.

use super::REQUEST_DEADLINE;
use super::binding::BoundInode;
use super::files::FILES;
use super::inode::{FD_LIMIT, Fd, ProcInode, StartTime};
use super::scan::{ProcScan, ProcessOrThread};
use super::snapshot::{ONE_FD, ReaderIds, parse_fd, parse_pid};
use super::table::{NodeRows, ProcessTable};
use base::NodeId;
use bytes::Bytes;
use fuse::{Errno, Header};
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// How long a reader's scan is kept after its last step.
const SCAN_KEPT: Duration = Duration::from_secs(2);
/// How long a lookup's row serves the following read, which is the rest of the same open(2).
const LOOKUP_KEPT: Duration = Duration::from_millis(20);
/// Most cached scans; a further reader fetches each file singly.
const SCANS_MAX: usize = 256;

struct CachedScan {
    scan: Arc<ProcScan>,
    until: Instant,
}

/// Cached access to the other nodes' processes.
pub(crate) struct RemoteCache {
    table: Arc<dyn ProcessTable>,
    /// The cached scans, by the id of the reading thread.
    scans: Mutex<HashMap<u32, CachedScan>>,
}

impl RemoteCache {
    pub(crate) fn new(table: Arc<dyn ProcessTable>) -> RemoteCache {
        RemoteCache { table, scans: Mutex::default() }
    }

    /// Waits until it is known which processes are foreign.
    pub(crate) async fn until_known(&self) {
        if let Some(pending) = self.table.pending() {
            // After the deadline, continue with what is known.
            let _ = self.with_deadline(pending).await;
        }
    }

    /// Moves a process to `node`, on behalf of the thread that made the FUSE request.
    pub(crate) async fn goto(&self, pid: u32, node: String, header: &Header) -> Result<(), Errno> {
        self.table.goto(pid, node, header.uid, header.pid).await
    }

    /// True for a local pid that is only the shadow of a process elsewhere.
    pub(crate) fn is_shadow(&self, pid: u32) -> bool {
        self.table.is_shadow(pid)
    }

    /// The parent to show for a local pid, if that is a job agent.
    pub(crate) fn launcher_of(&self, pid: u32) -> Option<u32> {
        self.table.launcher_of(pid)
    }

    /// True if this node allocated the pid, and its process is known to run elsewhere.
    pub(crate) fn is_away(&self, pid: u32) -> bool {
        self.table.is_away(pid)
    }

    /// The start time of a process on another node, as this reader has last seen it.
    pub(crate) async fn start_time(self: &Arc<Self>, pid: u32, header: &Header) -> Result<StartTime, Errno> {
        let (_, mut ticks) = self.identify(pid, header).await?;
        // A node of release 0.3 tells start times only together with the basic files.
        if ticks == 0
            && let Some(scan) = self.scan_of(header)
        {
            ticks = self.with_table_deadline(scan.start_time(&*self.table, pid)).await?.unwrap_or(0);
        }
        if ticks == 0 { self.current_start_time(pid, header).await } else { Ok(StartTime::Remote(ticks)) }
    }

    /// Asks another node for the start time of the process that has this pid now.
    pub(crate) async fn current_start_time(&self, pid: u32, header: &Header) -> Result<StartTime, Errno> {
        let row = self.with_deadline(self.table.row(pid, header.uid, header.gid)).await??;
        Ok(self.note_start_time(pid, row.start_time, header))
    }

    /// Drops the reader's scan if it has another process under this pid, so that its next lookup finds the current one.
    fn note_start_time(&self, pid: u32, ticks: u64, header: &Header) -> StartTime {
        let known = self.scan_of(header).and_then(|scan| scan.find(pid));
        if known.is_some_and(|known| ![0, ticks].contains(&known.start_time)) {
            self.scans.lock().remove(&header.pid);
        }
        StartTime::of_row(ticks)
    }

    /// Awaits a request, or fails with EIO at `REQUEST_DEADLINE`.
    async fn with_deadline<T>(&self, asked: impl Future<Output = T>) -> Result<T, Errno> {
        timeout(REQUEST_DEADLINE, asked).await.map_err(|_| Errno::IO)
    }

    async fn with_table_deadline<T>(&self, asked: impl Future<Output = T>) -> Result<T, Errno> {
        timeout(self.table.table_deadline(), asked).await.map_err(|_| Errno::IO)
    }

    /// Lists all foreign processes, and caches their files for this reader.
    pub(crate) async fn scan(self: &Arc<Self>, header: &Header) -> Arc<ProcScan> {
        let told = self.with_table_deadline(self.table.scan(header.uid, header.gid)).await;
        let scan = Arc::new(ProcScan::new(reader(header), told.unwrap_or_default(), true));
        self.keep(header.pid, scan.clone(), SCAN_KEPT);
        scan
    }

    fn keep(self: &Arc<Self>, thread: u32, scan: Arc<ProcScan>, timeout: Duration) {
        let mut scans = self.scans.lock();
        if thread == 0 || scans.len() >= SCANS_MAX && !scans.contains_key(&thread) {
            return;
        }
        let kept = CachedScan { scan: scan.clone(), until: Instant::now() + timeout };
        scans.insert(thread, kept);
        drop(scans);
        service::task::spawn(expire_scan(self.clone(), thread, Arc::downgrade(&scan)));
    }

    /// This reader's current scan, whose lifetime is extended.
    fn scan_of(&self, header: &Header) -> Option<Arc<ProcScan>> {
        let mut scans = self.scans.lock();
        let kept = scans.get_mut(&header.pid)?;
        let now = Instant::now();
        if kept.until < now || kept.scan.reader() != reader(header) {
            return None;
        }
        if kept.scan.is_wide() {
            kept.until = now + SCAN_KEPT;
        }
        Some(kept.scan.clone())
    }

    /// True if this reader is going through the whole process list.
    pub(crate) fn is_scanning(&self, header: &Header) -> bool {
        self.scan_of(header).is_some_and(|scan| scan.is_wide())
    }

    /// Whether the reader passes the ptrace access check. The callback runs only once per full scan.
    pub(crate) fn may_trace(&self, header: &Header, ask: impl FnOnce() -> bool) -> bool {
        match self.scan_of(header).filter(|scan| scan.is_wide()) {
            Some(scan) => scan.may_trace(ask),
            None => ask(),
        }
    }

    /// The owner of a process on another node.
    pub(crate) async fn owner(self: &Arc<Self>, pid: u32, header: &Header) -> Result<(u32, u32), Errno> {
        self.identify(pid, header).await.map(|(owner, _)| owner)
    }

    /// The owner and the start time in a process's row.
    async fn identify(self: &Arc<Self>, pid: u32, header: &Header) -> Result<((u32, u32), u64), Errno> {
        if self.table.has_ended(pid) {
            return Err(Errno::SRCH);
        }
        let scan = self.scan_of(header);
        if let Some(known) = scan.as_ref().and_then(|scan| scan.find(pid)) {
            return Ok(((known.uid, known.gid), known.start_time));
        }
        let row = self.with_deadline(self.table.row(pid, header.uid, header.gid)).await??;
        let identity = ((row.uid, row.gid), row.start_time);
        if scan.is_none_or(|scan| !scan.is_wide()) {
            // The node id is unused: only a full scan fetches more rows.
            let told = vec![NodeRows { node: NodeId(0), rows: Arc::new(vec![row]) }];
            self.keep(header.pid, Arc::new(ProcScan::new(reader(header), told, false)), LOOKUP_KEPT);
        }
        Ok(identity)
    }

    /// Fetches a file of the process of `inode`. A start time on that process's node is confirmed.
    pub(super) async fn file(
        &self,
        inode: BoundInode,
        name: String,
        header: &Header,
    ) -> Result<Bytes, Errno> {
        let pid = inode.node.pid().ok_or(Errno::INVAL)?;
        let read = self.table.file_and_start_time(pid, name, header.uid, header.gid);
        let (content, ticks) = self.with_deadline(read).await??;
        if let StartTime::Remote(_) = inode.start {
            inode.start.confirm(match ticks {
                Some(ticks) => self.note_start_time(pid, ticks, header),
                None => self.current_start_time(pid, header).await?,
            })?;
        }
        Ok(content)
    }

    /// The threads of a foreign process; only the leader if its node does not reply.
    pub(crate) async fn tids(&self, inode: BoundInode, header: &Header) -> Result<BTreeSet<u32>, Errno> {
        let text = match self.file(inode, "task".to_owned(), header).await {
            Err(Errno::STALE) => return Err(Errno::STALE),
            text => text.unwrap_or_default(),
        };
        let mut tids: BTreeSet<u32> = text.split(|&byte| byte == b'\n').filter_map(parse_pid).collect();
        if tids.is_empty() {
            tids.extend(inode.node.pid());
        }
        Ok(tids)
    }

    /// Fails unless a foreign process has this thread. The cost does not grow with the number of its threads.
    pub(crate) async fn find_thread(
        &self,
        inode: BoundInode,
        tid: u32,
        header: &Header,
    ) -> Result<(), Errno> {
        // The leader is listed as long as its process exists.
        if inode.node.pid() == Some(tid) {
            return Ok(());
        }
        self.file(inode, format!("task/{tid}/comm"), header).await.map(drop)
    }

    /// The descriptors of a foreign process, ascending.
    pub(crate) async fn fds(&self, inode: BoundInode, header: &Header) -> Result<Vec<Fd>, Errno> {
        self.list_fds(inode, "fd".to_owned(), header).await
    }

    /// One descriptor of a foreign process. The cost does not grow with the number of its descriptors.
    pub(crate) async fn find_fd(&self, inode: BoundInode, number: u32, header: &Header) -> Result<Fd, Errno> {
        let fds = match self.list_fds(inode, format!("{ONE_FD}{number}"), header).await {
            // A node of release 0.4 or older offers only the whole list.
            Err(Errno::NOENT) => self.fds(inode, header).await,
            fds => fds,
        };
        fds?.into_iter().find(|fd| fd.number == number).ok_or(Errno::NOENT)
    }

    async fn list_fds(&self, inode: BoundInode, name: String, header: &Header) -> Result<Vec<Fd>, Errno> {
        let text = self.file(inode, name, header).await?;
        let fd = |line: &[u8]| {
            let at = line.iter().position(|&byte| byte == b' ')?;
            let access = line.get(at + 1)?.wrapping_sub(b'0') & 3;
            Some(Fd { number: parse_fd(&line[..at]).filter(|fd| *fd < FD_LIMIT)?, access })
        };
        Ok(text.split(|&byte| byte == b'\n').filter_map(fd).collect())
    }

    /// What a file of a foreign process holds, or where its link leads.
    pub(crate) async fn content(
        self: &Arc<Self>,
        inode: BoundInode,
        header: &Header,
    ) -> Result<Bytes, Errno> {
        let (whose, file): (ProcessOrThread, u8) = match inode.node {
            ProcInode::ProcessFile { pid, file } | ProcInode::ProcessLink { pid, file, .. } => {
                ((pid, None), file)
            }
            ProcInode::TaskFile { pid, tid, file } => ((pid, Some(tid)), file),
            ProcInode::Fd { fd, .. } => {
                return self.file(inode, format!("fd/{}", fd.number), header).await;
            }
            ProcInode::FdInfo { fd, .. } => return self.file(inode, format!("fdinfo/{fd}"), header).await,
            _ => return Err(Errno::ISDIR),
        };
        if let Some(scan) = self.scan_of(header)
            && let Some(content) =
                self.with_table_deadline(scan.content(&*self.table, whose, inode.start, file)).await?
        {
            // The wait for a slow node may have outlasted the scan, which the reader needs for the next process.
            if content.is_ok() && scan.is_wide() && self.scan_of(header).is_none() {
                self.keep(header.pid, scan, SCAN_KEPT);
            }
            return content;
        }
        let name = FILES[usize::from(file)].name;
        let name = whose.1.map_or_else(|| name.to_owned(), |tid| format!("task/{tid}/{name}"));
        self.file(inode, name, header).await
    }

    /// Reads the file `name` of /proc on every responsive node.
    pub(crate) async fn read_on_all_nodes(&self, name: &'static str) -> Result<Vec<Bytes>, Errno> {
        self.with_deadline(self.table.everywhere(name)).await
    }
}

fn reader(header: &Header) -> ReaderIds {
    ReaderIds { uid: header.uid, gid: header.gid }
}

/// Drops the scan when it expires, unless another has replaced it.
async fn expire_scan(foreign: Arc<RemoteCache>, thread: u32, scan: std::sync::Weak<ProcScan>) {
    loop {
        let until = match foreign.scans.lock().get(&thread) {
            Some(kept) if Arc::as_ptr(&kept.scan) == scan.as_ptr() => kept.until,
            _ => return,
        };
        if until <= Instant::now() {
            foreign.scans.lock().remove(&thread);
            return;
        }
        tokio::time::sleep_until(until.into()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::procfs::files::file_index;
    use crate::wire::peer::{ProcessRow, TableRequest};
    use futures_util::future::BoxFuture;
    use std::sync::atomic::{AtomicUsize, Ordering};

    const NODES: u32 = 3;
    const EACH: u32 = 400;

    /// Three nodes with processes, and a count of the requests to them.
    #[derive(Default)]
    struct CountingTable {
        requests: Arc<AtomicUsize>,
        /// Simulates so many processes that the first reply lists only their ids.
        crowded: bool,
    }

    impl CountingTable {
        fn rows(node: u32, from: u32) -> Vec<ProcessRow> {
            let file = Bytes::from_static(b"1");
            let row = |pid| ProcessRow {
                pid,
                start_time: 1,
                stat: file.clone(),
                content: file.clone(),
                ..Default::default()
            };
            (node * 1_000..node * 1_000 + EACH).filter(|pid| *pid >= from).map(row).collect()
        }

        fn asked(&self, nodes: u32) {
            self.requests.fetch_add(nodes as usize, Ordering::Relaxed);
        }
    }

    impl ProcessTable for CountingTable {
        fn scan(&self, _: u32, _: u32) -> BoxFuture<'static, Vec<NodeRows>> {
            self.asked(NODES);
            let listed = |row: ProcessRow| ProcessRow { pid: row.pid, ..Default::default() };
            let crowded = self.crowded;
            let rows = move |node| {
                let rows = CountingTable::rows(node, 0).into_iter();
                let rows = if crowded { rows.map(listed).collect() } else { rows.collect() };
                NodeRows { node: NodeId(node), rows: Arc::new(rows) }
            };
            Box::pin(async move { (1..=NODES).map(rows).collect() })
        }

        fn part(
            &self,
            node: NodeId,
            part: TableRequest,
        ) -> BoxFuture<'static, Result<Vec<ProcessRow>, Errno>> {
            self.asked(1);
            Box::pin(async move { Ok(CountingTable::rows(node.0, part.from)) })
        }

        fn row(&self, _: u32, _: u32, _: u32) -> BoxFuture<'static, Result<ProcessRow, Errno>> {
            self.asked(1);
            Box::pin(async { Err(Errno::SRCH) })
        }

        fn file(&self, _: u32, name: String, _: u32, _: u32) -> BoxFuture<'static, Result<Bytes, Errno>> {
            self.asked(1);
            let content = match name.as_str() {
                "task" | "fd" => panic!("the list `{name}` was fetched whole"),
                "task/8/comm" => Err(Errno::SRCH),
                "task/9/comm" => Err(Errno::IO),
                "fd=5" => Ok("5 3\n"),
                _ => Ok(""),
            };
            Box::pin(async move { content.map(Bytes::from) })
        }

        fn everywhere(&self, _: &'static str) -> BoxFuture<'static, Vec<Bytes>> {
            self.asked(NODES);
            Box::pin(async { Vec::new() })
        }

        fn has_ended(&self, _: u32) -> bool {
            false
        }

        fn is_shadow(&self, _: u32) -> bool {
            false
        }
    }

    #[tokio::test]
    async fn a_scan_costs_one_question_a_node_and_so_does_a_further_file_of_everybody() {
        let table = CountingTable::default();
        let questions = table.requests.clone();
        let foreign = Arc::new(RemoteCache::new(Arc::new(table)));
        let header = Header { unique: 1, nodeid: 1, uid: 0, gid: 0, pid: 77 };
        let scan = foreign.scan(&header).await;
        assert_eq!(scan.known().len() as u32, NODES * EACH);
        for (files, wanted) in [(&["stat", "status", "statm", "cmdline"][..], 3), (&["environ"], 6)] {
            for known in scan.known() {
                foreign.owner(known.pid, &header).await.unwrap();
                for name in files {
                    let node = ProcInode::ProcessFile { pid: known.pid, file: file_index(name).unwrap() };
                    foreign.content(BoundInode { node, start: StartTime::Remote(1) }, &header).await.unwrap();
                }
            }
            assert_eq!(questions.load(Ordering::Relaxed), wanted, "{files:?} of {} processes", NODES * EACH);
        }
    }

    /// `ps -L` and lsof(8) look up every entry, so fetching the list for each would take quadratic time.
    #[tokio::test]
    async fn one_thread_or_descriptor_is_found_without_the_list_of_all() {
        let foreign = RemoteCache::new(Arc::new(CountingTable::default()));
        let header = Header { unique: 1, nodeid: 1, uid: 0, gid: 0, pid: 77 };
        let inode = BoundInode { node: ProcInode::Tasks { pid: 6 }, start: StartTime::Local(1) };
        for (tid, found) in [(6, Ok(())), (7, Ok(())), (8, Err(Errno::SRCH)), (9, Err(Errno::IO))] {
            assert_eq!(foreign.find_thread(inode, tid, &header).await, found, "{tid}");
        }
        assert_eq!(foreign.find_fd(inode, 5, &header).await, Ok(Fd { number: 5, access: 3 }));
        assert_eq!(foreign.find_fd(inode, 4, &header).await, Err(Errno::NOENT));
    }

    /// killall(1) opens the directory of every process; that must cost only one more request per node.
    #[tokio::test]
    async fn to_open_everybody_costs_one_question_a_node_more() {
        let table = CountingTable { crowded: true, ..CountingTable::default() };
        let questions = table.requests.clone();
        let foreign = Arc::new(RemoteCache::new(Arc::new(table)));
        let header = Header { unique: 1, nodeid: 1, uid: 0, gid: 0, pid: 77 };
        for known in foreign.scan(&header).await.known() {
            assert_eq!(foreign.start_time(known.pid, &header).await, Ok(StartTime::Remote(1)));
        }
        assert_eq!(questions.load(Ordering::Relaxed) as u32, 2 * NODES);
    }
}
