//! The C entry points that lock, convert, unlock, cancel and purge.

#![allow(unsafe_code)]

use crate::errno::fail;
use crate::flags::{self, CANCEL, CONVERT, WAIT};
use crate::lksb::{Lksb, LksbPtr};
use crate::registry::{default_handle, find, open_default};
use crate::space::{CallKind, Callback, CallbackArg, Callbacks, Handle, OpenLockspace, PendingCall};
use crate::wait_result;
use dlm::client::status;
use dlm::client::wire::{self, Operation, Purge};
use dlm::{Flags, NAME_BYTES_MAX};
use libc::{c_int, c_uint, c_void};
use std::ptr::null_mut;

/// Callback addresses in the first page are placeholders: programs that adopt a lock pass 1, because Linux refuses null.
const PLACEHOLDERS_END: usize = 4_096;

/// The arguments common to the `dlm_*lock*` functions.
struct LockArguments {
    mode: u32,
    lksb: *mut Lksb,
    flags: u32,
    name: *const c_void,
    name_length: c_uint,
    parent: u32,
    ast: Option<Callback>,
    argument: *mut c_void,
    bast: Option<Callback>,
    range: *mut c_void,
    transaction: u64,
    /// In hundredths of a second; 0 for none.
    timeout: u64,
}

/// # Safety
/// As for `dlm_lock`: pointers are null or valid, the status block until the completion.
unsafe fn lock(space: &OpenLockspace, arguments: &LockArguments) -> Result<(), c_int> {
    let (mode, parent, given) = (arguments.mode, arguments.parent, Flags(arguments.flags));
    if !arguments.range.is_null() {
        return Err(libc::ENOSYS);
    }
    // SAFETY: the caller keeps `lksb` valid until the completion.
    let block = unsafe { LksbPtr::new(arguments.lksb) }.ok_or(libc::EINVAL)?;
    if given.has(Flags::VALBLK) && !block.has_value() {
        return Err(libc::EINVAL);
    }
    let (waits, is_conversion) = (given.has(WAIT), given.has(CONVERT));
    let name = if is_conversion {
        Vec::new()
    } else {
        // SAFETY: the caller guarantees that `name` is null or has `name_length` bytes.
        unsafe { name(arguments.name, arguments.name_length) }?
    };
    // Set before the call can be refused, so that the block never shows an earlier success.
    block.set_status(status::IN_PROGRESS);
    if !waits && arguments.ast.is_none() {
        return Err(libc::EINVAL);
    }
    let Flags(flags) = flags::lock_flags(given, mode)?;
    let timeout_ms = if given.has(Flags::TIMEOUT) { arguments.timeout.saturating_mul(10) } else { 0 };
    let what = if is_conversion {
        let value = block.value().filter(|_| given.has(Flags::VALBLK));
        let value = value.map(|value| value.to_vec()).unwrap_or_default();
        Operation::Convert(wire::Convert { lkid: block.lkid(), mode, flags, value, timeout_ms })
    } else {
        let transaction = arguments.transaction;
        Operation::Lock(wire::Lock { name: name.clone(), mode, flags, parent, timeout_ms, transaction })
    };
    let is_function = |callback: &Callback| *callback as usize >= PLACEHOLDERS_END;
    let callbacks = Callbacks {
        ast: arguments.ast.filter(|_| !waits).filter(is_function),
        ast_argument: CallbackArg(arguments.argument),
        bast: arguments.bast.filter(is_function),
        bast_argument: CallbackArg(arguments.argument),
        block: Some(block),
    };
    let is_adoption = Flags(flags).has(Flags::ORPHAN);
    let kind = if is_adoption { CallKind::Adopt } else { CallKind::Lock };
    let request = || {
        let (tag, _) =
            space.begin(what, PendingCall { kind, lkid: 0, callbacks, is_awaited: waits || is_adoption })?;
        if is_adoption {
            space.wait_for(tag);
            return if block.status() == status::OK { Ok(()) } else { Err(block.status().cast_signed()) };
        }
        if waits {
            space.wait_for(tag);
            return wait_result::result(Some(block));
        }
        Ok(())
    };
    match &space.claims {
        Some(_) if !waits && !is_adoption => Err(libc::ENOSYS),
        Some(claims) => claims.lock(block, &name, mode, request),
        None => request(),
    }
}

/// # Safety
/// `name` is null, or `length` bytes can be read there.
unsafe fn name(name: *const c_void, length: c_uint) -> Result<Vec<u8>, c_int> {
    let length = usize::try_from(length).map_err(|_| libc::EINVAL)?;
    if name.is_null() || length > NAME_BYTES_MAX {
        return Err(libc::EINVAL);
    }
    // SAFETY: `name` is non-null, so the caller guarantees `length` readable bytes.
    Ok(unsafe { std::slice::from_raw_parts(name.cast::<u8>(), length) }.to_vec())
}

/// # Safety
/// As for `dlm_unlock`: the status block is null, or valid until the completion.
unsafe fn unlock(
    space: &OpenLockspace,
    lkid: u32,
    flags: u32,
    lksb: *mut Lksb,
    argument: *mut c_void,
) -> Result<(), c_int> {
    if lkid == 0 {
        return Err(libc::EINVAL);
    }
    // SAFETY: the caller keeps `lksb` valid until the completion.
    let block = unsafe { LksbPtr::new(lksb) };
    let is_awaited = Flags(flags).has(WAIT);
    let flags = flags::unlock_flags(Flags(flags))?;
    let argument = CallbackArg(argument);
    let callbacks =
        Callbacks { ast: None, ast_argument: argument, bast: None, bast_argument: argument, block };
    if flags.has(CANCEL) {
        return cancel(
            space,
            Operation::Cancel(lkid),
            PendingCall { kind: CallKind::Cancel, lkid, callbacks, is_awaited },
        );
    }
    let value = block.and_then(LksbPtr::value).filter(|_| flags.has(Flags::VALBLK));
    // Drop VALBLK if there is no value block to write.
    let Flags(flags) = if value.is_none() { flags.without(Flags::VALBLK) } else { flags };
    let value = value.map(|value| value.to_vec()).unwrap_or_default();
    block.inspect(|block| block.set_status(status::IN_PROGRESS));
    let what = Operation::Unlock(wire::Unlock { lkid, flags, value });
    match space.begin(what, PendingCall { kind: CallKind::Unlock, lkid, callbacks, is_awaited }) {
        Ok((tag, _)) if is_awaited => {
            space.wait_for(tag);
            wait_result::result(block)?;
            space.claims.iter().try_for_each(|claims| claims.unlocked(lkid))
        }
        Ok(_) => Ok(()),
        Err(libc::EINPROGRESS) => Err(libc::EBUSY),
        Err(error) => Err(error),
    }
}

/// Cancels a wait, whose own completion reports the result. EBUSY is not an error: the request was granted meanwhile.
fn cancel(space: &OpenLockspace, what: Operation, pending_call: PendingCall) -> Result<(), c_int> {
    match space.begin(what, pending_call) {
        Ok((tag, _)) if pending_call.is_awaited => {
            space.wait_for(tag);
            wait_result::result(pending_call.callbacks.block)
        }
        Ok(_) | Err(libc::EBUSY) => Ok(()),
        Err(error) => Err(error),
    }
}

fn outcome(result: Result<(), c_int>) -> c_int {
    result.map_or_else(fail, |()| 0)
}

/// Requests or converts a lock.
///
/// # Safety
/// As dlm_ls_lockx(3): `lksb` is valid until the completion, `name` has `namelen` bytes, `xid` and `timeout` are null or valid.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dlm_ls_lockx(
    ls: Handle,
    mode: u32,
    lksb: *mut Lksb,
    flags: u32,
    name: *const c_void,
    namelen: c_uint,
    parent: u32,
    astaddr: Option<Callback>,
    astarg: *mut c_void,
    bastaddr: Option<Callback>,
    xid: *mut u64,
    timeout: *mut u64,
) -> c_int {
    // SAFETY: the caller guarantees that `xid` and `timeout` are null or valid.
    let number = |number: *mut u64| if number.is_null() { 0 } else { unsafe { number.read_unaligned() } };
    let arguments = LockArguments {
        mode,
        lksb,
        flags,
        name,
        name_length: namelen,
        parent,
        ast: astaddr,
        argument: astarg,
        bast: bastaddr,
        range: null_mut(),
        transaction: number(xid),
        timeout: number(timeout),
    };
    // SAFETY: the pointers satisfy this function's safety contract.
    outcome(find(ls).and_then(|space| unsafe { lock(&space, &arguments) }))
}

/// Requests or converts a lock in a lockspace.
///
/// # Safety
/// As dlm_ls_lock(3): `lksb` is valid until the completion, `name` has `namelen` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dlm_ls_lock(
    ls: Handle,
    mode: u32,
    lksb: *mut Lksb,
    flags: u32,
    name: *const c_void,
    namelen: c_uint,
    parent: u32,
    astaddr: Option<Callback>,
    astarg: *mut c_void,
    bastaddr: Option<Callback>,
    range: *mut c_void,
) -> c_int {
    let arguments = LockArguments {
        mode,
        lksb,
        flags,
        name,
        name_length: namelen,
        parent,
        ast: astaddr,
        argument: astarg,
        bast: bastaddr,
        range,
        transaction: 0,
        timeout: 0,
    };
    // SAFETY: the pointers satisfy this function's safety contract.
    outcome(find(ls).and_then(|space| unsafe { lock(&space, &arguments) }))
}

/// Requests or converts a lock in a lockspace, and waits for the completion.
///
/// # Safety
/// As dlm_ls_lock_wait(3): `lksb` is valid, `name` has `namelen` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dlm_ls_lock_wait(
    ls: Handle,
    mode: u32,
    lksb: *mut Lksb,
    flags: u32,
    name: *const c_void,
    namelen: c_uint,
    parent: u32,
    bastarg: *mut c_void,
    bastaddr: Option<Callback>,
    range: *mut c_void,
) -> c_int {
    let flags = flags | WAIT.0;
    // SAFETY: the pointers satisfy this function's safety contract.
    unsafe { dlm_ls_lock(ls, mode, lksb, flags, name, namelen, parent, None, bastarg, bastaddr, range) }
}

/// Requests or converts a lock in the default lockspace.
///
/// # Safety
/// As dlm_lock(3): `lksb` is valid until the completion, `name` has `namelen` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dlm_lock(
    mode: u32,
    lksb: *mut Lksb,
    flags: u32,
    name: *const c_void,
    namelen: c_uint,
    parent: u32,
    astaddr: Option<Callback>,
    astarg: *mut c_void,
    bastaddr: Option<Callback>,
    range: *mut c_void,
) -> c_int {
    match default_handle() {
        // SAFETY: the pointers satisfy this function's safety contract.
        Ok(ls) => unsafe {
            dlm_ls_lock(ls, mode, lksb, flags, name, namelen, parent, astaddr, astarg, bastaddr, range)
        },
        Err(error) => fail(error),
    }
}

/// Requests or converts a lock in the default lockspace, and waits for the completion.
///
/// # Safety
/// As dlm_lock_wait(3): `lksb` is valid, `name` has `namelen` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dlm_lock_wait(
    mode: u32,
    lksb: *mut Lksb,
    flags: u32,
    name: *const c_void,
    namelen: c_uint,
    parent: u32,
    bastarg: *mut c_void,
    bastaddr: Option<Callback>,
    range: *mut c_void,
) -> c_int {
    let flags = flags | WAIT.0;
    // SAFETY: the pointers satisfy this function's safety contract.
    unsafe { dlm_lock(mode, lksb, flags, name, namelen, parent, None, bastarg, bastaddr, range) }
}

/// Releases a lock, or cancels its pending request.
///
/// # Safety
/// As dlm_ls_unlock(3): `lksb` is null, or valid until the completion.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dlm_ls_unlock(
    ls: Handle,
    lkid: u32,
    flags: u32,
    lksb: *mut Lksb,
    astarg: *mut c_void,
) -> c_int {
    // SAFETY: `lksb` satisfies this function's safety contract.
    outcome(find(ls).and_then(|space| unsafe { unlock(&space, lkid, flags, lksb, astarg) }))
}

/// Unlocks or cancels, and waits for the completion.
///
/// # Safety
/// As dlm_ls_unlock_wait(3): `lksb` is null or valid.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dlm_ls_unlock_wait(ls: Handle, lkid: u32, flags: u32, lksb: *mut Lksb) -> c_int {
    // SAFETY: `lksb` satisfies this function's safety contract.
    unsafe { dlm_ls_unlock(ls, lkid, flags | WAIT.0, lksb, null_mut()) }
}

/// Unlocks or cancels in the default lockspace.
///
/// # Safety
/// As dlm_unlock(3): `lksb` is null, or valid until the completion.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dlm_unlock(lkid: u32, flags: u32, lksb: *mut Lksb, astarg: *mut c_void) -> c_int {
    match open_default() {
        // SAFETY: `lksb` satisfies this function's safety contract.
        Some(ls) => unsafe { dlm_ls_unlock(ls, lkid, flags, lksb, astarg) },
        None => fail(libc::ENOTCONN),
    }
}

/// Unlocks or cancels in the default lockspace, and waits for the completion.
///
/// # Safety
/// As dlm_unlock_wait(3): `lksb` is null or valid.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dlm_unlock_wait(lkid: u32, flags: u32, lksb: *mut Lksb) -> c_int {
    // SAFETY: `lksb` satisfies this function's safety contract.
    unsafe { dlm_unlock(lkid, flags | WAIT.0, lksb, null_mut()) }
}

/// Fails a lock's pending request with EDEADLK.
///
/// # Safety
/// `ls` may be any value; an invalid handle is refused.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dlm_ls_deadlock_cancel(ls: Handle, lkid: u32, _flags: u32) -> c_int {
    let none = CallbackArg(null_mut());
    let callbacks = Callbacks { ast: None, ast_argument: none, bast: None, bast_argument: none, block: None };
    let pending_call = PendingCall { kind: CallKind::Cancel, lkid, callbacks, is_awaited: false };
    outcome(find(ls).and_then(|space| match lkid {
        0 => Err(libc::EINVAL),
        lkid => cancel(&space, Operation::DeadlockCancel(lkid), pending_call),
    }))
}

/// Drops the orphans of a process on a node, or all locks of this handle.
///
/// # Safety
/// `ls` may be any value; an invalid handle is refused.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dlm_ls_purge(ls: Handle, nodeid: c_int, pid: c_int) -> c_int {
    let (Ok(node), Ok(pid)) = (u32::try_from(nodeid), u32::try_from(pid)) else { return fail(libc::EINVAL) };
    outcome(find(ls).and_then(|space| space.call(Operation::Purge(Purge { node, pid })).map(drop)))
}
