//! Learns through fanotify(7) when other processes of this machine use certain files.

use super::openers::Openers;
use crate::server::inodes::Inode;
use crate::sys::{self, FanotifyEvent};
use fuse::ThreadCall;
use parking_lot::Mutex;
use pm::loans::ObjectId;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::{Errno, Result};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;

const BEFORE: u64 = libc::FAN_OPEN_PERM | libc::FAN_ACCESS_PERM;
/// For a forwarder that may not delay other processes: a rootless one, or one whose kernel lacks permission events.
const AFTER: u64 = libc::FAN_OPEN | libc::FAN_ACCESS;
/// In an event's information: behind the record's header and the filesystem's id.
const HANDLE_OFFSET: usize = 12;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Access {
    Opening,
    Reading,
    HasRead,
    HasWritten,
}

/// A process that waits for it goes on when it is dropped.
pub struct Event {
    raw: FanotifyEvent,
    group: Arc<OwnedFd>,
    openers: Arc<Openers>,
    pub is_denied: bool,
}

pub fn only_reads(open_flags: u32) -> bool {
    open_flags.cast_signed() & (libc::O_ACCMODE | libc::O_TRUNC) == libc::O_RDONLY
}

impl Event {
    /// For an open, whose flags the event lacks.
    pub fn may_write(&self) -> bool {
        let opens_for_writing = |thread: std::fs::DirEntry| match ThreadCall::sample(&thread.path()) {
            ThreadCall::Known { number: libc::SYS_openat, arguments } => {
                Some(!only_reads(arguments[2] as u32))
            }
            ThreadCall::Known { .. } | ThreadCall::Outside | ThreadCall::Running | ThreadCall::Gone => None,
            ThreadCall::Unknown => Some(true),
        };
        let threads =
            std::fs::read_dir(format!("/proc/{}/task", self.raw.pid)).into_iter().flatten().flatten();
        threads.filter_map(opens_for_writing).max().unwrap_or(true)
    }

    /// False if the access has happened already.
    pub fn waits(&self) -> bool {
        self.raw.mask & BEFORE != 0
    }

    fn file(&self) -> Option<ObjectId> {
        ObjectId::of(self.raw.file.as_ref()?).ok()
    }

    /// Lets the process go on. An open counts as a writer from now until its result shows. It may block.
    pub fn allow(self) {
        if let Some(file) = self.file().filter(|_| self.raw.mask & libc::FAN_OPEN_PERM != 0) {
            self.openers.add(self.raw.pid, file);
        }
    }

    pub fn access(&self) -> Access {
        match self.raw.mask {
            mask if mask & libc::FAN_MODIFY != 0 => Access::HasWritten,
            mask if mask & libc::FAN_ACCESS != 0 => Access::HasRead,
            mask if mask & libc::FAN_ACCESS_PERM != 0 => Access::Reading,
            _ => Access::Opening,
        }
    }

    pub fn is_about(&self, inode: &Inode) -> bool {
        match (&self.raw.file, self.raw.information.get(HANDLE_OFFSET..)) {
            (Some(file), _) => {
                rustix::fs::fstat(file).is_ok_and(|stat| (stat.st_dev, stat.st_ino) == inode.identity)
            }
            (_, handle) => handle
                .zip(sys::fanotify_handle_of(&inode.fd).ok())
                .is_some_and(|(found, own)| found.starts_with(&own)),
        }
    }
}

impl Drop for Event {
    fn drop(&mut self) {
        if let Some(file) = self.raw.file.as_ref().filter(|_| self.waits()) {
            let verdict = if self.is_denied { libc::FAN_DENY } else { libc::FAN_ALLOW };
            let _ = rustix::io::write(
                &self.group,
                &[file.as_raw_fd().to_ne_bytes(), verdict.to_ne_bytes()].concat(),
            );
        }
    }
}

pub struct Watcher {
    group: Arc<OwnedFd>,
    /// Only a group that names files by their handles hears of truncate(2), which opens no file. `None` if `group`
    /// is of that kind, or if the kernel has none.
    truncations: Option<Arc<OwnedFd>>,
    pub openers: Arc<Openers>,
    handle: Mutex<Box<dyn Fn(Event) + Send>>,
}

impl Watcher {
    /// It has a thread, because the forwarder's own opens and reads wait for it too.
    pub fn start(handle: impl Fn(Event) + Send + 'static) -> Result<Arc<Watcher>> {
        let by_handle = sys::fanotify_init(libc::FAN_REPORT_FID);
        let (group, truncations) = match sys::fanotify_init(libc::FAN_CLASS_CONTENT) {
            Ok(group) => (group, by_handle.ok()),
            Err(_) => (by_handle?, None),
        };
        let watcher = Arc::new(Watcher {
            group: Arc::new(group),
            truncations: truncations.map(Arc::new),
            openers: Arc::default(),
            handle: Mutex::new(Box::new(handle)),
        });
        let own = watcher.clone();
        let run = move || {
            let mut polled: Vec<_> = own.groups().map(|group| PollFd::new(group, PollFlags::IN)).collect();
            while matches!(poll(&mut polled, None), Ok(_) | Err(Errno::INTR)) {
                own.catch_up();
            }
        };
        std::thread::Builder::new().spawn(run).map(|_| watcher).map_err(|_| Errno::AGAIN)
    }

    fn groups(&self) -> impl Iterator<Item = &Arc<OwnedFd>> {
        std::iter::once(&self.group).chain(&self.truncations)
    }

    pub fn set_watched(&self, inode: &Inode, is_watched: bool) -> Result<()> {
        let action = if is_watched { libc::FAN_MARK_ADD } else { libc::FAN_MARK_REMOVE };
        let mark = |events| sys::fanotify_mark(&self.group, action, events | libc::FAN_MODIFY, inode.path());
        if !is_watched {
            self.openers.forget(ObjectId { device: inode.identity.0, number: inode.identity.1 });
        }
        if let Some(group) = &self.truncations {
            // Before Linux 6.8, some filesystems refuse this mark.
            let _ = sys::fanotify_mark(group, action, libc::FAN_MODIFY, inode.path());
        }
        mark(BEFORE | libc::FAN_CLOSE).or_else(|_| mark(AFTER))
    }

    /// Returns when all earlier events have been handled.
    pub fn catch_up(&self) {
        let handle = self.handle.lock();
        for raw in
            std::iter::from_fn(|| self.groups().find_map(|group| sys::fanotify_read(group).ok())).flatten()
        {
            let event =
                Event { raw, group: self.group.clone(), openers: self.openers.clone(), is_denied: false };
            if let Some(file) = event.file().filter(|_| event.raw.mask & libc::FAN_CLOSE != 0) {
                self.openers.note_close(event.raw.pid, file);
            }
            if event.raw.pid.cast_unsigned() != std::process::id() && event.raw.mask & !libc::FAN_CLOSE != 0 {
                handle(event);
            }
        }
    }
}
