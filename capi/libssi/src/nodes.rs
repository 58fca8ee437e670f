//! The C entry points that query the cluster and its nodes.

#![allow(unsafe_code)]

use crate::errno::{from_error, guard};
use crate::layout::{NodeInfo, NodeNumber, copy_in, copy_out, size};
use admin::{ApiNodeState, Cluster};
use libc::{EINVAL, c_char, c_int};
use std::cell::RefCell;
use std::ffi::{CStr, CString};
use std::ptr::null_mut;

/// The only action of `clusternode_setinfo`.
const CLUSTERNODE_SETSTATE: c_int = 1;

thread_local! {
    /// The string that `cluster_name` last returned on this thread.
    static NAME: RefCell<CString> = RefCell::default();
}

/// The cluster that the program is in.
pub fn local_cluster() -> Result<Cluster, c_int> {
    Cluster::here().map_err(|error| from_error(&error))
}

/// Validates a node id from C.
pub fn number(value: NodeNumber) -> Result<u32, c_int> {
    u32::try_from(value).ok().filter(|number| *number > 0).ok_or(EINVAL)
}

/// 1 if the program is in a cluster, otherwise 0.
// SAFETY: no other symbol in a program linked to this library has this name.
#[unsafe(no_mangle)]
pub extern "C" fn cluster_ssiconfig() -> c_int {
    c_int::from(guard(false, || Ok(Cluster::here().is_ok())))
}

/// The cluster's name, or null on error.
// SAFETY: no other symbol in a program linked to this library has this name.
#[unsafe(no_mangle)]
pub extern "C" fn cluster_name() -> *mut c_char {
    guard(null_mut(), || {
        let name = local_cluster()?.name().map_err(|error| from_error(&error))?;
        let name = CString::new(name).map_err(|_| libc::EPROTO)?;
        NAME.with(|place| {
            *place.borrow_mut() = name;
            // The manual forbids the program to write to the string.
            Ok(place.borrow().as_ptr().cast_mut())
        })
    })
}

/// The largest possible node id.
// SAFETY: no other symbol in a program linked to this library has this name.
#[unsafe(no_mangle)]
pub extern "C" fn cluster_maxnodes() -> c_int {
    guard(-1, || {
        let most = local_cluster()?.nodes_max().map_err(|error| from_error(&error))?;
        Ok(c_int::try_from(most).unwrap_or(c_int::MAX))
    })
}

/// Lists the nodes that are UP, with the current transition, and returns their number.
///
/// # Safety
/// As cluster_membership(3): `transid` is null or writable; `membershiparray` is writable for `arraylength` elements.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn cluster_membership(
    transid: *mut u64,
    arraylength: c_int,
    membershiparray: *mut NodeNumber,
) -> c_int {
    guard(-1, || {
        let length = usize::try_from(arraylength).map_err(|_| EINVAL)?;
        if length > 0 && membershiparray.is_null() {
            return Err(EINVAL);
        }
        let membership = local_cluster()?.membership().map_err(|error| from_error(&error))?;
        let numbers = membership.up.iter().map(|id| NodeNumber::from(*id));
        for (at, number) in numbers.chain(std::iter::repeat(0)).take(length).enumerate() {
            // SAFETY: `at` is below `arraylength`, and the caller guarantees that many writable elements.
            unsafe { membershiparray.add(at).write(number) };
        }
        if !transid.is_null() {
            // SAFETY: `transid` is non-null, so the caller guarantees that it is writable.
            unsafe { transid.write(membership.transition.0) };
        }
        Ok(c_int::try_from(membership.up.len()).unwrap_or(c_int::MAX))
    })
}

/// The id of the node with this name.
///
/// # Safety
/// As cluster_getnodebyname(3): `nodename` is null or a C string.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn cluster_getnodebyname(nodename: *const c_char) -> NodeNumber {
    guard(-1, || {
        if nodename.is_null() {
            return Err(EINVAL);
        }
        // SAFETY: `nodename` is non-null, so the caller guarantees a C string.
        let name = unsafe { CStr::from_ptr(nodename) }.to_str().map_err(|_| EINVAL)?;
        let number = local_cluster()?.find(name).map_err(|error| from_error(&error))?;
        Ok(NodeNumber::from(number))
    })
}

/// The id of the node on which the program runs.
// SAFETY: no other symbol in a program linked to this library has this name.
#[unsafe(no_mangle)]
pub extern "C" fn clusternode_num() -> NodeNumber {
    guard(-1, || Ok(NodeNumber::from(local_cluster()?.number().map_err(|error| from_error(&error))?)))
}

/// 1 if the node is UP, 0 if it is not.
// SAFETY: no other symbol in a program linked to this library has this name.
#[unsafe(no_mangle)]
pub extern "C" fn clusternode_avail(nodenum: NodeNumber) -> c_int {
    guard(-1, || {
        let node = number(nodenum)?;
        Ok(c_int::from(local_cluster()?.is_up(node).map_err(|error| from_error(&error))?))
    })
}

/// Fills in the information about a node.
///
/// # Safety
/// As clusternode_info(3): `nodeinfo` is null, or writable for `bytes`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clusternode_info(
    nodenum: NodeNumber,
    bytes: c_int,
    nodeinfo: *mut NodeInfo,
) -> c_int {
    guard(-1, || {
        let bytes = size::<NodeInfo>(bytes)?;
        let node = number(nodenum)?;
        if nodeinfo.is_null() {
            return Err(EINVAL);
        }
        let info = local_cluster()?.node(node).map_err(|error| from_error(&error))?;
        // SAFETY: the caller guarantees `bytes` writable bytes, and the size was checked.
        unsafe { copy_out(&NodeInfo::from(&info), nodeinfo, bytes) };
        Ok(0)
    })
}

/// Requests a change of a node's state.
///
/// # Safety
/// As clusternode_setinfo(3): `nodeinfo` is null, or readable for `bytes`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clusternode_setinfo(
    nodenum: NodeNumber,
    action: c_int,
    bytes: c_int,
    nodeinfo: *const NodeInfo,
) -> c_int {
    guard(-1, || {
        size::<NodeInfo>(bytes)?;
        let node = number(nodenum)?;
        if nodeinfo.is_null() || action != CLUSTERNODE_SETSTATE {
            return Err(EINVAL);
        }
        // SAFETY: the caller guarantees `bytes` readable bytes, at least the structure's size, and all its fields are integers.
        let wanted = unsafe { copy_in(nodeinfo) }.state;
        let wanted = ApiNodeState::try_from(wanted).map_err(|_| EINVAL)?;
        local_cluster()?.set_state(node, wanted).map_err(|error| from_error(&error))?;
        Ok(0)
    })
}
