//! This process's open lockspaces: by handle, by descriptor, and the default one.
//!
//! Invariant: a valid handle is the address of a registered lockspace. Any other pointer is rejected.

use crate::errno;
use crate::space::{Handle, OpenLockspace};
use dlm::client::wire::Open;
use libc::c_int;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::os::fd::RawFd;
use std::sync::Arc;

/// The lockspace of the functions that take no handle, such as `dlm_lock`.
const DEFAULT_NAME: &[u8] = b"default";
/// The default lockspace's permissions, if this process creates it.
const DEFAULT_MODE: u32 = 0o600;

struct LockspaceRegistry {
    spaces: BTreeMap<usize, Arc<OpenLockspace>>,
    default: Option<usize>,
}

static REGISTRY: Mutex<LockspaceRegistry> =
    Mutex::new(LockspaceRegistry { spaces: BTreeMap::new(), default: None });

/// The open lockspace with this handle.
///
/// # Errors
/// ENOTCONN for a null handle, EINVAL for an unknown one.
pub fn find(handle: Handle) -> Result<Arc<OpenLockspace>, c_int> {
    if handle.is_null() {
        return Err(libc::ENOTCONN);
    }
    REGISTRY.lock().spaces.get(&handle.addr()).cloned().ok_or(libc::EINVAL)
}

/// The open lockspace with this descriptor.
///
/// # Errors
/// EBADF.
pub fn find_fd(fd: RawFd) -> Result<Arc<OpenLockspace>, c_int> {
    REGISTRY.lock().spaces.values().find(|space| space.fd() == fd).cloned().ok_or(libc::EBADF)
}

/// Registers a newly opened lockspace and returns its handle.
pub fn add(space: Arc<OpenLockspace>) -> Handle {
    let handle = Arc::as_ptr(&space);
    REGISTRY.lock().spaces.insert(handle.addr(), space);
    handle.cast_mut().cast()
}

/// Opens a lockspace. On failure, sets `errno` and returns null.
pub fn open(open: Open) -> Handle {
    match OpenLockspace::open(open) {
        Ok(space) => add(Arc::new(space)),
        Err(error) => {
            errno::set(error);
            std::ptr::null_mut()
        }
    }
}

fn default_open_call(create: bool) -> Open {
    Open {
        name: DEFAULT_NAME.to_vec(),
        create,
        exclusive: false,
        mode: DEFAULT_MODE,
        pid: std::process::id(),
        keeps: true,
    }
}

/// The default lockspace, opened when it is first needed.
///
/// # Errors
/// An `errno`.
pub fn default_space() -> Result<Arc<OpenLockspace>, c_int> {
    let mut registry = REGISTRY.lock();
    if let Some(space) = registry.default.and_then(|key| registry.spaces.get(&key)) {
        return Ok(Arc::clone(space));
    }
    let opened = OpenLockspace::open(default_open_call(false)).or_else(|error| match error {
        libc::ENOENT => OpenLockspace::open(default_open_call(true)),
        error => Err(error),
    });
    let space = Arc::new(opened?);
    let key = Arc::as_ptr(&space).addr();
    registry.spaces.insert(key, Arc::clone(&space));
    registry.default = Some(key);
    Ok(space)
}

/// The default lockspace's handle; it is opened when it is first needed.
///
/// # Errors
/// An `errno`.
pub fn default_handle() -> Result<Handle, c_int> {
    default_space().map(|space| Arc::as_ptr(&space).cast_mut().cast())
}

/// The default lockspace's handle, if it is open.
pub fn open_default() -> Option<Handle> {
    let registry = REGISTRY.lock();
    let space = registry.spaces.get(&registry.default?)?;
    Some(Arc::as_ptr(space).cast_mut().cast())
}

/// Unregisters and returns the default lockspace, if it is open.
pub fn take_default() -> Option<Arc<OpenLockspace>> {
    let mut registry = REGISTRY.lock();
    let key = registry.default.take()?;
    registry.spaces.remove(&key)
}

/// Unregisters a lockspace, which invalidates its handle.
///
/// # Errors
/// As [`find`].
pub fn close(handle: Handle) -> Result<Arc<OpenLockspace>, c_int> {
    let space = find(handle)?;
    let mut registry = REGISTRY.lock();
    registry.spaces.remove(&handle.addr());
    if registry.default == Some(handle.addr()) {
        registry.default = None;
    }
    Ok(space)
}
