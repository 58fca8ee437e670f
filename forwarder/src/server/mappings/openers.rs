//! Follows an open of a watched file from its permission event until /proc shows the result.
//!
//! The kernel reports no event when it installs the descriptor. Until the open is known to be over, it counts as a writer.

use fuse::ThreadCall;
use parking_lot::Mutex;
use pm::loans::{ObjectId, shared_mappings};
use rustix::fs::CWD;
use std::path::{Path, PathBuf};

/// The system calls that can open a file.
const OPENING_CALLS: &[libc::c_long] = &[
    #[cfg(target_arch = "x86_64")]
    libc::SYS_open,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_creat,
    libc::SYS_openat,
    libc::SYS_openat2,
    libc::SYS_open_by_handle_at,
    libc::SYS_io_uring_enter,
];

#[derive(Clone, Copy, PartialEq)]
struct Open {
    pid: i32,
    file: ObjectId,
    /// How many descriptors and mappings of the file the process has without this open.
    earlier_uses: usize,
}

#[derive(Default)]
pub struct Openers(Mutex<Vec<Open>>);

fn directory(pid: i32) -> PathBuf {
    format!("/proc/{pid}").into()
}

fn count_uses(process: &Path, file: ObjectId) -> usize {
    let links = process.join("fd").read_dir().into_iter().flatten().flatten();
    let descriptors = links.filter(|link| ObjectId::cached(CWD, &link.path()) == Ok(file)).count();
    descriptors + shared_mappings(process).iter().filter(|mapping| mapping.0 == file).count()
}

/// False only if each thread of the process has ended, or is known to wait for something else.
fn may_be_opening(process: &Path) -> bool {
    let may_be = |thread: std::fs::DirEntry| match ThreadCall::sample(&thread.path()) {
        ThreadCall::Known { number, .. } => OPENING_CALLS.contains(&number),
        ThreadCall::Outside | ThreadCall::Gone => false,
        ThreadCall::Running | ThreadCall::Unknown => true,
    };
    process.join("task").read_dir().into_iter().flatten().flatten().any(may_be)
}

impl Openers {
    /// Precedes the answer that lets the open go on.
    pub fn add(&self, pid: i32, file: ObjectId) {
        let pending = self.pending(file).iter().filter(|open| open.pid == pid).count();
        let earlier_uses = count_uses(&directory(pid), file) + pending;
        self.0.lock().push(Open { pid, file, earlier_uses });
    }

    pub fn note_close(&self, pid: i32, file: ObjectId) {
        self.remove(|open| (open.pid, open.file) == (pid, file));
    }

    pub fn forget(&self, file: ObjectId) {
        self.0.lock().retain(|open| open.file != file);
    }

    /// If this is false, a later search of /proc finds every descriptor that the added opens have made.
    pub fn any_pending(&self, file: ObjectId) -> bool {
        !self.pending(file).is_empty()
    }

    fn remove(&self, matches: impl Fn(&Open) -> bool) {
        let mut all = self.0.lock();
        if let Some(index) = all.iter().position(matches) {
            all.remove(index);
        }
    }

    /// Drops the opens that are over. Reading /proc can block, so that is done without the lock.
    fn pending(&self, file: ObjectId) -> Vec<Open> {
        let known: Vec<Open> = self.0.lock().iter().copied().filter(|open| open.file == file).collect();
        let (over, pending): (Vec<_>, Vec<_>) = known.into_iter().partition(|open| {
            let process = directory(open.pid);
            count_uses(&process, file) > open.earlier_uses || !may_be_opening(&process)
        });
        over.iter().for_each(|over| self.remove(|open| open == over));
        pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_open_counts_until_its_descriptor_shows_or_it_is_closed_or_its_process_is_gone() {
        let first = rustix::fs::memfd_create("opened", rustix::fs::MemfdFlags::CLOEXEC).unwrap();
        let (file, pid) = (ObjectId::of(&first).unwrap(), std::process::id().cast_signed());
        let openers = Openers::default();
        // This thread is in read(2) whenever it inspects itself, so another stands for the opener.
        let is_over = std::sync::atomic::AtomicBool::new(false);
        let seen = std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_over.load(std::sync::atomic::Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
            while !may_be_opening(&directory(pid)) {}
            openers.add(pid, file);
            let before = openers.any_pending(file);
            let _second = first.try_clone();
            let shown = openers.any_pending(file);
            openers.add(pid, file);
            openers.note_close(pid, file);
            let closed = openers.any_pending(file);
            openers.add(i32::MAX, file);
            is_over.store(true, std::sync::atomic::Ordering::Relaxed);
            [before, shown, closed, openers.any_pending(file)]
        });
        assert_eq!(seen, [true, false, false, false]);
    }
}
