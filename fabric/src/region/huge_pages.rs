//! Maps a memory file in huge pages, which disks, sockets and RDMA devices handle at a fraction of the cost.
#![allow(unsafe_code)]

use rustix::mm::{MapFlags, ProtFlags, mmap, mmap_anonymous, munmap};
use std::io;
use std::os::fd::OwnedFd;

const HUGE_BYTES: usize = 2 << 20;
/// From Linux 6.1 on. It works although huge pages for shared memory are off by default.
const MADV_COLLAPSE: i32 = 25;

/// Maps the first `length` bytes of a new file. The pages stay small where the kernel has no huge ones.
pub(super) fn map(file: &OwnedFd, length: usize) -> io::Result<*mut u8> {
    let length = length.next_multiple_of(rustix::param::page_size());
    let (access, flags) = (ProtFlags::READ | ProtFlags::WRITE, MapFlags::SHARED | MapFlags::FIXED);
    // SAFETY: all calls stay within the addresses that the first one reserves, to which nothing else refers yet.
    unsafe {
        let reserved =
            mmap_anonymous(std::ptr::null_mut(), length + HUGE_BYTES, ProtFlags::empty(), MapFlags::PRIVATE)?;
        let skipped = reserved.addr().wrapping_neg() % HUGE_BYTES;
        let start = mmap(reserved.byte_add(skipped), length, access, flags, file, 0)
            .inspect_err(|_| _ = munmap(reserved, length + HUGE_BYTES))?;
        let _ = munmap(reserved, skipped);
        let _ = munmap(start.byte_add(length), HUGE_BYTES - skipped);
        for page in (0..length / HUGE_BYTES).map(|index| start.byte_add(index * HUGE_BYTES)) {
            // The kernel does not collapse a range without any page.
            page.cast::<u8>().write_volatile(0);
            libc::madvise(page, HUGE_BYTES, MADV_COLLAPSE);
        }
        Ok(start.cast())
    }
}
