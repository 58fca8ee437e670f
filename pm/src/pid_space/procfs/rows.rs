//! Tables of the processes of this node, for its peers.

use super::files::{BASIC, FileScope};
use super::snapshot::{
    ReaderIds, entry_names, gone, mask_stat, numbers, open_dir, parse_pid, read_at, read_of,
};
use super::stat::{GROUP, SESSION, START_TIME, StatFields};
use crate::wire::peer::{ProcessRow, TableRequest};
use prost::Message;
use rustix::fd::{AsFd, BorrowedFd};
use rustix::fs::Stat;
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// The most encoded bytes of contents in one reply.
pub const PART_BYTES_MAX: usize = 1 << 20;
/// The time limit for collecting one reply's contents.
const PART_TIME_MAX: Duration = Duration::from_millis(200);

/// The requested part of the process table, in ascending id order, without processes that `shown` rejects or that exit meanwhile.
/// Blocks for about 20 µs per process, up to about 200 ms; a process in an exec or page fault may delay it further, so call it on
/// a blocking thread.
///
/// # Errors
/// ESRCH if the process whose threads are requested does not exist.
pub fn read_part(
    procfs: BorrowedFd<'_>,
    part: &TableRequest,
    shown: impl Fn(u32) -> bool,
) -> Result<Vec<ProcessRow>, Errno> {
    let threads = match part.process {
        0 => None,
        process => Some(open_dir(procfs, &format!("{process}/task")).map_err(gone)?),
    };
    let (dir, of) =
        threads.as_ref().map_or((procfs, FileScope::Process), |dir| (dir.as_fd(), FileScope::Thread));
    let asked = |id: &u32| *id >= part.from && (part.until == 0 || *id < part.until);
    // A single id needs no directory scan.
    let ids = if part.is_one() { vec![part.from] } else { numbers(dir, ".")? };
    let ids = ids.into_iter().filter(|id| asked(id) && (part.process > 0 || shown(*id)));
    let bytes_max = PART_BYTES_MAX.min(part.bytes as usize);
    let (begun, mut bytes, mut full) = (Instant::now(), 0, false);
    let mut rows: Vec<ProcessRow> = Vec::new();
    for id in ids {
        if !full {
            let Some(row) = read_with_content(dir, id, of, part) else { continue };
            // Allow 8 bytes for the row's protobuf tag and length.
            bytes += row.encoded_len() + 8;
            full = !rows.is_empty() && (bytes > bytes_max || begun.elapsed() > PART_TIME_MAX);
            if !full {
                rows.push(row);
                continue;
            }
        }
        if !part.rest {
            break;
        }
        rows.extend(listed(dir, id));
    }
    Ok(rows)
}

/// The basic rows of all processes in `procfs` with a pid of at least `first_cluster_pid`, in ascending order.
pub fn read_rows(procfs: BorrowedFd<'_>, first_cluster_pid: u32) -> Vec<ProcessRow> {
    let pids = numbers(procfs, ".").unwrap_or_default();
    pids.into_iter().filter(|pid| *pid >= first_cluster_pid).filter_map(|pid| read_row(procfs, pid)).collect()
}

/// The process `pid` of `procfs`; `None` if there is none (any more).
pub fn read_row(procfs: BorrowedFd<'_>, pid: u32) -> Option<ProcessRow> {
    basic(procfs, pid, ReaderIds { uid: 0, gid: 0 })
}

fn read_with_content(dir: BorrowedFd<'_>, id: u32, of: FileScope, part: &TableRequest) -> Option<ProcessRow> {
    let reader = ReaderIds { uid: part.uid, gid: part.gid };
    if part.file.is_empty() {
        return basic(dir, id, reader);
    }
    let own = open_dir(dir, &id.to_string()).ok()?;
    // If the id has passed to another process since the open, the read fails.
    let row = listed(dir, id)?;
    match read_of(own.as_fd(), &part.file, of, reader) {
        Ok(content) => Some(ProcessRow { content: content.into(), ..row }),
        Err(Errno::SRCH) => None,
        Err(errno) => Some(ProcessRow { errno: errno.raw_os_error() as u32, ..row }),
    }
}

fn basic(dir: BorrowedFd<'_>, id: u32, reader: ReaderIds) -> Option<ProcessRow> {
    let own = open_dir(dir, &id.to_string()).ok()?;
    let owner = rustix::fs::fstat(&own).ok()?;
    let [stat, statm, status, cmdline] = BASIC.map(|name| read_at(own.as_fd(), name));
    let stat = stat.ok()?;
    Some(ProcessRow {
        start_time: start_time(&stat)?,
        stat: if reader.check_ptrace_access(own.as_fd()).is_ok() { stat } else { mask_stat(&stat) }.into(),
        statm: statm.ok()?.into(),
        status: status.ok()?.into(),
        // An exiting process has no command line; it is shown as a zombie.
        cmdline: cmdline.unwrap_or_default().into(),
        ..bare(id, &owner)
    })
}

/// Masks the row for `uid`. Only root sees all, because a row does not record whether its process is dumpable.
pub(crate) fn shown_to(row: ProcessRow, uid: u32) -> ProcessRow {
    let hidden = !row.stat.is_empty() && uid != 0;
    if hidden { ProcessRow { stat: mask_stat(&row.stat).into(), ..row } } else { row }
}

fn bare(pid: u32, owner: &Stat) -> ProcessRow {
    ProcessRow { pid, uid: owner.st_uid, gid: owner.st_gid, ..ProcessRow::default() }
}

/// A row without contents.
fn listed(dir: BorrowedFd<'_>, id: u32) -> Option<ProcessRow> {
    super::identify(dir, id).map(|(owner, start_time)| ProcessRow { start_time, ..bare(id, &owner) })
}

/// The ids that the kernel cannot allocate in the pid namespace of `procfs`: those of processes, threads, process groups and sessions. Blocks for
/// about 20 µs per process.
pub fn ids_in_use(procfs: BorrowedFd<'_>) -> BTreeSet<u32> {
    let names = entry_names(procfs, ".").unwrap_or_default();
    let mut ids = BTreeSet::new();
    for pid in names.iter().filter_map(|name| parse_pid(name)) {
        ids.insert(pid);
        let threads = entry_names(procfs, &format!("{pid}/task")).unwrap_or_default();
        ids.extend(threads.iter().filter_map(|name| parse_pid(name)));
        let stat = read_at(procfs, &format!("{pid}/stat")).unwrap_or_default();
        ids.extend(group_and_session(&stat));
    }
    ids
}

fn group_and_session(stat: &[u8]) -> impl Iterator<Item = u32> {
    let stat = StatFields::parse(stat);
    let id = move |field| stat.as_ref()?.text(field).and_then(parse_pid);
    [GROUP, SESSION].into_iter().filter_map(id)
}

pub(super) fn start_time(stat: &[u8]) -> Option<u64> {
    u64::try_from(StatFields::parse(stat)?.number(START_TIME)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use rustix::fd::OwnedFd;

    fn procfs() -> OwnedFd {
        std::fs::File::open("/proc").unwrap().into()
    }

    #[test]
    fn this_process_is_among_the_rows() {
        let (procfs, me) = (procfs(), std::process::id());
        let rows = read_rows(procfs.as_fd(), me);
        assert_eq!(rows[0].pid, me);
        assert!(rows.is_sorted_by_key(|row| row.pid));
        assert!(rows[0].stat.starts_with(format!("{me} (").as_bytes()));
        assert!(rows[0].start_time > 0 && !rows[0].cmdline.is_empty());
        assert_eq!(rows[0].uid, rustix::process::geteuid().as_raw());
    }

    #[test]
    fn what_does_not_fit_into_a_part_is_listed_without_content_or_comes_with_the_next() {
        let (procfs, me) = (procfs(), std::process::id());
        // Start a second process, because in its own pid namespace the test may be alone with pid 1.
        let mut other = std::process::Command::new("sleep").arg("1000").spawn().unwrap();
        let read = |part: TableRequest| read_part(procfs.as_fd(), &part, |pid| pid != me).unwrap();
        let all = read(TableRequest { bytes: 1, rest: true, ..TableRequest::default() });
        assert!(all.len() > 1 && !all[0].stat.is_empty() && all[1..].iter().all(|row| row.stat.is_empty()));
        assert!(all.iter().all(|row| row.pid != me));
        let first = read(TableRequest { bytes: 1, ..TableRequest::default() });
        let next = read(TableRequest { from: first[0].pid + 1, bytes: 1, ..TableRequest::default() });
        other.kill().unwrap();
        other.wait().unwrap();
        assert!(first.len() == 1 && next.len() == 1 && next[0].pid > first[0].pid);
        let one = read(TableRequest {
            from: 1,
            until: 2,
            bytes: 1 << 20,
            file: "comm".into(),
            ..TableRequest::default()
        });
        assert_eq!(one.iter().map(|row| row.pid).collect::<Vec<_>>(), [1]);
        assert!(one[0].content.ends_with(b"\n"));
    }

    #[test]
    fn threads_have_rows_like_processes() {
        let (procfs, me) = (procfs(), std::process::id());
        let (ended, end) = std::sync::mpsc::channel::<()>();
        let thread = std::thread::spawn(move || end.recv());
        let part = TableRequest { process: me, bytes: 1 << 20, ..TableRequest::default() };
        let threads = read_part(procfs.as_fd(), &part, |_| true).unwrap();
        assert!(threads.len() >= 2 && threads.iter().all(|row| !row.stat.is_empty()), "{threads:?}");
        drop(ended);
        let _ = thread.join().unwrap();
        let nobody = TableRequest { process: base::regions::PID_LIMIT - 1, ..part };
        assert_eq!(read_part(procfs.as_fd(), &nobody, |_| true), Err(Errno::SRCH));
    }

    #[test]
    fn ids_in_use_are_those_of_processes_threads_groups_and_sessions() {
        let (procfs, me) = (procfs(), std::process::id());
        let (sender, receiver) = std::sync::mpsc::channel();
        let (ended, end) = std::sync::mpsc::channel::<()>();
        let thread = std::thread::spawn(move || {
            sender.send(rustix::thread::gettid().as_raw_pid().cast_unsigned()).unwrap();
            let _ = end.recv();
        });
        let thread_id = receiver.recv().unwrap();
        let used = ids_in_use(procfs.as_fd());
        assert!(used.contains(&me) && used.contains(&thread_id));
        drop(ended);
        thread.join().unwrap();
        let stat = b"77 (a (b) 1 2 3) S 1 40 39 0 -1 4194560";
        assert_eq!(group_and_session(stat).collect::<Vec<_>>(), [40, 39]);
        assert_eq!(group_and_session(b"77 (cut").count() + group_and_session(b"").count(), 0);
    }

    #[test]
    fn names_with_parentheses_do_not_confuse() {
        let stat = b"7 (a) b (c) S 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 4711 20";
        assert_eq!(start_time(stat), Some(4_711));
    }

    proptest! {
        #[test]
        fn any_stat_text_is_survived(stat in prop::collection::vec(any::<u8>(), 0..80)) {
            let _ = (start_time(&stat), parse_pid(&stat), mask_stat(&stat));
        }
    }
}
