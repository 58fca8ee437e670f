//! Rewrites a local process's /proc files for a reader on another node.
//!
//! - A local path or device number must not match one of the reader's files, or fuser(1) would kill the wrong process. `exe` is
//!   the exception: pidof(1) and start-stop-daemon(8) identify programs by it, and all nodes have the same programs.
//! - Start times count from the boot of the reader's node.
//! - Terminal numbers are made unique per node, or `pkill -t` would kill the wrong process.

use super::SharedPaths;
use super::stat::{FOREGROUND, START_TIME, StatFields, TERMINAL};
use crate::wire::peer::{ProcessRow, TableRequest};
use base::NodeId;
use rustix::fd::BorrowedFd;
use rustix::time::{ClockId, Timespec, clock_gettime};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// log2 of the default number of ptys per node, /proc/sys/kernel/pty/max.
const TERMINALS_LOG2: u64 = 12;
/// The number of node ids that fit in a terminal's minor number. Nodes whose ids differ by a multiple of it may seem to share a terminal.
const NODES: u64 = 256;

/// When this node booted, milliseconds since the epoch: the same until the clock is set.
pub(crate) fn booted_ms() -> u64 {
    let ns = |time: Timespec| time.tv_sec * 1_000_000_000 + time.tv_nsec;
    // Round only after subtracting, so that every call gives the same result.
    let booted = ns(clock_gettime(ClockId::Realtime)) - ns(clock_gettime(ClockId::Boottime));
    (booted / 1_000_000).unsigned_abs()
}

/// Rewrites the file `name` below /proc/PID for a reader whose node booted at `reader_booted_ms`; 0: unknown.
pub(crate) fn file(
    procfs: BorrowedFd<'_>,
    name: &str,
    content: Vec<u8>,
    node: NodeId,
    reader_booted_ms: u64,
) -> Vec<u8> {
    let (folder, name) = name.rsplit_once('/').unwrap_or(("", name));
    match name {
        "stat" => stat(content, node, reader_booted_ms),
        "maps" => maps(&content),
        "cwd" | "root" => link(procfs, content, node),
        _ if folder.ends_with("fd") => link(procfs, content, node),
        _ => content,
    }
}

fn link(procfs: BorrowedFd<'_>, mut target: Vec<u8>, node: NodeId) -> Vec<u8> {
    let is_path = target.starts_with(b"/");
    let everywhere = || SharedPaths::of_view(procfs).contains(Path::new(OsStr::from_bytes(&target)));
    if is_path && !everywhere() {
        target.extend_from_slice(format!(" (node {})", node.0).as_bytes());
    }
    target
}

/// Prefixes each mapped file's major number, so that it exceeds the 12 bits of any real device.
fn maps(maps: &[u8]) -> Vec<u8> {
    const ELSEWHERE: &[u8] = b"1";
    let mut marked = Vec::with_capacity(maps.len() + maps.len() / 32);
    for line in maps.split_inclusive(|&byte| byte == b'\n') {
        // Address, permissions, offset, device.
        let device =
            line.iter().enumerate().filter(|(_, byte)| **byte == b' ').nth(2).map_or(0, |(at, _)| at + 1);
        let (before, rest) = line.split_at(device);
        let digits = rest.iter().position(|&byte| byte == b':').unwrap_or(0);
        let is_file = digits > 0 && !rest.starts_with(b"00:00 ");
        marked.extend_from_slice(before);
        if is_file {
            marked.extend_from_slice(ELSEWHERE);
            marked.resize(marked.len() + 3usize.saturating_sub(digits), b'0');
        }
        marked.extend_from_slice(rest);
    }
    marked
}

fn stat(stat: Vec<u8>, node: NodeId, reader_booted_ms: u64) -> Vec<u8> {
    let later_ms = match reader_booted_ms {
        0 => 0,
        reader => booted_ms().cast_signed().saturating_sub_unsigned(reader),
    };
    let ticks = later_ms.saturating_mul(rustix::param::clock_ticks_per_second().cast_signed()) / 1_000;
    changed(stat, node, ticks)
}

/// Rewrites a row of this node's table for the sender of `part`.
pub(crate) fn row(procfs: BorrowedFd<'_>, row: ProcessRow, node: NodeId, part: &TableRequest) -> ProcessRow {
    let mut row = ProcessRow { stat: stat(row.stat.into(), node, part.booted_ms).into(), ..row };
    row.content = file(procfs, &part.file, row.content.into(), node, part.booted_ms).into();
    row
}

fn changed(text: Vec<u8>, node: NodeId, later: i64) -> Vec<u8> {
    let Some(mut stat) = StatFields::parse(&text) else { return text };
    let number = |field| stat.number(field).unwrap_or(0);
    let (terminal, start_time) = (number(TERMINAL), number(START_TIME));
    if terminal == 0 && later == 0 {
        return text;
    }
    let terminal = if terminal == 0 { 0 } else { unique(terminal.cast_unsigned(), node) }.to_string();
    let start_time = start_time.saturating_add(later).max(0).to_string();
    stat.set(TERMINAL, terminal.as_bytes());
    stat.set(START_TIME, start_time.as_bytes());
    stat.join()
}

/// A remote task's `stat` with the terminal fields of its local shadow, which `shadow` reads. `None` if the task has no terminal.
pub(crate) fn on_terminal(stat: &[u8], shadow: impl FnOnce() -> Option<Vec<u8>>) -> Option<Vec<u8>> {
    let mut stat =
        StatFields::parse(stat).filter(|stat| stat.number(TERMINAL).is_some_and(|terminal| terminal != 0))?;
    let shadow = shadow()?;
    let seen = StatFields::parse(&shadow)?;
    for field in [TERMINAL, FOREGROUND] {
        stat.set(field, seen.text(field)?);
    }
    Some(stat.join())
}

/// Makes a terminal's device number unique in the cluster, by putting the node id in the upper bits of its minor number. In a device number, the
/// minor's low eight bits are bits 0 to 7, and the rest begins at bit 20.
fn unique(device: u64, node: NodeId) -> u64 {
    device | (u64::from(node.0) % NODES) << (TERMINALS_LOG2 + 12)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const STAT: &[u8] = b"77 (a) b (c) S 1 77 77 34816 77 4194304 1 0 0 0 0 0 0 0 20 0 1 0 5000 2703360 9\n";

    fn text(stat: Vec<u8>) -> String {
        String::from_utf8(stat).unwrap()
    }

    #[test]
    fn a_start_time_counts_from_the_boot_of_the_readers_node() {
        let later = text(changed(STAT.to_vec(), NodeId(0), 250));
        assert_eq!(later, text(STAT.to_vec()).replace(" 5000 ", " 5250 "));
        let before_it_booted = text(changed(STAT.to_vec(), NodeId(0), -9_000));
        assert_eq!(before_it_booted, text(STAT.to_vec()).replace(" 5000 ", " 0 "));
    }

    #[test]
    fn a_mapped_file_is_on_no_device_of_the_readers_node() {
        let here = "55e1-55e3 r--p 00002000 fe:00 247774   /a b\n7ffe-7fff rw-p 00000000 00:00 0   [stack]\n";
        assert_eq!(text(maps(here.as_bytes())), here.replace("fe:00", "10fe:00"));
    }

    #[test]
    fn no_two_nodes_have_the_same_terminal() {
        // On node 2, the terminal with major 136 and minor 0 is shown with minor 0x2000.
        let there = text(changed(STAT.to_vec(), NodeId(2), 0));
        assert_eq!(
            there,
            text(STAT.to_vec()).replace(" 34816 ", &format!(" {} ", rustix::fs::makedev(136, 0x2000)))
        );
        let none = text(STAT.to_vec()).replace(" 34816 ", " 0 ");
        assert_eq!(text(changed(none.clone().into(), NodeId(2), 0)), none);
    }

    #[test]
    fn a_task_has_the_terminal_of_its_shadow() {
        let shadow = || Some(b"77 (onnode) S 1 70 70 34822 70 0".to_vec());
        let seen = on_terminal(STAT, shadow).map(text);
        assert_eq!(seen, Some(text(STAT.to_vec()).replace(" 34816 77 ", " 34822 70 ")));
        assert_eq!(on_terminal(b"77 (a) S 1 77 77 0 -1 0", || panic!("it has none")), None);
    }

    proptest! {
        #[test]
        fn any_stat_text_is_survived(stat in prop::collection::vec(any::<u8>(), 0..80), booted_ms: u64) {
            let _ = on_terminal(&stat, || Some(stat.clone()));
            prop_assert!(maps(&stat).len() >= stat.len());
            let _ = super::stat(STAT.to_vec(), NodeId(3), booted_ms);
            let _ = super::stat(stat, NodeId(3), booted_ms);
        }
    }
}
