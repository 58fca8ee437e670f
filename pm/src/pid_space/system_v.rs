//! What the node view does for System V IPC: the ids that its filter traps, and the scope of keys. The `ipc` crate serves the calls.

use crate::sys::limits;
use crate::wire::ResourceLimit;
use base::NodeId;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::ffi::{CStr, CString};
use std::path::Path;

pub use crate::compat::system_v::*;

/// An id has its host's number from this bit on. With 0 there, it is node-local.
pub const NODE_SHIFT: u32 = 23;
const NODE_MAX: u32 = i32::MAX as u32 >> NODE_SHIFT;
/// The id of a cluster-wide segment also has this bit. The kernel reaches such indexes only with over 10,000 segments.
pub const SEGMENT_MARK: i32 = 1 << 14;
/// Where cluster-wide segments are attached, if the program leaves the choice: between the heap and other mappings. `shmdt` is trapped here.
pub const SEGMENT_ADDRESSES: std::ops::Range<u64> = 0x6800 << 32..0x6f00 << 32;
/// And below this address, where only programs place segments.
pub(crate) const CHOSEN_ADDRESSES_END: u64 = 0x400 << 32;
/// As a second argument, it has `shmdt` trapped for any address. [`PRELOAD`] passes it.
pub(crate) const DETACH_MARK: u32 = 0x5353_4944;
/// While this file exists beside the admin socket, all processes have cluster-wide keys.
pub const CLUSTER_KEYS_FILE: &str = "cluster-keys";
/// This soft `RLIMIT_RSS`, which Linux ignores, gives a process and its descendants on all nodes cluster-wide keys.
const CLUSTER_KEYS_LIMIT: u64 = 0x5353_4950 << 30;
/// In the node view: the library that tasks with cluster-wide keys preload.
pub const PRELOAD: &str = "/run/ssi/libssi-ipc.so";
/// The low byte of the shared filesystem's device number, where a node can choose it. Elsewhere [`PRELOAD`] puts it into ftok(3) keys.
pub const SHARED_DEVICE_BYTE: u8 = 0xc8;

/// Calls that are trapped for another node's id.
pub(crate) const USES: [libc::c_long; 4] =
    [libc::SYS_semtimedop, libc::SYS_semop, libc::SYS_msgsnd, libc::SYS_msgrcv];
/// Calls that are also trapped for the three commands that list objects: the command's argument, and the first of the three.
pub(crate) const CONTROLS: [(libc::c_long, u32, u32); 2] =
    [(libc::SYS_msgctl, 1, 11), (libc::SYS_semctl, 2, 18)];
/// Calls that are always trapped.
pub(crate) const GETS: [libc::c_long; 3] = [libc::SYS_msgget, libc::SYS_semget, libc::SYS_shmget];

/// In the node view: a directory that exists while a process has SEM_UNDO adjustments on other nodes.
pub fn undo_marker(pid: u32) -> String {
    format!("/run/ssi/undo/{pid}")
}

pub(crate) fn is_call(number: u32) -> bool {
    USES.into_iter()
        .chain(GETS)
        .chain([libc::SYS_shmat, libc::SYS_shmdt, libc::SYS_shmctl])
        .chain(CONTROLS.map(|(number, ..)| number))
        .any(|known| known == number.into())
}

/// The node's lowest id; `None` if its number does not fit.
pub fn first_id(node: NodeId) -> Option<u32> {
    (node.0 <= NODE_MAX).then_some(node.0 << NODE_SHIFT)
}

/// The node that an id names.
pub fn host_of(id: i32) -> Option<NodeId> {
    (id >> NODE_SHIFT > 0).then_some(NodeId(id.cast_unsigned() >> NODE_SHIFT))
}

/// Gives this process cluster-wide keys.
///
/// # Errors
/// EINVAL if it has a hard `RLIMIT_RSS`.
pub fn use_cluster_keys() -> std::io::Result<()> {
    Ok(setrlimit(Resource::Rss, Rlimit { current: Some(CLUSTER_KEYS_LIMIT), ..getrlimit(Resource::Rss) })?)
}

/// Whether a thread in the caller's pid namespace has cluster-wide keys. `run_dir` has the admin socket.
pub fn has_cluster_keys(thread: u32, run_dir: &Path) -> bool {
    run_dir.join(CLUSTER_KEYS_FILE).exists() || has_own_cluster_keys(thread)
}

/// Whether it has them from [`use_cluster_keys`].
pub fn has_own_cluster_keys(thread: u32) -> bool {
    limits::one(thread, libc::RLIMIT_RSS).as_ref().is_some_and(is_opt_in)
}

pub(crate) fn has_opted_in(limits: &str) -> bool {
    limits::in_text(limits).iter().any(is_opt_in)
}

/// For the limits of a task whose client the daemon cannot inspect, as one outside a local cluster.
pub fn opt_in() -> ResourceLimit {
    ResourceLimit { resource: libc::RLIMIT_RSS, soft: CLUSTER_KEYS_LIMIT, hard: u64::MAX }
}

fn is_opt_in(limit: &ResourceLimit) -> bool {
    (limit.resource, limit.soft) == (libc::RLIMIT_RSS, CLUSTER_KEYS_LIMIT)
}

/// In the node view: adds [`PRELOAD`] to the environment of a task that is about to start with cluster-wide keys.
pub(crate) fn add_preload(environment: &mut Vec<&CStr>, limits: &[ResourceLimit]) {
    const NAME: &[u8] = b"LD_PRELOAD=";
    if !limits.iter().any(is_opt_in) && !Path::new("/run/ssi/admin").join(CLUSTER_KEYS_FILE).exists() {
        return;
    }
    let earlier = environment.iter().find_map(|variable| variable.to_bytes().strip_prefix(NAME));
    let mut libraries = Vec::from_iter(earlier.unwrap_or_default().split(|byte| b": ".contains(byte)));
    libraries.retain(|library| !library.is_empty() && *library != PRELOAD.as_bytes());
    // It comes last, so that fakeroot's library calls it.
    libraries.push(PRELOAD.as_bytes());
    if let Ok(variable) = CString::new([NAME, &libraries.join(&b':')].concat()) {
        environment.retain(|variable| !variable.to_bytes().starts_with(NAME));
        environment.push(Box::leak(variable.into_boxed_c_str()));
    }
}
