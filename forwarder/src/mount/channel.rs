//! A FUSE device as an asynchronous source of requests.

use fuse::{ReceiveOutcome, Request, Session, init_flags as flag};
use parking_lot::Mutex;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Without `DIRECT_IO_ALLOW_MMAP`, the kernel refuses shared mappings. The owner's kernel applies the umask and clears
/// set-user-id bits.
const FLAGS: u64 = flag::ASYNC_READ
    | flag::ATOMIC_O_TRUNC
    | flag::AUTO_INVAL_DATA
    | flag::BIG_WRITES
    | flag::DONT_MASK
    | flag::FLOCK_LOCKS
    | flag::HANDLE_KILLPRIV
    | flag::HANDLE_KILLPRIV_V2
    | flag::PARALLEL_DIROPS
    | flag::POSIX_ACL
    | flag::POSIX_LOCKS;

#[derive(Default)]
struct Inbox(Mutex<Option<Request>>);

impl fuse::Filesystem for Inbox {
    fn handle(&self, request: Request) {
        *self.0.lock() = Some(request);
    }
}

pub struct Channel {
    device: AsyncFd<Arc<OwnedFd>>,
    session: Session,
    inbox: Arc<Inbox>,
}

impl Channel {
    pub fn new(device: OwnedFd) -> io::Result<Channel> {
        Channel::with_flags(device, FLAGS)
    }

    /// Allows shared mappings. Their writeback changes the file's time, which must not drop their pages.
    pub fn for_loan(device: OwnedFd) -> io::Result<Channel> {
        Channel::with_flags(device, FLAGS & !flag::AUTO_INVAL_DATA | flag::DIRECT_IO_ALLOW_MMAP)
    }

    fn with_flags(device: OwnedFd, flags: u64) -> io::Result<Channel> {
        let config = fuse::Config { flags, max_write: super::IO_BYTES_MAX, ..fuse::Config::default() };
        let inbox = Arc::new(Inbox::default());
        let session =
            Session::adopt(device.try_clone()?, None, inbox.clone(), config).map_err(io::Error::other)?;
        Ok(Channel { device: crate::sys::register(device)?, session, inbox })
    }

    pub fn device(&self) -> Arc<OwnedFd> {
        self.device.get_ref().clone()
    }

    /// `None` once the mount is gone. Safe to cancel.
    pub async fn next(&mut self) -> Option<Request> {
        loop {
            tokio::task::consume_budget().await;
            let mut ready = self.device.ready(Interest::READABLE | Interest::ERROR).await.ok()?;
            match self.session.receive().inspect_err(|error| tracing::error!("{error}")).ok()? {
                ReceiveOutcome::Nothing => ready.clear_ready(),
                ReceiveOutcome::Unmounted => return None,
                ReceiveOutcome::Request => {
                    if let Some(request) = self.inbox.0.lock().take() {
                        return Some(request);
                    }
                }
            }
        }
    }
}
