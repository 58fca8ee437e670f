//! One reader's snapshot of the other nodes' processes while it walks /proc.
//!
//! A tool that lists /proc reads the same files of every process, in order. So each file is fetched with those of the following
//! processes, a megabyte per message. Each cached file is served once, since a second read wants fresh data.

use super::files::{BASIC, FILES};
use super::inode::StartTime;
use super::rows::PART_BYTES_MAX;
use super::snapshot::ReaderIds;
use super::table::{NodeRows, ProcessTable};
use crate::wire::peer::{ProcessRow, TableRequest};
use base::NodeId;
use bytes::Bytes;
use fuse::Errno;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// Cached contents older than this are fetched again.
const FRESH: Duration = Duration::from_secs(2);

/// A remote process in the snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ScannedProcess {
    pub(crate) pid: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// The process's start time, in clock ticks since boot.
    pub(crate) start_time: u64,
    node: NodeId,
}

/// A pid, and the thread id for a thread's file.
pub(crate) type ProcessOrThread = (u32, Option<u32>);

/// A fetched range of process-table rows, with the contents of either one file or the `BASIC` files.
struct RowBatch {
    /// The process whose threads the rows describe; 0 if they describe processes.
    process: u32,
    from: u32,
    rows: Arc<Vec<ProcessRow>>,
    at: Instant,
}

/// The result of looking up an id in a `RowBatch`.
enum RowLookup {
    Row(ProcessRow),
    /// A row older than `FRESH`.
    Old(ProcessRow),
    Gone,
    NotHere,
}

impl RowBatch {
    fn find(&self, process: u32, id: u32) -> RowLookup {
        if self.process != process || id < self.from {
            return RowLookup::NotHere;
        }
        let fresh = self.at.elapsed() <= FRESH;
        match self.rows.binary_search_by_key(&id, |row| row.pid) {
            Ok(at) if fresh => RowLookup::Row(self.rows[at].clone()),
            Ok(at) => RowLookup::Old(self.rows[at].clone()),
            Err(at) if fresh && at < self.rows.len() => RowLookup::Gone,
            Err(_) => RowLookup::NotHere,
        }
    }
}

/// A part's key: its node, whether it holds threads, and the file (`""`: the basic ones).
type PartKey = (NodeId, bool, &'static str);

/// A reader's snapshot, with read-ahead.
pub(crate) struct ProcScan {
    reader: ReaderIds,
    known: Vec<ScannedProcess>,
    parts: Mutex<BTreeMap<PartKey, RowBatch>>,
    given: Mutex<BTreeSet<(ProcessOrThread, u8)>>,
    /// True if the reader lists all of /proc; false if it looked up a single process, so that nothing is read ahead.
    wide: bool,
    may_trace: OnceLock<bool>,
}

impl ProcScan {
    /// A snapshot of the rows just fetched for this reader.
    pub(crate) fn new(reader: ReaderIds, told: Vec<NodeRows>, wide: bool) -> ProcScan {
        let known = |rows: &NodeRows| {
            let node = rows.node;
            let known = move |row: &ProcessRow| ScannedProcess {
                pid: row.pid,
                uid: row.uid,
                gid: row.gid,
                start_time: row.start_time,
                node,
            };
            rows.rows.iter().map(known).collect::<Vec<_>>()
        };
        let mut all: Vec<ScannedProcess> = told.iter().flat_map(known).collect();
        all.sort_by_key(|known| known.pid);
        all.dedup_by_key(|known| known.pid);
        let part = |NodeRows { node, rows }| {
            ((node, false, ""), RowBatch { process: 0, from: 0, rows, at: Instant::now() })
        };
        let parts = Mutex::new(told.into_iter().map(part).collect());
        ProcScan { reader, known: all, parts, given: Mutex::default(), wide, may_trace: OnceLock::new() }
    }

    /// The reader for whom the contents were fetched.
    pub(crate) fn reader(&self) -> ReaderIds {
        self.reader
    }

    /// True for the scan of a reader that lists /proc.
    pub(crate) fn is_wide(&self) -> bool {
        self.wide
    }

    /// Whether the reader passes the ptrace access check, computed once.
    pub(crate) fn may_trace(&self, ask: impl FnOnce() -> bool) -> bool {
        *self.may_trace.get_or_init(ask)
    }

    /// All processes, ascending.
    pub(crate) fn known(&self) -> &[ScannedProcess] {
        &self.known
    }

    /// The process `pid`, if the snapshot has it.
    pub(crate) fn find(&self, pid: u32) -> Option<ScannedProcess> {
        self.known.binary_search_by_key(&pid, |known| known.pid).ok().map(|at| self.known[at])
    }

    /// The contents of a process's file, fetched together with those of the following processes if needed. `None`: the caller must fetch it singly.
    pub(crate) async fn content(
        &self,
        table: &dyn ProcessTable,
        whose: ProcessOrThread,
        start: StartTime,
        file: u8,
    ) -> Option<Result<Bytes, Errno>> {
        let (pid, thread) = whose;
        let node = self.find(pid)?.node;
        let name = FILES[usize::from(file)].name;
        let basic = BASIC.contains(&name);
        // Maps are long, and seldom read for every process.
        if name.contains("maps") || !(basic || self.wide) || !self.given.lock().insert((whose, file)) {
            return None;
        }
        let place = (node, thread.is_some(), if basic { "" } else { name });
        let (process, id) = thread.map_or((0, pid), |tid| (pid, tid));
        let row = self.row(table, place, process, id).await?;
        if matches!((&row, start), (Ok(row), StartTime::Remote(ticks)) if row.start_time != ticks) {
            return None;
        }
        Some(row.and_then(|row| content_of(row, name)))
    }

    /// The process's start time in its node's clock ticks since boot; `None`: the caller must fetch it singly.
    pub(crate) async fn start_time(&self, table: &dyn ProcessTable, pid: u32) -> Option<u64> {
        let known = self.find(pid)?;
        if known.start_time > 0 {
            return Some(known.start_time);
        }
        let row = self.row(table, (known.node, false, ""), 0, pid).await?;
        row.ok().map(|row| row.start_time)
    }

    /// The row of `id`, fetching it and its successors if needed. `None`: this scan does not read ahead.
    async fn row(
        &self,
        table: &dyn ProcessTable,
        place: PartKey,
        process: u32,
        id: u32,
    ) -> Option<Result<ProcessRow, Errno>> {
        let here = self.parts.lock().get(&place).map_or(RowLookup::NotHere, |part| part.find(process, id));
        // A row may lack the basic files, if it was listed after the reply was full.
        let known = |row: &ProcessRow| !(place.2.is_empty() && row.stat.is_empty());
        let old = match here {
            RowLookup::Row(row) if known(&row) => return Some(Ok(row)),
            RowLookup::Gone => return Some(Err(Errno::SRCH)),
            _ if !self.wide => return None,
            RowLookup::Old(row) if known(&row) => Some(row),
            _ => None,
        };
        Some(match (self.fetch(table, place, process, id).await, old) {
            (Ok(row), _) => row.ok_or(Errno::SRCH),
            // An unresponsive node's old row is shown.
            (Err(_), Some(old)) => Ok(old),
            (Err(errno), None) => Err(errno),
        })
    }

    async fn fetch(
        &self,
        table: &dyn ProcessTable,
        place: PartKey,
        process: u32,
        id: u32,
    ) -> Result<Option<ProcessRow>, Errno> {
        let (node, _, file) = place;
        let ReaderIds { uid, gid } = self.reader;
        let bytes = PART_BYTES_MAX as u32;
        let part = TableRequest {
            from: id,
            process,
            file: file.to_owned(),
            uid,
            gid,
            bytes,
            ..TableRequest::default()
        };
        let rows = Arc::new(table.part(node, part).await?);
        let row = rows.first().filter(|row| row.pid == id).cloned();
        self.parts.lock().insert(place, RowBatch { process, from: id, rows, at: Instant::now() });
        Ok(row)
    }
}

fn content_of(row: ProcessRow, name: &str) -> Result<Bytes, Errno> {
    match (name, i32::try_from(row.errno)) {
        ("stat", _) => Ok(row.stat),
        ("statm", _) => Ok(row.statm),
        ("status", _) => Ok(row.status),
        ("cmdline", _) => Ok(row.cmdline),
        (_, Ok(0)) => Ok(row.content),
        (_, Ok(errno)) => Err(Errno::from_raw_os_error(errno)),
        (_, Err(_)) => Err(Errno::IO),
    }
}
