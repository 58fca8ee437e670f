//! The C entry points that read membership transitions.
//!
//! Invariant: `*transid` advances only to a change that was returned to the program, so none is missed.

#![allow(unsafe_code)]

use crate::errno::{from_error, guard};
use crate::layout::{TransInfo, copy_out, size};
use crate::nodes::local_cluster;
use admin::{Change, Error, TransId, TransitionSelector};
use libc::{EINVAL, c_int};
use std::time::Duration;

/// Maximum number of changes per call.
const CHANGES_MAX: c_int = 4_096;

/// The program's cursor and output buffer for changes.
struct TransitionOutput {
    transid: *mut u64,
    bytes: usize,
    transinfo: *mut TransInfo,
}

impl TransitionOutput {
    fn new(transid: *mut u64, bytes: c_int, transinfo: *mut TransInfo) -> Result<TransitionOutput, c_int> {
        let bytes = size::<TransInfo>(bytes)?;
        let usable = !transid.is_null() && !transinfo.is_null();
        if usable { Ok(TransitionOutput { transid, bytes, transinfo }) } else { Err(EINVAL) }
    }

    /// # Safety
    /// `transid` is readable.
    unsafe fn position(&self) -> TransId {
        // SAFETY: the caller guarantees that `transid` is readable.
        TransId(unsafe { self.transid.read() })
    }

    /// Writes the changes to the program's buffer and advances its cursor.
    ///
    /// # Safety
    /// `transid` is writable, and so is `transinfo` for one structure per change.
    unsafe fn write(&self, changes: &[Change]) {
        for (at, change) in changes.iter().enumerate() {
            // SAFETY: the caller guarantees a writable array whose elements have the program's structure size.
            unsafe {
                let place = self.transinfo.byte_add(at * self.bytes);
                copy_out(&TransInfo::from(change), place, self.bytes);
            }
        }
        if let Some(last) = changes.last() {
            // SAFETY: the caller guarantees that `transid` is writable.
            unsafe { self.transid.write(last.id.0) };
        }
    }
}

/// The next change after `*transid` in which a node enters or leaves UP.
///
/// # Safety
/// As cluster_transition(3): the pointers are null, or readable and writable, `transinfo` for `bytes`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn cluster_transition(
    transid: *mut u64,
    bytes: c_int,
    transinfo: *mut TransInfo,
) -> c_int {
    guard(-1, || {
        let reader = TransitionOutput::new(transid, bytes, transinfo)?;
        // SAFETY: the pointers are non-null, so the caller guarantees that they are valid.
        let position = unsafe { reader.position() };
        let next = local_cluster()?.next_simple(position).map_err(|error| from_error(&error))?;
        let next = next.ok_or(libc::EAGAIN)?;
        // SAFETY: the pointers are non-null, so the caller guarantees that they are valid.
        unsafe { reader.write(&[next]) };
        Ok(0)
    })
}

/// The change that `which` selects, relative to `*transid`.
///
/// # Safety
/// As cluster_detailedtransition(3): the pointers are null, or readable and writable, `transinfo` for `bytes`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn cluster_detailedtransition(
    which: c_int,
    transid: *mut u64,
    bytes: c_int,
    transinfo: *mut TransInfo,
) -> c_int {
    guard(-1, || {
        let reader = TransitionOutput::new(transid, bytes, transinfo)?;
        let all = [
            TransitionSelector::This,
            TransitionSelector::Next,
            TransitionSelector::Previous,
            TransitionSelector::First,
            TransitionSelector::Last,
        ];
        let which = usize::try_from(which).ok().and_then(|which| all.get(which)).ok_or(EINVAL)?;
        // SAFETY: the pointers are non-null, so the caller guarantees that they are valid.
        let position = unsafe { reader.position() };
        let found = local_cluster()?.transition(*which, position).map_err(|error| match (error, which) {
            (Error::NoTransition, TransitionSelector::Next) => libc::EAGAIN,
            (error, _) => from_error(&error),
        })?;
        // SAFETY: the pointers are non-null, so the caller guarantees that they are valid.
        unsafe { reader.write(&[found]) };
        Ok(0)
    })
}

/// Waits for changes after `*transid`. Returns their number, or 0 on a timeout.
///
/// # Safety
/// As cluster_waittransition(3): the pointers are null, or readable and writable, `transinfo` for `count` structures of `bytes`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn cluster_waittransition(
    transid: *mut u64,
    detailed: c_int,
    timeout_ms: c_int,
    count: c_int,
    bytes: c_int,
    transinfo: *mut TransInfo,
) -> c_int {
    guard(-1, || {
        let reader = TransitionOutput::new(transid, bytes, transinfo)?;
        if !(0..=1).contains(&detailed) || count < 1 {
            return Err(EINVAL);
        }
        let most = usize::try_from(count.min(CHANGES_MAX)).map_err(|_| EINVAL)?;
        let limit = u64::try_from(timeout_ms).ok().map(Duration::from_millis);
        // SAFETY: the pointers are non-null, so the caller guarantees that they are valid.
        let position = unsafe { reader.position() };
        let changes = local_cluster()?
            .wait(position, detailed == 0, most, limit)
            .map_err(|error| from_error(&error))?;
        // SAFETY: the pointers are non-null, so the caller guarantees that they are valid; there are at most `count` changes.
        unsafe { reader.write(&changes) };
        Ok(c_int::try_from(changes.len()).unwrap_or(c_int::MAX))
    })
}
