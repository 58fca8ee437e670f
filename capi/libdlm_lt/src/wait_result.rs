//! What the `_wait` functions return, which differs between the two libraries.

use crate::errno;
use crate::lksb::LksbPtr;
use dlm::client::status;
use libc::c_int;
use std::sync::atomic::{AtomicBool, Ordering};

/// True in `libdlm`, false in `libdlm_lt`. Each library has its own copy of this static.
static IS_THREADED: AtomicBool = AtomicBool::new(false);

/// Makes this copy of the code behave as `libdlm.so.3`.
pub fn set_threaded() {
    IS_THREADED.store(true, Ordering::Relaxed);
}

/// The result of a call that has waited for its completion. `libdlm` leaves the status in the block; `libdlm_lt` also sets `errno` to
/// it, and fails unless the lock was granted or unlocked.
pub(crate) fn result(block: Option<LksbPtr>) -> Result<(), c_int> {
    let Some(block) = block.filter(|_| !IS_THREADED.load(Ordering::Relaxed)) else { return Ok(()) };
    let status = block.status();
    errno::set(status.cast_signed());
    if matches!(status, status::OK | status::UNLOCKED) { Ok(()) } else { Err(status.cast_signed()) }
}
