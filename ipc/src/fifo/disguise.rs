//! FUSE can serve only a regular file in a FIFO's place, and cannot return ERESTARTSYS. So the caller is stopped with ptrace as its
//! system call returns, and the result is corrected. Each function needs a thread that ends afterwards.

use forwarder::extension::copy_memory;
use fuse::{CallReader, ThreadCall};
use pm::sys::ptrace::returning::{at_return, make_restartable};
use std::mem::offset_of;

/// The stand-in's mode. The host checks the permissions.
pub const MODE: u32 = libc::S_IFREG | 0o666;

/// `fail` replies EINTR. The kernel then restarts the call after a stop or under `SA_RESTART`.
pub fn interrupt(thread: u32, fail: impl FnOnce()) {
    at_return(thread, fail, || make_restartable(thread));
}

/// `reply` answers GETATTR. If that is for stat(2), the caller gets this mode and device. Otherwise it would trust the size, or seek.
pub fn stat(thread: u32, mode: u32, device: u64, reply: impl FnOnce()) {
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    let (address, mode_at, device_at, device) = match stat_buffer(thread) {
        None => return reply(),
        Some((libc::SYS_statx, address)) => {
            let device = u64::from(major) | u64::from(minor) << 32;
            (address, offset_of!(libc::statx, stx_mode), offset_of!(libc::statx, stx_dev_major), device)
        }
        Some((_, address)) => {
            (address, offset_of!(libc::stat, st_mode), offset_of!(libc::stat, st_dev), device)
        }
    };
    let copy = |at: usize, bytes: &mut [u8], writes| {
        copy_memory(thread, address.wrapping_add(at as u64), bytes, writes)
    };
    at_return(thread, reply, || {
        let mut given = [0; 2];
        if copy(mode_at, &mut given, false).is_ok() && u32::from(u16::from_le_bytes(given)) == MODE {
            let _ = copy(mode_at, &mut (mode as u16).to_le_bytes(), true);
            let _ = copy(device_at, &mut device.to_le_bytes(), true);
        }
    });
}

/// The thread's system call and the address of its result, if it is a kind of stat(2). The daemons get the truth.
fn stat_buffer(thread: u32) -> Option<(libc::c_long, u64)> {
    if std::fs::read_link(format!("/proc/{thread}/ns/pid")).ok()?
        == std::fs::read_link("/proc/self/ns/pid").ok()?
    {
        return None;
    }
    let (number, arguments) = match CallReader::new("/proc".as_ref(), thread).wait() {
        ThreadCall::Known { number, arguments } => (number, arguments),
        ThreadCall::Outside | ThreadCall::Running | ThreadCall::Gone => return None,
        // Reading the call needs the same right as tracing, so the result could not be corrected either.
        ThreadCall::Unknown => return None,
    };
    let argument: usize = match number {
        #[cfg(target_arch = "x86_64")]
        libc::SYS_stat => 1,
        libc::SYS_fstat => 1,
        libc::SYS_newfstatat => 2,
        libc::SYS_statx => 4,
        _ => return None,
    };
    Some((number, arguments[argument]))
}
