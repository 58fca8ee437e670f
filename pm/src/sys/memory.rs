//! The memory of this process.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};

/// Lets all threads allocate from two heaps, not from one each: what each has freed serves the others. To be called before there are others.
pub fn share_heaps() {
    #[cfg(target_env = "gnu")]
    // SAFETY: mallopt(3) takes two numbers; there is one thread.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 2);
    }
}

/// Lets the allocator keep what a stream has freed, for its next pieces. Given back to the kernel each time, every page of a stream costs a fault.
pub fn keep_for_streams() {
    static IS_KEPT: AtomicBool = AtomicBool::new(false);
    if IS_KEPT.swap(true, Ordering::Relaxed) {
        return;
    }
    #[cfg(target_env = "gnu")]
    // SAFETY: mallopt(3) takes two numbers. These are the two that free(3) adjusts itself, from any thread.
    unsafe {
        let crate::wire::Window { bytes, batch, .. } = crate::wire::Window::WIDE;
        libc::mallopt(libc::M_MMAP_THRESHOLD, 2 * batch as libc::c_int);
        libc::mallopt(libc::M_TRIM_THRESHOLD, (bytes + batch) as libc::c_int);
    }
}

/// Gives back to the kernel what was freed. The allocator keeps it otherwise, if something lives behind it. Takes a few milliseconds: for those who
/// have just let go of much.
pub fn give_back() {
    #[cfg(target_env = "gnu")]
    // SAFETY: malloc_trim(3) may be called at any time, from any thread.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Lets children that are forked from now on have this program's pages as they are here. The kernel gives a child no page tables for what it could read from
/// the file again, and each part of the program that it comes through then costs it a fault; unless a page of the mapping is the process's own.
///
/// # Errors
/// The kernel lets nobody write there. Nothing has changed then.
pub fn hand_down_program() -> io::Result<()> {
    let code: fn() -> io::Result<()> = hand_down_program;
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
        super::hand_down_program().unwrap();
        super::hand_down_program().unwrap();
    }
}
