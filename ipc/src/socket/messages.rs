//! Sends and receives on a local socket, with credentials and descriptors.

use super::flow::MESSAGE_BYTES_MAX;
use crate::sys::{self, errno};
use base::descriptors;
use bytes::Bytes;
use rustix::io::{Errno, Result};
use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, UCred};
use rustix::process::{Gid, Pid, Uid};
use std::cell::RefCell;
use std::io::IoSlice;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::LazyLock;
use tokio::io::Interest;
use tokio::io::unix::{AsyncFd, AsyncFdReadyGuard};

static OWN_PID: LazyLock<Pid> = LazyLock::new(rustix::process::getpid);

thread_local! {
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; MESSAGE_BYTES_MAX]);
}

/// Lends a buffer that holds the longest message.
pub fn with_buffer<T>(work: impl FnOnce(&mut [u8]) -> T) -> T {
    BUFFER.with_borrow_mut(|buffer| work(buffer))
}

pub fn new_socket(kind: SocketType) -> Result<OwnedFd> {
    net::socket_with(AddressFamily::UNIX, kind, SocketFlags::CLOEXEC, None)
}

/// Stands in for a descriptor that cannot be passed. Every use of it fails.
pub fn unusable_descriptor() -> Result<OwnedFd> {
    crate::inodes::open_path(crate::inodes::path_of(&new_socket(SocketType::STREAM)?))
}

/// A descriptor from a program. Closing it may wait for a filesystem, even for one that this process serves.
pub struct Passed(Option<OwnedFd>);

impl Passed {
    pub fn fd(&self) -> &OwnedFd {
        self.0.as_ref().expect("it is taken only by drop")
    }
}

impl Drop for Passed {
    fn drop(&mut self) {
        let fd = self.0.take();
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn_blocking(|| drop(fd));
        }
    }
}

#[derive(Default)]
pub struct Received {
    pub data: Bytes,
    pub descriptors: Vec<Passed>,
    /// Uid and gid, with `SO_PASSCRED`.
    pub sender: Option<(u32, u32)>,
}

pub struct Socket(AsyncFd<OwnedFd>);

impl Socket {
    pub fn new(fd: OwnedFd) -> Result<Socket> {
        rustix::io::ioctl_fionbio(&fd, true)?;
        net::sockopt::set_socket_send_buffer_size(&fd, MESSAGE_BYTES_MAX)?;
        sys::register(fd, Interest::READABLE).map(Socket)
    }

    pub fn fd(&self) -> &OwnedFd {
        self.0.get_ref()
    }

    pub async fn accept(&self) -> Result<OwnedFd> {
        let accept = |fd: &OwnedFd| Ok(net::accept_with(fd, SocketFlags::CLOEXEC)?);
        self.0.async_io(Interest::READABLE, accept).await.map_err(errno)
    }

    /// Waits until data or the end has arrived since the readiness was last cleared.
    pub async fn readable(&self) -> Result<AsyncFdReadyGuard<'_, OwnedFd>> {
        self.0.readable().await.map_err(errno)
    }

    /// Repeats `attempt` until it does not fail with EAGAIN.
    async fn when_readable<T>(&self, attempt: impl Fn() -> Result<T>) -> Result<T> {
        self.0.async_io(Interest::READABLE, |_| Ok(attempt()?)).await.map_err(errno)
    }

    /// Repeats `attempt` until it does not fail with EAGAIN.
    pub async fn when_writable<T>(&self, attempt: impl Fn() -> Result<T>) -> Result<T> {
        loop {
            match attempt() {
                Err(Errno::AGAIN) => {}
                result => return result,
            }
            sys::ready(self.fd(), Interest::WRITABLE).await?;
        }
    }

    pub async fn receive(&self) -> Result<Received> {
        let receive = |buffer: &mut [u8]| {
            let (length, received) = self.receive_into(buffer, RecvFlags::empty())?;
            Ok(Received { data: Bytes::copy_from_slice(&buffer[..length]), ..received })
        };
        self.when_readable(|| with_buffer(receive)).await
    }

    /// Returns the length of the data, which stays in `buffer`, and the rest of the message.
    pub fn receive_into(&self, buffer: &mut [u8], flags: RecvFlags) -> Result<(usize, Received)> {
        let result = descriptors::receive(self.0.as_fd(), buffer, flags)?;
        let received = Received {
            data: Bytes::new(),
            descriptors: result.descriptors.into_iter().map(Some).map(Passed).collect(),
            sender: result.sender,
        };
        if result.is_truncated { Err(Errno::MSGSIZE) } else { Ok((result.bytes, received)) }
    }

    /// Waits for room, and returns how much of `data` was sent: all of it, unless this is a stream. Without explicit
    /// credentials, a receiver with `SO_PASSCRED` would see root's.
    pub async fn send(&self, data: &[u8], sender: (u32, u32), fds: &[OwnedFd]) -> Result<usize> {
        self.when_writable(|| self.send_now(data, sender, fds)).await
    }

    pub fn send_now(&self, data: &[u8], (uid, gid): (u32, u32), fds: &[OwnedFd]) -> Result<usize> {
        let sender = UCred { pid: *OWN_PID, uid: Uid::from_raw(uid), gid: Gid::from_raw(gid) };
        let fds = Vec::from_iter(fds.iter().map(AsFd::as_fd));
        descriptors::send_vectored(
            self.0.as_fd(),
            &[IoSlice::new(data)],
            &fds,
            Some(sender),
            SendFlags::empty(),
        )
    }
}
