//! Finds `RWF_NOAPPEND`, which the kernel leaves out of a request and only the writer's system call shows.

use crate::{Errno, ThreadCall};
use std::path::Path;

/// Whether a write whose `flags` have `O_APPEND` belongs at its offset all the same. Its thread sleeps in `call`, and
/// has the directory `task` in procfs.
///
/// # Errors
/// `EOPNOTSUPP` if the call's descriptor has `O_DIRECT` too. A thread may issue such an io_uring's append while it
/// returns from that call, which looks the same.
pub fn declines_append(flags: i32, task: &Path, call: ThreadCall) -> Result<bool, Errno> {
    let ThreadCall::Known { arguments: [fd, ..], .. } = call else { return Ok(false) };
    let read = |name: &str| std::fs::read_to_string(task.join(name)).unwrap_or_default();
    // An io_uring's worker shows the call during which it was started, but has no instruction pointer.
    if !call.has_write_flag(libc::RWF_NOAPPEND) || read("syscall").ends_with(" 0x0\n") {
        return Ok(false);
    }
    if flags & libc::O_DIRECT == 0 {
        return Ok(true);
    }
    let (info, both) = (read(&format!("fdinfo/{fd}")), libc::O_APPEND | libc::O_DIRECT);
    match info.lines().find_map(|line| i32::from_str_radix(line.strip_prefix("flags:")?.trim(), 8).ok()) {
        Some(own) if own & both != both => Ok(false),
        _ => Err(Errno::OPNOTSUPP),
    }
}
