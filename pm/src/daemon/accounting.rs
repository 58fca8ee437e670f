//! The accounting log of this node's finished commands, in memory and in a file that outlives the daemon.
//!
//! The file holds one frame per record. It is appended to, and rewritten when it reaches twice the retained count. A record torn
//! by a crash is dropped with all that follows, and the last records before a crash may be missing.
//!
//! Invariant: only the newest `RECORDS_MAX` records are kept, and no caller waits for the disk.

use super::limits::TABLE_TIMEOUT;
use super::runtime::RuntimeState;
use crate::wire::peer::{PeerReply, RequestBody};
use crate::wire::usage::{RECORDS_MAX, UsageRecord, UsageRequest};
use base::{FrameReader, encode_frame};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::mpsc::{Receiver, Sender, channel};

/// How long records are batched. Writing each singly would add a tenth to a short command, and those run in loops.
const BATCH_DELAY: Duration = Duration::from_millis(20);
/// Records that may wait for the disk; more are kept in memory alone.
const UNWRITTEN_MAX: usize = 1_024;
/// The file holds the command lines of all users, and each may see only their own.
const FILE_MODE: u32 = 0o600;

/// One node's accounting log.
#[derive(Debug)]
pub(super) struct AccountingLog {
    records: Mutex<VecDeque<UsageRecord>>,
    unwritten: Sender<UsageRecord>,
}

/// The task that writes the file.
#[derive(Debug)]
pub(super) struct AccountingWriter {
    file: Option<PathBuf>,
    /// Records in the file.
    written: usize,
    records: Receiver<UsageRecord>,
}

impl AccountingLog {
    /// Loads the records that an earlier daemon left in `file`.
    pub fn open(file: Option<PathBuf>) -> (AccountingLog, AccountingWriter) {
        // Release 0.2 left the file readable for everybody.
        if let Some(file) = file.as_ref().filter(|file| file.is_file())
            && let Err(error) = std::fs::set_permissions(file, PermissionsExt::from_mode(FILE_MODE))
        {
            tracing::warn!("cannot keep other users from reading {}: {error}", file.display());
        }
        let mut records = file.as_deref().map(load).unwrap_or_default();
        let whole_bytes: usize = records.iter().map(|record| encode_frame(record).len()).sum();
        let is_torn = file.iter().flat_map(std::fs::metadata).any(|file| file.len() != whole_bytes as u64);
        // Records appended behind a torn one could never be read, so the next write rewrites the file.
        let written = if is_torn { 2 * RECORDS_MAX } else { records.len() };
        records.drain(..records.len().saturating_sub(RECORDS_MAX));
        let (unwritten, receiver) = channel(UNWRITTEN_MAX);
        let writer = AccountingWriter { file, written, records: receiver };
        (AccountingLog { records: Mutex::new(records.into()), unwritten }, writer)
    }

    /// Adds the record of a command that has just ended.
    pub fn add(&self, finished: UsageRecord) {
        let age = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let finished =
            UsageRecord { ended_ms: u64::try_from(age.as_millis()).unwrap_or(u64::MAX), ..finished };
        if let Err(TrySendError::Full(_)) = self.unwritten.try_send(finished.clone()) {
            tracing::warn!(
                "the disk is too slow for a usage record; a restart of ssid will lose that record"
            );
        }
        let mut records = self.records.lock();
        records.push_back(finished);
        let surplus = records.len().saturating_sub(RECORDS_MAX);
        records.drain(..surplus);
    }

    /// The newest records of this node, oldest first.
    pub fn newest(&self, wanted: UsageRequest) -> Vec<UsageRecord> {
        let records = self.records.lock();
        let fitting = records.iter().rev().filter(|record| wanted.uid.is_none_or(|uid| uid == record.uid));
        let mut newest: Vec<UsageRecord> = fitting.take(wanted.max as usize).cloned().collect();
        newest.reverse();
        newest
    }
}

/// A file's records, up to the first invalid one.
fn load(file: &Path) -> Vec<UsageRecord> {
    let mut reader = FrameReader::default();
    reader.push(&std::fs::read(file).unwrap_or_default());
    std::iter::from_fn(|| reader.next::<UsageRecord>().ok().flatten()).collect()
}

impl AccountingWriter {
    /// Writes records until the log is dropped.
    pub async fn write(mut self) {
        let mut told = false;
        while let Some(first) = self.records.recv().await {
            let mut batch = vec![first];
            let gather = async {
                while let Some(next) = self.records.recv().await {
                    batch.push(next);
                }
            };
            // Ends when the log is dropped or the batch is due.
            let _ = tokio::time::timeout(BATCH_DELAY, gather).await;
            let Some(file) = self.file.clone() else { continue };
            let (anew, count) = (self.written >= 2 * RECORDS_MAX, batch.len());
            let result = service::task::spawn_blocking(move || store(&file, &batch, anew)).await;
            match result {
                Ok(Ok(written)) if anew => self.written = written,
                Ok(Ok(_)) => self.written += count,
                Ok(Err(error)) if !told => {
                    told = true;
                    tracing::warn!("cannot record the usage of finished commands: {error}");
                }
                _ => {}
            }
        }
    }
}

/// Appends `batch`, or rewrites the file with it and the newest records. Returns the number written.
fn store(file: &Path, batch: &[UsageRecord], anew: bool) -> std::io::Result<usize> {
    let mut records = if anew { load(file) } else { Vec::new() };
    records.drain(..records.len().saturating_sub(RECORDS_MAX - batch.len().min(RECORDS_MAX)));
    records.extend_from_slice(batch);
    let bytes: Vec<u8> = records.iter().flat_map(encode_frame).collect();
    let mut options = std::fs::File::options();
    options.create(true).mode(FILE_MODE);
    if anew {
        let new = file.with_extension("new");
        options.write(true).truncate(true).open(&new)?.write_all(&bytes)?;
        std::fs::rename(new, file)?;
    } else {
        options.append(true).open(file)?.write_all(&bytes)?;
    }
    Ok(records.len())
}

impl RuntimeState {
    /// The newest records of all responsive nodes, oldest first.
    pub(super) async fn usage(self: &Arc<Self>, wanted: UsageRequest) -> Vec<UsageRecord> {
        let routes = self.routes();
        let others = routes.nodes().alive().filter(|node| *node != self.node);
        let mut replies: FuturesUnordered<_> =
            others.map(|node| self.request(node, RequestBody::Usage(wanted), TABLE_TIMEOUT)).collect();
        let mut records = self.accounts.newest(wanted);
        while let Some(reply) = replies.next().await {
            records.extend(reply.map(|reply| reply.finished).unwrap_or_default());
        }
        records.sort_by_key(|record| record.ended_ms);
        records.drain(..records.len().saturating_sub(wanted.max as usize));
        records
    }

    /// Handles a peer's `Usage` request.
    pub(super) fn usage_from_peer(&self, wanted: UsageRequest) -> PeerReply {
        let max = wanted.max.min(RECORDS_MAX as u32);
        PeerReply { finished: self.accounts.newest(UsageRequest { max, ..wanted }), ..PeerReply::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(uid: u32, tasks: u32) -> UsageRecord {
        UsageRecord { uid, tasks, ..UsageRecord::default() }
    }

    #[tokio::test]
    async fn records_outlive_the_daemon_and_a_torn_one_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("usage");
        let (accounts, writer) = AccountingLog::open(Some(file.clone()));
        (1..=3).for_each(|n| accounts.add(record(n % 2, n)));
        drop(accounts);
        writer.write().await;
        let whole = std::fs::read(&file).unwrap();
        std::fs::write(&file, &whole[..whole.len() - 1]).unwrap();
        let (accounts, _) = AccountingLog::open(Some(file));
        let tasks = |wanted| accounts.newest(wanted).iter().map(|record| record.tasks).collect::<Vec<_>>();
        assert_eq!(tasks(UsageRequest { uid: None, max: 9 }), [1, 2]);
        assert_eq!(tasks(UsageRequest { uid: None, max: 1 }), [2]);
        assert_eq!(tasks(UsageRequest { uid: Some(1), max: 9 }), [1]);
    }

    #[tokio::test]
    async fn records_that_follow_a_torn_one_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("usage");
        std::fs::write(&file, [encode_frame(&record(0, 1)), vec![9, 0, 0, 0, 1]].concat()).unwrap();
        let (log, writer) = AccountingLog::open(Some(file.clone()));
        log.add(record(0, 2));
        drop(log);
        writer.write().await;
        assert_eq!(Vec::from_iter(load(&file).iter().map(|record| record.tasks)), [1, 2]);
    }

    #[test]
    fn only_the_daemon_can_read_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("usage");
        let mode = || file.metadata().unwrap().permissions().mode() & 0o777;
        for anew in [false, true] {
            store(&file, &[record(0, 1)], anew).unwrap();
            assert_eq!(mode(), 0o600);
        }
        std::fs::set_permissions(&file, PermissionsExt::from_mode(0o644)).unwrap();
        AccountingLog::open(Some(file.clone()));
        assert_eq!(mode(), 0o600);
    }

    #[test]
    fn a_file_that_is_written_anew_keeps_the_newest() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("usage");
        let old: Vec<UsageRecord> = (0..RECORDS_MAX as u32 + 5).map(|n| record(0, n)).collect();
        assert_eq!(store(&file, &old, false).unwrap(), old.len());
        assert_eq!(store(&file, &[record(1, 7)], true).unwrap(), RECORDS_MAX);
        let kept = load(&file);
        assert_eq!((kept[0].tasks, kept.last()), (6, Some(&record(1, 7))));
    }
}
