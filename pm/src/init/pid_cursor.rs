//! Confines the kernel's pid allocation to the current range: the node's home region or a spare block.
//!
//! ```text
//!  node-local         the range in use                 pid_max
//!  |300 ......| ....  |start .... cursor -> .... margin|
//!  ^                  ^                            |
//!  |                  +---- moved back in time ----+
//!  +---- where a fork lands that finds the range full
//! ```
//!
//! The cursor is `ns_last_pid`, and the fence is `pid_max`.
//!
//! Invariant: the view's pid_max is the end of the current range, except while a `clone3(set_tid)` requests a higher pid or a
//! multi-threaded process arrives. Before Linux 6.14 pid_max is machine-wide; it is then only raised, and the cursor alone keeps
//! forks in range.

use super::Error;
use super::process::Procfs;
use base::regions::PID_LIMIT;
use rustix::fs::{Mode, OFlags};
use std::cell::Cell;
use std::io::{self, Write};
use std::ops::Range;
use std::os::fd::OwnedFd;

/// The kernel does not reuse pids below this.
pub(super) const RESERVED: u32 = 300;
const PID_MAX: &str = "sys/kernel/pid_max";

/// Controls `ns_last_pid` and `pid_max` of the node's pid namespace.
#[derive(Debug)]
pub struct PidCursor {
    range: Range<u32>,
    last_pid: OwnedFd,
    pid_max: OwnedFd,
    pid_max_is_ours: bool,
    /// The highest thread id that an arriving process may ask for, or 0.
    arriving: u32,
    /// The free part of the range at the last check, in eighths.
    margins_left: Cell<u32>,
}

impl PidCursor {
    /// Sets `pid_max` and `ns_last_pid` so that the next process gets the first pid of `range`.
    ///
    /// # Errors
    /// [`Error::Start`]: the two files cannot be written (no CAP_SYS_ADMIN, or /proc/sys is read-only).
    pub fn new(procfs: &Procfs, range: Range<u32>) -> Result<PidCursor, Error> {
        let open = |name: &str, access: OFlags| {
            let flags = access | OFlags::CLOEXEC;
            rustix::fs::openat(procfs.root(), name, flags, Mode::empty()).map_err(|errno| Error::Start {
                what: format!("open {name} of the view"),
                source: errno.into(),
            })
        };
        let (last_pid, pid_max_is_ours) = (open("sys/kernel/ns_last_pid", OFlags::RDWR)?, has_own_pid_max());
        let pid_max = match open(PID_MAX, OFlags::RDWR) {
            // Only the real root may write the machine's limit. That is no obstacle if it is high enough.
            Err(Error::Start { source, .. }) if !pid_max_is_ours => {
                let pid_max = open(PID_MAX, OFlags::RDONLY)?;
                if read_number(&pid_max).is_ok_and(|limit| limit < range.end) {
                    let what =
                        format!("raise the pid limit (as root, run `sysctl kernel.pid_max={PID_LIMIT}`)");
                    return Err(Error::Start { what, source });
                }
                pid_max
            }
            opened => opened?,
        };
        let cursor =
            PidCursor { range, last_pid, pid_max, pid_max_is_ours, arriving: 0, margins_left: Cell::new(1) };
        let failed =
            |source| Error::Start { what: format!("give the view the pids {:?}", cursor.range), source };
        cursor.begin().map_err(failed)?;
        Ok(cursor)
    }

    /// The range in use.
    pub fn range(&self) -> Range<u32> {
        self.range.clone()
    }

    /// Allocates new pids from `range`. Nothing changes if it is invalid or the kernel refuses.
    pub fn use_range(&mut self, range: Range<u32>) {
        if range.start < RESERVED || range.is_empty() || range.end > PID_LIMIT {
            return;
        }
        let before = std::mem::replace(&mut self.range, range);
        if self.begin().is_err() {
            self.range = before;
            let _ = self.begin();
        }
    }

    fn begin(&self) -> io::Result<()> {
        self.margins_left.set(1);
        self.restore_fence()?;
        write_number(&self.last_pid, self.range.start - 1)
    }

    fn restore_fence(&self) -> io::Result<()> {
        let end = self.range.end.max(self.arriving + 1);
        if self.pid_max_is_ours || read_number(&self.pid_max)? < end {
            write_number(&self.pid_max, end)?;
        }
        Ok(())
    }

    /// Keeps `pid_max` above `tid`, for the threads of arriving processes; 0 restores it.
    pub fn make_room_for_threads(&mut self, tid: u32) {
        if std::mem::replace(&mut self.arriving, tid) != tid {
            // If `pid_max` cannot be raised, creating the thread fails and the move is refused.
            let _ = self.restore_fence();
        }
    }

    /// Moves a cursor in the first quarter of its range to a random place in the middle half.
    pub fn skip_early_pids(&self) {
        let (quarter, mut random) = (self.range.len() as u32 / 4, [0; 4]);
        let _ = rustix::rand::getrandom(&mut random, rustix::rand::GetRandomFlags::NONBLOCK);
        if read_number(&self.last_pid).is_ok_and(|last| last < self.range.start + quarter) {
            let offset = quarter + u32::from_ne_bytes(random) % (2 * quarter + 1);
            self.margins_left.set(1);
            let _ = write_number(&self.last_pid, self.range.start + offset);
        }
    }

    /// True if fewer allocations than a quarter of the range may reach `pid`, also by way of a rewind.
    pub(in crate::init) fn is_near(&self, pid: u32) -> bool {
        let Ok(last) = read_number(&self.last_pid) else { return true };
        self.range.contains(&pid) && distance(&self.range, last, pid) < self.range.len() as u32 / 4
    }

    /// Makes the kernel allocate a free `pid` last, if it is near.
    pub(in crate::init) fn pass(&self, pid: u32) {
        if self.is_near(pid) {
            self.margins_left.set(1);
            let _ = write_number(&self.last_pid, pid);
        }
    }

    /// Rewinds the cursor to the start of the range if it has left it or is about to; true if so. The kernel skips pids in use,
    /// and falls back to the node-local region if all are.
    pub fn rewind_if_needed(&self) -> bool {
        let margin = margin(&self.range);
        let Ok(last) = read_number(&self.last_pid) else { return false };
        if last >= self.range.end {
            // ssi-init has no log of its own; its standard error is the supervisor's.
            let _ = writeln!(
                io::stderr(),
                "ssi-init: forks were given the pids {} to {last}, beyond this node's range, so calls on those pids \
                 can reach another node's processes. End them. Linux 6.14 prevents this",
                self.range.end
            );
        }
        let left = last + 1 < self.range.start || last >= self.range.end - margin;
        self.margins_left.set(if left { 1 } else { (self.range.end - last) / margin.max(1) });
        left && write_number(&self.last_pid, self.range.start - 1).is_ok()
    }

    /// The part of the range that was left at the last `rewind_if_needed`, in eighths (1 to 8). The next check can wait that many maintenance
    /// intervals.
    pub fn margins_left(&self) -> u32 {
        self.margins_left.get()
    }

    /// Runs `clone`, which requests exactly `pid`, with pid_max raised if necessary.
    ///
    /// # Errors
    /// `clone` failed, or pid_max cannot be changed.
    pub fn with_room_for<T>(&self, pid: u32, clone: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        if pid < self.range.end || read_number(&self.pid_max)? > pid {
            return clone();
        }
        write_number(&self.pid_max, pid + 1)?;
        let result = clone();
        if self.pid_max_is_ours {
            self.restore_fence()?;
        }
        result
    }
}

/// The cursor is rewound when only so many pids of the range are left.
fn margin(range: &Range<u32>) -> u32 {
    range.len() as u32 / 8
}

/// How far the cursor has to go from `last` to a `pid` of the range, if it is rewound as early as it can be.
fn distance(range: &Range<u32>, last: u32, pid: u32) -> u32 {
    if pid > last {
        pid - last.max(range.start - 1)
    } else {
        (range.end - margin(range)).saturating_sub(last) + (pid - range.start)
    }
}

/// pid_max is one per pid namespace from Linux 6.14 on.
fn has_own_pid_max() -> bool {
    let name = rustix::system::uname();
    let mut numbers =
        name.release().to_str().unwrap_or("").split(['.', '-']).map_while(|n| n.parse::<u32>().ok());
    (numbers.next(), numbers.next()) >= (Some(6), Some(14))
}

fn read_number(file: &OwnedFd) -> io::Result<u32> {
    let mut text = [0; 16];
    let n = rustix::io::pread(file, &mut text, 0)?;
    let text = std::str::from_utf8(&text[..n]).unwrap_or("").trim();
    text.parse().map_err(|_| io::ErrorKind::InvalidData.into())
}

fn write_number(file: &OwnedFd, number: u32) -> io::Result<()> {
    rustix::io::pwrite(file, number.to_string().as_bytes(), 0)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_distance_to_a_pid_counts_the_rewind() {
        // The cursor is rewound from 1,700 on.
        let from = |last, pid| distance(&(1_000..1_800), last, pid);
        assert_eq!([from(1_100, 1_101), from(1_100, 1_100), from(1_100, 1_050)], [1, 700, 650]);
        assert_eq!([from(1_690, 1_010), from(1_790, 1_010), from(400, 1_010)], [20, 10, 11]);
    }
}
