//! Tuning of this process's allocator and page tables.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};

#[doc(hidden)]
pub use crate::compat::sys_memory::*;

/// Limits malloc to two arenas instead of one per thread, so that threads reuse each other's freed memory. Call it before
/// starting threads.
pub fn share_heaps() {
    #[cfg(target_env = "gnu")]
    // SAFETY: mallopt(3) takes two numbers; there is one thread.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 2);
    }
}

/// Makes the allocator retain freed stream buffers. If they were returned to the kernel, every page of a stream would cost a
/// fault.
pub fn keep_for_streams() {
    static IS_KEPT: AtomicBool = AtomicBool::new(false);
    if IS_KEPT.swap(true, Ordering::Relaxed) {
        return;
    }
    #[cfg(target_env = "gnu")]
    // SAFETY: mallopt(3) takes two numbers. These are the two that free(3) adjusts itself, from any thread.
    unsafe {
        let crate::wire::FlowWindow { bytes, batch, .. } = crate::wire::FlowWindow::WIDE;
        libc::mallopt(libc::M_MMAP_THRESHOLD, 2 * batch as libc::c_int);
        libc::mallopt(libc::M_TRIM_THRESHOLD, (bytes + batch) as libc::c_int);
    }
}

/// Returns freed heap memory to the kernel, which the allocator retains while later allocations are live. Takes a few
/// milliseconds; call it after freeing a lot.
pub fn trim_heap() {
    #[cfg(target_env = "gnu")]
    // SAFETY: malloc_trim(3) may be called at any time, from any thread.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Makes future children inherit the page tables of this program's code and constants. fork(2) skips them for a file mapping
/// without a private page, so the child would fault on each part that it touches.
///
/// # Errors
/// The kernel forbids the write. Nothing has changed then.
pub fn share_page_tables() -> io::Result<()> {
    let code: fn() -> io::Result<()> = share_page_tables;
    let constant: &'static str = "read only";
    let memory = File::options().read(true).write(true).open("/proc/self/mem")?;
    for place in [code as usize as u64, constant.as_ptr() as u64] {
        let mut byte = [0];
        memory.read_exact_at(&mut byte, place)?;
        memory.write_all_at(&byte, place)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_program_is_the_same_afterwards() {
        super::share_page_tables().unwrap();
        super::share_page_tables().unwrap();
    }
}
