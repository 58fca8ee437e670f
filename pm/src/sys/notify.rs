//! The listener of a seccomp user-notification filter: receives trapped calls and responds to them.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

// linux/seccomp.h: _IOWR('!', 0, 80), _IOWR('!', 1, 24), _IOW('!', 2, 8), _IOW('!', 3, 24), _IOW('!', 4, 8).
const RECV: libc::c_ulong = 0xc050_2100;
const SEND: libc::c_ulong = 0xc018_2101;
const ID_VALID: libc::c_ulong = 0x4008_2102;
const SET_FLAGS: libc::c_ulong = 0x4008_2104;
const ADDFD: libc::c_ulong = 0x4018_2103;
const SYNC_WAKE_UP: libc::c_ulong = 1;
const RESPONSE_CONTINUE: u32 = 1;

/// A call that was trapped; its caller waits for [`Listener::respond`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Notification {
    /// The kernel's id for the notification.
    pub id: u64,
    /// The calling thread's id in the receiver's pid namespace; 0 if it is not visible there.
    pub pid: u32,
    /// System call number.
    pub nr: u32,
    /// `AUDIT_ARCH_*` of the call.
    pub arch: u32,
    /// The system call's arguments.
    pub args: [u64; 6],
}

/// A `struct seccomp_notif`.
pub(super) type RawNotification = [u8; size_of::<libc::seccomp_notif>()];

impl Notification {
    pub(super) fn decode(received: &RawNotification) -> Notification {
        // SAFETY: as many bytes as the struct has, which is plain numbers.
        let raw: libc::seccomp_notif = unsafe { std::mem::transmute(*received) };
        let libc::seccomp_notif { id, pid, data, .. } = raw;
        Notification { id, pid, nr: data.nr as u32, arch: data.arch, args: data.args }
    }
}

/// The outcome of a trapped call.
#[derive(Debug)]
pub enum Response {
    /// The call returns this non-negative value.
    Value(i64),
    /// The call fails with this errno (> 0).
    Errno(i32),
    /// The call returns a close-on-exec duplicate of this descriptor, installed in the caller.
    Descriptor(OwnedFd),
    /// The kernel carries the call out as if it had never been trapped.
    Continue,
}

/// The listener descriptor of a seccomp filter. Any number of threads may use it.
#[derive(Debug)]
pub struct Listener {
    fd: OwnedFd,
}

impl From<OwnedFd> for Listener {
    fn from(fd: OwnedFd) -> Listener {
        Listener { fd }
    }
}

impl AsFd for Listener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

impl Listener {
    /// Blocks until the next trapped call; poll the descriptor first to avoid that. `None`: the caller died before the call was
    /// received.
    ///
    /// # Errors
    /// The ioctl failed for another reason: no process with this filter is left, or the descriptor is wrong.
    pub fn receive(&self) -> io::Result<Option<Notification>> {
        self.receive_into(&mut [0; size_of::<RawNotification>()])
    }

    pub(super) fn receive_into(&self, place: &mut RawNotification) -> io::Result<Option<Notification>> {
        // The kernel refuses a buffer that is not all zero.
        place.fill(0);
        // SAFETY: `place` is live, and of the size that the request number carries.
        let taken =
            call_ioctl(|| unsafe { libc::ioctl(self.fd.as_raw_fd(), RECV as _, place.as_mut_ptr()) })?;
        Ok(taken.then(|| Notification::decode(place)))
    }

    /// Responds to the call `id`. False if its caller is gone.
    ///
    /// # Errors
    /// The ioctl failed for another reason.
    pub fn respond(&self, id: u64, response: Response) -> io::Result<bool> {
        let (val, error, flags) = match response {
            Response::Value(value) => (value, 0, 0),
            Response::Errno(errno) => (0, -errno, 0),
            Response::Continue => (0, 0, RESPONSE_CONTINUE),
            Response::Descriptor(fd) => return self.add(id, &fd),
        };
        let raw = libc::seccomp_notif_resp { id, val, error, flags };
        // SAFETY: `raw` is a live struct seccomp_notif_resp, the size that the request number carries.
        call_ioctl(|| unsafe { libc::ioctl(self.fd.as_raw_fd(), SEND as _, &raw const raw) })
    }

    /// Gives the caller of `id` a copy of `fd`, whose number its call returns.
    ///
    /// Installing the descriptor and responding are separate steps. With SECCOMP_ADDFD_FLAG_SEND the call counts as completed
    /// before the caller has the descriptor; if we were killed or stopped in between, it would return 0, the caller's standard
    /// input. With two steps the worst case is a leaked descriptor.
    fn add(&self, id: u64, fd: &OwnedFd) -> io::Result<bool> {
        let (srcfd, newfd_flags) = (fd.as_raw_fd() as u32, libc::O_CLOEXEC as u32);
        let raw = libc::seccomp_notif_addfd { id, flags: 0, srcfd, newfd: 0, newfd_flags };
        // SAFETY: `raw` is a live struct seccomp_notif_addfd, the size that the request number carries.
        let added = uninterrupted(|| unsafe { libc::ioctl(self.fd.as_raw_fd(), ADDFD as _, &raw const raw) });
        match added {
            Ok(number) => self.respond(id, Response::Value(number.into())),
            Err(error) => self.respond(id, Response::Errno(error.raw_os_error().unwrap_or(libc::EIO))),
        }
    }

    /// True while the caller of `id` still waits: what was read of its memory or of /proc was its own.
    ///
    /// # Errors
    /// The ioctl failed for another reason.
    pub fn is_valid(&self, id: u64) -> io::Result<bool> {
        // SAFETY: the request reads one u64, which `id` is.
        call_ioctl(|| unsafe { libc::ioctl(self.fd.as_raw_fd(), ID_VALID as _, &raw const id) })
    }

    /// Enables direct CPU handoff between caller and listener (Linux 6.6). False if the kernel lacks it, which only costs speed.
    pub fn wake_up_synchronously(&self) -> bool {
        self.set_flags(SYNC_WAKE_UP)
    }

    /// Suspends that handoff during `work`, for all threads.
    pub(crate) fn without_handoff(&self, work: impl FnOnce()) {
        self.set_flags(0);
        work();
        self.wake_up_synchronously();
    }

    fn set_flags(&self, flags: libc::c_ulong) -> bool {
        // SAFETY: the request takes its argument by value.
        unsafe { libc::ioctl(self.fd.as_raw_fd(), SET_FLAGS as _, flags) == 0 }
    }
}

/// Retries on EINTR. Any request may be interrupted while it waits for the filter's lock, and abandoning it would block the
/// trapped caller for ever.
fn uninterrupted(mut ioctl: impl FnMut() -> libc::c_int) -> io::Result<libc::c_int> {
    loop {
        match (ioctl(), io::Error::last_os_error()) {
            (result @ 0.., _) => return Ok(result),
            (_, error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
            _ => {}
        }
    }
}

/// Runs an ioctl about one call; false if its caller is gone.
fn call_ioctl(ioctl: impl FnMut() -> libc::c_int) -> io::Result<bool> {
    match uninterrupted(ioctl) {
        Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(false),
        other => other.map(|_| true),
    }
}
