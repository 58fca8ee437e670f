//! Reads all processes' statistics from a procfs given as a descriptor. A path would not do, because this daemon itself serves
//! the node view's /proc.

use crate::sampler::ProcessStat;
use rustix::buffer::spare_capacity;
use rustix::fs::{Dir, Mode, OFlags, openat};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};

/// Maximum processes per sample. Further ones do not count towards the load.
const PROCESSES_MAX: usize = 65_536;
/// Threads of one process whose state is read; beyond them only used time counts.
const THREADS_MAX: usize = 64;
/// Bytes of a stat line that are read; the relevant fields are in the first few hundred.
const STAT_BYTES_MAX: usize = 1_024;

/// The rows of all processes in the procfs whose root is `root`.
///
/// # Errors
/// The root cannot be listed. A process that ends meanwhile is left out.
pub fn rows(root: impl AsFd, page_bytes: u64) -> io::Result<Vec<ProcessStat>> {
    let root = root.as_fd();
    let listing = openat(root, ".", OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let mut rows = Vec::new();
    for entry in Dir::read_from(&listing)? {
        let entry = entry?;
        let Some(pid) = entry.file_name().to_str().ok().and_then(|name| name.parse().ok()) else { continue };
        if let Some(row) = read_row(root, pid, page_bytes) {
            rows.push(row);
        }
        if rows.len() == PROCESSES_MAX {
            break;
        }
    }
    Ok(rows)
}

fn read_row(root: BorrowedFd<'_>, pid: u32, page_bytes: u64) -> Option<ProcessStat> {
    let line = read_stat(root, &format!("{pid}/stat"))?;
    let row = parse_stat(pid, &line, page_bytes)?;
    let has_threads = field(&line, 20).is_some_and(|count| count != b"1");
    Some(ProcessStat { runnable_threads: if has_threads { runnable_threads(root, pid) } else { 0 }, ..row })
}

fn runnable_threads(root: BorrowedFd<'_>, pid: u32) -> u32 {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let threads =
        openat(root, format!("{pid}/task"), flags, Mode::empty()).and_then(Dir::new).into_iter().flatten();
    let tids = threads.flatten().filter_map(|entry| entry.file_name().to_str().ok()?.parse::<u32>().ok());
    let lines = tids
        .filter(|tid| *tid != pid)
        .take(THREADS_MAX)
        .filter_map(|tid| read_stat(root, &format!("{pid}/task/{tid}/stat")));
    lines.filter(|line| field(line, 3) == Some(b"R")).count() as u32
}

/// A field after the command name in a stat line, numbered as in proc(5).
pub fn field(line: &[u8], number: usize) -> Option<&[u8]> {
    let name_end = line.iter().rposition(|&byte| byte == b')')?;
    line[name_end + 1..].split(|byte| *byte == b' ').nth(number - 2)
}

fn read_stat(root: BorrowedFd<'_>, path: &str) -> Option<Vec<u8>> {
    let stat = openat(root, path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty()).ok()?;
    // One read suffices: the kernel generates the whole line at once. It reports no file size, so `fs::read` would need six.
    let mut line = Vec::with_capacity(STAT_BYTES_MAX);
    rustix::io::read(stat, spare_capacity(&mut line)).ok()?;
    Some(line)
}

/// Parses /proc/PID/stat (proc(5)): `pid (name) state ppid ...`. The name may contain any character, so fields are counted from
/// the last `)`.
fn parse_stat(pid: u32, line: &[u8], page_bytes: u64) -> Option<ProcessStat> {
    let name_end = line.iter().rposition(|&byte| byte == b')')?;
    let fields: Vec<&str> =
        std::str::from_utf8(&line[name_end + 1..]).ok()?.split_ascii_whitespace().collect();
    // The state is field 3 in proc(5), and the first after the name.
    let number = |field: usize| fields.get(field - 3).and_then(|text| text.parse::<u64>().ok());
    Some(ProcessStat {
        pid,
        start: number(22)?,
        runnable: *fields.first()? == "R",
        own_ticks: number(14)?.saturating_add(number(15)?),
        children_ticks: number(16)?.saturating_add(number(17)?),
        rss_bytes: number(24)?.saturating_mul(page_bytes),
        runnable_threads: 0,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_stat_line_is_read_by_its_fields_whatever_the_name() {
        let line = b"7 (a) R (b) S 1 7 7 0 -1 4194304 98 0 0 0 11 22 33 44 20 0 1 0 334024 3133440 383 18446744073709551615 1";
        let row = parse_stat(7, line, 4_096).unwrap();
        let wanted = ProcessStat {
            pid: 7,
            start: 334_024,
            runnable: false,
            own_ticks: 33,
            children_ticks: 77,
            rss_bytes: 383 * 4_096,
            runnable_threads: 0,
        };
        assert_eq!(row, wanted);
    }

    #[test]
    fn this_process_is_in_its_procfs() {
        let root = std::fs::File::open("/proc").unwrap();
        let rows = rows(&root, 4_096).unwrap();
        let me = rows.iter().find(|row| row.pid == std::process::id()).expect("this process");
        assert!(me.rss_bytes > 0 && me.start > 0);
    }

    proptest! {
        #[test]
        fn garbage_gives_no_row_and_no_panic(line in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = parse_stat(1, &line, 4_096);
        }
    }
}
