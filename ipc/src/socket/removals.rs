//! Notices the removal of a socket's name, and the closing of a socket that has lost its name. A server that restarts does both.

use crate::inodes::path_of;
use crate::sys;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::io::Result;
use std::os::fd::OwnedFd;
use std::sync::{Arc, OnceLock};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;

#[derive(Default)]
pub struct Removals {
    inotify: OnceLock<Result<Arc<AsyncFd<OwnedFd>>>>,
    events: watch::Sender<()>,
}

impl Removals {
    /// The result changes with any watched socket, unless inotify is at its limits. May block.
    pub fn watch(&self, inode: &OwnedFd) -> watch::Receiver<()> {
        if let Ok(inotify) = self.inotify.get_or_init(|| self.start()) {
            let _ = inotify::add_watch(
                inotify.get_ref(),
                path_of(inode),
                WatchFlags::ATTRIB | WatchFlags::DELETE_SELF,
            );
        }
        self.events.subscribe()
    }

    fn start(&self) -> Result<Arc<AsyncFd<OwnedFd>>> {
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        let inotify = Arc::new(sys::register(inotify, Interest::READABLE)?);
        let (source, events) = (inotify.clone(), self.events.clone());
        service::task::spawn(async move {
            let read = |fd: &OwnedFd| Ok(rustix::io::read(fd, &mut [0; 1_024])?);
            while source.async_io(Interest::READABLE, read).await.is_ok() {
                events.send_replace(());
            }
        });
        Ok(inotify)
    }
}
