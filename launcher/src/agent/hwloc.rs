//! Reads the node's topology with hwloc 2. The library is loaded at run time, so nodes start without it.
#![allow(unsafe_code)]

use super::Error;
use crate::binding::{Cpus, L1_CACHES, L2_CACHES, Topology, TopologyLevel};
use libloading::Library;
use std::ffi::{c_int, c_uint, c_void};

type HwlocPointer = *mut c_void;

/// `struct hwloc_obj` up to its `cpuset`.
#[repr(C)]
struct HwlocObject {
    kind: c_int,
    subtype: HwlocPointer,
    os_index: c_uint,
    name: HwlocPointer,
    total_memory: u64,
    attributes: HwlocPointer,
    depth: c_int,
    logical_index: c_uint,
    cousins_and_parent: [HwlocPointer; 3],
    sibling_rank: c_uint,
    siblings: [HwlocPointer; 2],
    arity: c_uint,
    children: [HwlocPointer; 3],
    symmetric_subtree: c_int,
    memory_arity: c_uint,
    memory_child: HwlocPointer,
    io_arity: c_uint,
    io_child: HwlocPointer,
    misc_arity: c_uint,
    misc_child: HwlocPointer,
    cpuset: HwlocPointer,
}

/// The `hwloc_obj_type_t` of each level.
const TYPES: [(usize, c_int); 7] = [
    (TopologyLevel::Package as usize, 1),
    (TopologyLevel::Core as usize, 2),
    (TopologyLevel::Thread as usize, 3),
    (L1_CACHES, 4),
    (L2_CACHES, 5),
    (TopologyLevel::L3Cache as usize, 6),
    (TopologyLevel::Numa as usize, 13),
];

/// The topology, and whether it is this machine's: `HWLOC_SYNTHETIC` and `HWLOC_XMLFILE` describe another.
pub fn load() -> Result<(Topology, bool), Error> {
    read().map_err(Error::NoHwloc)?.ok_or(Error::Topology)
}

fn read() -> Result<Option<(Topology, bool)>, libloading::Error> {
    // SAFETY: the signatures and the layout of `HwlocObject` are those of the ABI with soname 15. Objects are read
    // only while the topology lives, and the library outlives all its symbols.
    unsafe {
        let library = Library::new("libhwloc.so.15")?;
        let init = library.get::<unsafe extern "C" fn(*mut HwlocPointer) -> c_int>("hwloc_topology_init")?;
        let load = library.get::<unsafe extern "C" fn(HwlocPointer) -> c_int>("hwloc_topology_load")?;
        let destroy = library.get::<unsafe extern "C" fn(HwlocPointer)>("hwloc_topology_destroy")?;
        let is_real =
            library.get::<unsafe extern "C" fn(HwlocPointer) -> c_int>("hwloc_topology_is_thissystem")?;
        let depth_of =
            library.get::<unsafe extern "C" fn(HwlocPointer, c_int) -> c_int>("hwloc_get_type_depth")?;
        let object_at = library
            .get::<unsafe extern "C" fn(HwlocPointer, c_int, c_uint) -> *const HwlocObject>(
                "hwloc_get_obj_by_depth",
            )?;
        let next_bit =
            library.get::<unsafe extern "C" fn(HwlocPointer, c_int) -> c_int>("hwloc_bitmap_next")?;
        let mut handle = std::ptr::null_mut();
        if init(&raw mut handle) != 0 || load(handle) != 0 {
            return Ok(None);
        }
        let cpus = |object: &HwlocObject| -> Cpus {
            let bits = std::iter::successors(Some(-1), |bit| Some(next_bit(object.cpuset, *bit)));
            bits.skip(1).map_while(|bit| u32::try_from(bit).ok()).collect()
        };
        let mut topology = Topology::default();
        for (level, kind) in TYPES {
            let depth = depth_of(handle, kind);
            topology.0[level] =
                (0..).map_while(|index| object_at(handle, depth, index).as_ref()).map(cpus).collect();
        }
        let is_real = is_real(handle) != 0;
        destroy(handle);
        Ok(Some((topology, is_real)))
    }
}
