//! The calls that rustix lacks for reading and rebuilding the kernel objects of a moving process.
#![allow(unsafe_code)]

use super::native;
use rustix::io::{Errno, Result};
use rustix::net::{AddressFamily, SocketType, socket};
use std::net::IpAddr;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

/// # Safety
/// As [`native::call`].
unsafe fn call(number: libc::c_long, arguments: [u64; native::ARGUMENTS]) -> Result<i64> {
    // SAFETY: the caller's promise.
    unsafe { native::call(number, arguments) }.map_err(Errno::from_raw_os_error)
}

/// Only for the requests below, whose arguments are plain data of at most 64 bytes.
fn ioctl(file: &OwnedFd, request: u32, input: &[u8]) -> Result<u32> {
    let mut buffer = [0u8; 64];
    buffer[..input.len()].copy_from_slice(input);
    // SAFETY: see above.
    unsafe {
        call(libc::SYS_ioctl, [file.as_raw_fd() as u64, request.into(), buffer.as_mut_ptr() as u64, 0, 0])
    }?;
    Ok(u32::from_ne_bytes(buffer.as_chunks().0[0]))
}

#[path = "../../../lustre-like-fs/src/mount/jobs/ioctl.rs"]
pub(crate) mod undo_ioctl;

/// The cluster filesystem's ioctl for undo records.
pub fn undo_command(file: &std::fs::File, buffer: &mut [u8; undo_ioctl::BUFFER_BYTES]) -> Result<i64> {
    const REQUEST: u64 = undo_ioctl::IOCTL as u64;
    // SAFETY: the request's number has the size of the buffer, which is plain data.
    unsafe { call(libc::SYS_ioctl, [file.as_raw_fd() as u64, REQUEST, buffer.as_mut_ptr() as u64, 0, 0]) }
}

/// Changes only the mount at `point`, and only in the caller's namespace.
pub fn make_read_only(point: &std::path::Path) -> Result<()> {
    let (path, change) = (rustix::path::Arg::into_c_str(point)?, [libc::MOUNT_ATTR_RDONLY, 0, 0, 0]);
    let (at, flags, size) =
        (libc::AT_FDCWD as u64, libc::AT_NO_AUTOMOUNT as u64, size_of_val(&change) as u64);
    // SAFETY: the kernel reads the path, and the four words of a `mount_attr`.
    unsafe { call(libc::SYS_mount_setattr, [at, path.as_ptr() as u64, flags, change.as_ptr() as u64, size]) }
        .map(drop)
}

pub fn signalfd(mask: u64) -> Result<OwnedFd> {
    // SAFETY: the kernel reads eight bytes, and the new descriptor has no other owner.
    unsafe {
        call(libc::SYS_signalfd4, [u64::MAX, &raw const mask as u64, 8, 0, 0])
            .map(|fd| OwnedFd::from_raw_fd(fd as i32))
    }
}

pub fn set_timer_ticks(timer: &OwnedFd, ticks: u64) -> Result<()> {
    const TFD_IOC_SET_TICKS: u32 = 0x4008_5400;
    ioctl(timer, TFD_IOC_SET_TICKS, &ticks.to_ne_bytes()).map(drop)
}

/// True if the descriptor `target` is still the file that `epoll` watches under that number.
pub fn is_epoll_target(pid: u32, epoll: u32, target: u32) -> bool {
    const KCMP_EPOLL_TFD: u64 = 7;
    let slot = [epoll, target, 0];
    // SAFETY: the kernel reads the three numbers.
    unsafe {
        call(libc::SYS_kcmp, [pid.into(), pid.into(), KCMP_EPOLL_TFD, target.into(), slot.as_ptr() as u64])
            == Ok(0)
    }
}

/// True if a socket has output that its peer has not taken.
pub fn has_unsent(socket: &OwnedFd) -> bool {
    unacknowledged_bytes(socket).is_ok_and(|bytes| bytes > 0)
}

pub fn unacknowledged_bytes(socket: &OwnedFd) -> Result<u32> {
    ioctl(socket, libc::TIOCOUTQ as u32, &[])
}

pub fn socket_option(socket: &OwnedFd, (level, name): (i32, i32)) -> Result<Vec<u8>> {
    let (mut value, mut length) = (vec![0u8; 256], 256u32);
    let arguments = [
        socket.as_raw_fd() as u64,
        level as u64,
        name as u64,
        value.as_mut_ptr() as u64,
        &raw mut length as u64,
    ];
    // SAFETY: the kernel writes at most `length` bytes, and the length.
    unsafe { call(libc::SYS_getsockopt, arguments) }?;
    value.truncate(length as usize);
    Ok(value)
}

pub fn set_socket_option(socket: &OwnedFd, (level, name): (i32, i32), value: &[u8]) -> Result<()> {
    let arguments =
        [socket.as_raw_fd() as u64, level as u64, name as u64, value.as_ptr() as u64, value.len() as u64];
    // SAFETY: the kernel only reads.
    unsafe { call(libc::SYS_setsockopt, arguments) }.map(drop)
}

/// Moves this thread to a new network namespace, whose loopback interface has `addresses`.
pub fn enter_private_network(addresses: [IpAddr; 2]) -> Result<()> {
    const LOOPBACK_INDEX: u32 = 1;
    // SAFETY: a plain number. Without CLONE_FS, the other threads could not change their mount namespace until this one is gone.
    unsafe { call(libc::SYS_unshare, [(libc::CLONE_NEWNET | libc::CLONE_FS) as u64, 0, 0, 0, 0]) }?;
    let request = |name: &str, value: &[u8]| [format!("{name:\0<16}").as_bytes(), value].concat();
    let control = socket(AddressFamily::INET, SocketType::DGRAM, None)?;
    ioctl(&control, libc::SIOCSIFFLAGS as u32, &request("lo", &(libc::IFF_UP as u16).to_ne_bytes()))?;
    for (name, address) in ["lo:1", "lo:2"].into_iter().zip(addresses) {
        let added = match address.to_canonical() {
            address if address.is_loopback() => continue,
            IpAddr::V4(address) => {
                let value = [&(libc::AF_INET as u16).to_ne_bytes()[..], &[0; 2], &address.octets()].concat();
                ioctl(&control, libc::SIOCSIFADDR as u32, &request(name, &value))
            }
            IpAddr::V6(address) => {
                let value =
                    [&address.octets()[..], &128u32.to_ne_bytes(), &LOOPBACK_INDEX.to_ne_bytes()].concat();
                ioctl(
                    &socket(AddressFamily::INET6, SocketType::DGRAM, None)?,
                    libc::SIOCSIFADDR as u32,
                    &value,
                )
            }
        };
        added.or_else(|errno| if errno == Errno::EXIST { Ok(0) } else { Err(errno) })?;
    }
    Ok(())
}

/// Enters a copy of the mount namespace that passes no mounts back.
pub fn copy_mount_namespace() -> std::io::Result<()> {
    if super::mount::copy_namespace() == 0 { Ok(()) } else { Err(std::io::Error::last_os_error()) }
}

/// Enters new mount, network, IPC and UTS namespaces. The next child is pid 1 of a new pid namespace.
pub fn enter_container_namespaces() -> std::io::Result<()> {
    let flags = libc::CLONE_NEWNET | libc::CLONE_NEWIPC | libc::CLONE_NEWUTS | libc::CLONE_NEWPID;
    // SAFETY: a plain number.
    unsafe { call(libc::SYS_unshare, [flags as u64, 0, 0, 0, 0]) }?;
    copy_mount_namespace()
}

/// F_OFD_SETLK, or with `is_test` F_OFD_GETLK.
pub fn range_lock(file: &OwnedFd, kind: i32, start: u64, length: u64, is_test: bool) -> Result<libc::flock> {
    let command = if is_test { libc::F_OFD_GETLK } else { libc::F_OFD_SETLK };
    let mut lock =
        libc::flock { l_type: kind as _, l_whence: 0, l_start: start as _, l_len: length as _, l_pid: 0 };
    // SAFETY: both commands take a `flock`.
    unsafe { call(libc::SYS_fcntl, [file.as_raw_fd() as u64, command as u64, &raw mut lock as u64, 0, 0]) }?;
    Ok(lock)
}
