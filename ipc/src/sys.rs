//! The system calls that rustix lacks, or offers only as unsafe functions.
#![allow(unsafe_code)]

use forwarder::extension::{Credentials, set_groups};
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::{Errno, Result};
use rustix::process::DumpableBehavior;
use rustix::thread::{CapabilitySet, CapabilitySets};
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

pub fn errno(error: io::Error) -> Errno {
    Errno::from_io_error(&error).unwrap_or(Errno::IO)
}

pub fn checked(result: impl Into<i64>) -> Result<u64> {
    u64::try_from(result.into()).map_err(|_| errno(io::Error::last_os_error()))
}

pub fn random() -> Result<u64> {
    let mut bytes = [0; 8];
    rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())?;
    Ok(u64::from_le_bytes(bytes))
}

pub fn register(fd: OwnedFd, interest: Interest) -> Result<AsyncFd<OwnedFd>> {
    // SAFETY: the `AsyncFd` owns the descriptor, and the callers never replace it.
    unsafe { AsyncFd::register_with_interest(fd, interest) }.map_err(|error| errno(error.into()))
}

pub fn poll_now(fd: impl AsFd, events: PollFlags) -> PollFlags {
    let mut polled = [PollFd::new(&fd, events)];
    let _ = rustix::io::retry_on_intr(|| rustix::event::poll(&mut polled, Some(&Timespec::default())));
    polled[0].revents()
}

/// Waits for `interest`, a hang-up or an error. It registers anew, because tokio takes a hang-up for final, and that of a FIFO
/// or pseudo-terminal is not.
pub async fn ready(fd: &OwnedFd, interest: Interest) -> Result<()> {
    let copy = register(fd.try_clone().map_err(errno)?, interest)?;
    copy.ready(interest | Interest::ERROR).await.map(drop).map_err(errno)
}

/// Sets the calling thread's effective ids, groups and capabilities. The real ids stay, so the user cannot signal or trace it.
pub fn assume(who: &Credentials) -> Result<()> {
    const KEEP: u32 = u32::MAX;
    let sets = rustix::thread::capabilities(None)?;
    let enable = |effective| rustix::thread::set_capabilities(None, CapabilitySets { effective, ..sets });
    enable(sets.permitted)?;
    // An ordinary user's cluster cannot set groups, and all its processes have the same.
    if !rustix::process::getgroups()?.iter().map(|group| group.as_raw()).eq(who.groups.iter().copied()) {
        set_groups(&who.groups)?;
    }
    // SAFETY: the calls take numbers.
    unsafe {
        checked(libc::syscall(libc::SYS_setresgid, KEEP, who.gid, KEEP))?;
        checked(libc::syscall(libc::SYS_setresuid, KEEP, who.uid, KEEP))?;
    }
    enable(CapabilitySet::from_bits_retain(who.capabilities) & sets.permitted)
}

/// Runs `work` as `who` on a thread that has the credentials `own`.
pub fn as_user<T>(who: &Credentials, own: &Credentials, work: impl FnOnce() -> Result<T>) -> Result<T> {
    // A change of credentials clears the whole process's flag. The last of the threads in here restores it.
    static DUMPABLE: Mutex<(usize, DumpableBehavior)> = Mutex::new((0, DumpableBehavior::NotDumpable));
    if who == own {
        return work();
    }
    {
        let (threads, dumpable) = &mut *DUMPABLE.lock();
        if *threads == 0 {
            *dumpable = rustix::process::dumpable_behavior()?;
        }
        *threads += 1;
    }
    let result = assume(who).and_then(|()| work());
    if let Err(errno) = assume(own) {
        tracing::error!("a thread cannot get its credentials back: {errno}");
        std::process::abort();
    }
    let (threads, dumpable) = &mut *DUMPABLE.lock();
    *threads -= 1;
    if *threads == 0 {
        let _ = rustix::process::set_dumpable_behavior(*dumpable);
    }
    result
}

/// `SO_PEERCRED`. Unlike rustix's, it allows the pid 0 of a process in another pid namespace.
pub fn peer_of(socket: &OwnedFd) -> Result<libc::ucred> {
    let (mut peer, mut length) = (libc::ucred { pid: 0, uid: 0, gid: 0 }, size_of::<libc::ucred>() as u32);
    // SAFETY: the buffer has the stated length.
    checked(unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_PEERCRED,
            (&raw mut peer).cast(),
            &mut length,
        )
    })?;
    Ok(peer)
}

/// `SO_PEEK_OFF`: each peek continues behind the one before.
pub fn enable_peek_offset(socket: &OwnedFd) -> Result<()> {
    let (fd, offset) = (socket.as_raw_fd(), 0i32);
    // SAFETY: the value has the stated length.
    checked(unsafe {
        libc::setsockopt(fd, libc::SOL_SOCKET, libc::SO_PEEK_OFF, (&raw const offset).cast(), 4)
    })
    .map(drop)
}

/// `SIOCOUTQ`: the memory of the messages that a Unix socket's peer has not read.
pub fn queued_output(socket: &OwnedFd) -> Result<usize> {
    let mut bytes: libc::c_int = 0;
    // SAFETY: the command writes one int.
    checked(unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) })?;
    Ok(bytes as usize)
}

pub fn signal_thread(thread: u32, signal: i32) {
    // SAFETY: the call takes numbers.
    unsafe { libc::syscall(libc::SYS_tkill, thread, signal) };
}

/// A setting of a terminal, in the kernel's layout, which x86-64 and aarch64 share.
#[derive(Clone, Copy)]
pub struct Setting {
    get: libc::Ioctl,
    set: libc::Ioctl,
    bytes: usize,
}

impl Setting {
    pub const MODES: Setting = Setting { get: libc::TCGETS, set: libc::TCSETS, bytes: 36 };
    pub const SIZE: Setting = Setting { get: libc::TIOCGWINSZ, set: libc::TIOCSWINSZ, bytes: 8 };
    pub const PACKET_MODE: Setting = Setting { get: libc::TIOCGPKT, set: libc::TIOCPKT, bytes: 4 };

    pub fn get(self, terminal: &OwnedFd) -> Result<Vec<u8>> {
        let mut value = vec![0; self.bytes];
        // SAFETY: the command writes that many bytes.
        checked(unsafe { libc::ioctl(terminal.as_raw_fd(), self.get, value.as_mut_ptr()) })?;
        Ok(value)
    }

    pub fn set(self, terminal: &OwnedFd, value: &[u8]) -> Result<()> {
        if value.len() != self.bytes {
            return Err(Errno::PROTO);
        }
        // SAFETY: the command reads that many bytes.
        checked(unsafe { libc::ioctl(terminal.as_raw_fd(), self.set, value.as_ptr()) }).map(drop)
    }
}

/// Opens the other side of a pseudo-terminal.
pub fn open_slave(master: &OwnedFd, flags: u32) -> Result<OwnedFd> {
    let flags = flags.cast_signed() & (libc::O_ACCMODE | libc::O_NONBLOCK) | libc::O_NOCTTY | libc::O_CLOEXEC;
    // SAFETY: the command takes a number. The new descriptor has no other owner.
    unsafe {
        Ok(OwnedFd::from_raw_fd(checked(libc::ioctl(master.as_raw_fd(), libc::TIOCGPTPEER, flags))? as i32))
    }
}
