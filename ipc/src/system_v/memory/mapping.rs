//! `shmat` and `shmdt` as the calls that the forwarder has their caller make.

use crate::system_v::wire::{Extent, Map, Unmap};
use pm::sys::ptrace::returning::ReturningThread;
use pm::system_v::SEGMENT_ADDRESSES;
use rustix::io::{Errno, Result};

const ALIGNMENT: u64 = 2 << 20;
const PLACES_MAX: usize = 16;

impl Map {
    /// From the arguments of `shmat`. The size is not known yet.
    pub fn new(thread: u32, wanted: u64, options: i32) -> Result<Map> {
        let has = |option| options & option != 0;
        let address = wanted - wanted % rustix::param::page_size() as u64;
        if address != wanted && !has(libc::SHM_RND) || address == 0 && has(libc::SHM_REMAP) {
            return Err(Errno::INVAL);
        }
        let placement = match wanted {
            0 => 0,
            _ if has(libc::SHM_REMAP) => libc::MAP_FIXED,
            _ => libc::MAP_FIXED_NOREPLACE,
        };
        let write = if has(libc::SHM_RDONLY) { 0 } else { libc::PROT_WRITE };
        let protection = libc::PROT_READ | write | if has(libc::SHM_EXEC) { libc::PROT_EXEC } else { 0 };
        Ok(Map {
            thread,
            extent: Extent { address, bytes: 0 },
            protection,
            flags: libc::MAP_SHARED | placement,
        })
    }

    /// `ssid` has made the trapped call return a descriptor of the segment's file.
    pub fn complete(&self, caller: &ReturningThread) -> Result<u64> {
        let (file, Extent { address, bytes }) = (caller.result()?, self.extent);
        // A call that aarch64 is about to restart has the id there.
        if file >> pm::system_v::NODE_SHIFT != 0 {
            return Ok(file);
        }
        let map = |address, flags| {
            caller.call(
                libc::SYS_mmap,
                &[address, bytes, self.protection as u64, (self.flags | flags) as u64, file, 0],
            )
        };
        let map_in_range = |_| {
            let offset = crate::sys::random().ok()? % (SEGMENT_ADDRESSES.end - SEGMENT_ADDRESSES.start);
            map(SEGMENT_ADDRESSES.start + offset - offset % ALIGNMENT, libc::MAP_FIXED_NOREPLACE).ok()
        };
        let places = if self.flags == libc::MAP_SHARED { PLACES_MAX } else { 0 };
        let mapped = (0..places).find_map(map_in_range).map_or_else(|| map(address, 0), Ok);
        let _ = caller.call(libc::SYS_close, &[file]);
        mapped.map_err(|errno| if errno == Errno::EXIST { Errno::INVAL } else { errno })
    }
}

impl Unmap {
    /// `ssid` has made the trapped call return 0.
    pub fn complete(&self, caller: &ReturningThread) -> Result<u64> {
        if caller.result() == Ok(0) {
            for extent in &self.extents {
                caller.call(libc::SYS_munmap, &[extent.address, extent.bytes])?;
            }
        }
        caller.result()
    }
}
