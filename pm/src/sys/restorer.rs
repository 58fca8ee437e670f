//! Replaces this process's memory and registers with a process image.
//!
//! A list of system calls, and the few instructions that run it, are placed in a *trampoline* at addresses that neither the old
//! nor the new process uses. The new process unmaps it.
//!
//! ```text
//!  unmap all but the kernel's mappings -> move those -> map the image -> receive its contents -> protect -> jump to its entry
//! ```
#![allow(unsafe_code)]
#![cfg_attr(not(target_arch = "x86_64"), allow(dead_code, reason = "only x86-64 restores images"))]

use crate::wire::image::{Image, Mapping};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};

#[doc(hidden)]
pub use crate::compat::sys_restorer::*;

/// One system call of the list: number, six arguments, whether to check the result, and the expected result.
type SyscallStep = [u64; 9];

const PAGE: u64 = 4_096;
/// The upper bound of user addresses.
const ADDRESSES_END: u64 = 0x7fff_ffff_f000;
/// The search for a trampoline address starts between the usual locations of programs and libraries.
const TRAMPOLINE_FIRST: u64 = 0x1000_0000_0000;
const TRAMPOLINE_STEP: u64 = 0x10_0000_0000;
/// Bytes received by one call.
const RECEIVED_MAX: u64 = 1 << 30;

/// Takes over a descriptor that this process was started with.
pub fn inherited_descriptor(number: RawFd) -> Option<OwnedFd> {
    // SAFETY: fcntl takes integers; an open descriptor that was passed to this program has no other owner.
    unsafe { (libc::fcntl(number, libc::F_GETFD) >= 0).then(|| OwnedFd::from_raw_fd(number)) }
}

/// Moves an open file to descriptor `number`, closing whatever had that number.
///
/// # Errors
/// dup3(2).
pub fn rename_descriptor(file: OwnedFd, number: u32, flags: u32) -> Result<(), Errno> {
    let number = i32::try_from(number).map_err(|_| Errno::BADF)?;
    if file.as_raw_fd() == number {
        std::mem::forget(file);
        return Ok(());
    }
    // SAFETY: dup3 takes integers. The restorer's only descriptor above the standard streams is the channel, which is never the
    // target.
    let done = unsafe { libc::dup3(file.as_raw_fd(), number, flags as i32 & libc::O_CLOEXEC) };
    if done < 0 { Err(last()) } else { Ok(()) }
}

fn last() -> Errno {
    Errno::from_io_error(&io::Error::last_os_error()).unwrap_or(Errno::IO)
}

/// The contents of `part`, a kernel-provided code mapping of this process.
pub fn kernel_code(part: &Mapping) -> Vec<u8> {
    let mut code = vec![0; part.length as usize];
    let memory = File::open("/run/ssi/localproc/self/mem");
    let read =
        memory.and_then(|memory| std::os::unix::fs::FileExt::read_exact_at(&memory, &mut code, part.start));
    if read.is_ok() { code } else { Vec::new() }
}

/// An address range that is free both here and in the image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trampoline {
    start: u64,
    length: u64,
}

impl Trampoline {
    /// Finds room for the call list, its code, and the kernel's mappings while they are moved.
    pub fn find(image: &[Mapping], own: &[Mapping]) -> Option<Trampoline> {
        let kernel: u64 = own.iter().filter(|part| !part.kernel.is_empty()).map(|part| part.length).sum();
        // The call list has a few steps for each mapping and page run, so 1 GiB is ample; unused addresses cost nothing.
        let length = (1 << 30) + kernel;
        let is_free = |start: u64| {
            let mut parts = image.iter().chain(own);
            parts.all(|part| part.start >= start + length || part.start.saturating_add(part.length) <= start)
        };
        let mut places = (TRAMPOLINE_FIRST..ADDRESSES_END / 2).step_by(TRAMPOLINE_STEP as usize);
        places.find(|start| is_free(*start)).map(|start| Trampoline { start, length })
    }
}

#[cfg(target_arch = "x86_64")]
mod code {
    //! The code that runs the call list. It must not use a stack, which is unmapped.

    std::arch::global_asm!(
        ".hidden ssi_vessel_code",
        ".globl ssi_vessel_code",
        ".hidden ssi_vessel_code_end",
        ".globl ssi_vessel_code_end",
        // rdi: first step, rsi: behind the last, rdx: four numbers for the image's entry, then the entry itself.
        "ssi_vessel_code:",
        "mov r12, rdi",
        "mov r13, rsi",
        "mov r14, rdx",
        "2:",
        "cmp r12, r13",
        "jae 4f",
        "mov rax, [r12]",
        "mov rdi, [r12 + 8]",
        "mov rsi, [r12 + 16]",
        "mov rdx, [r12 + 24]",
        "mov r10, [r12 + 32]",
        "mov r8, [r12 + 40]",
        "mov r9, [r12 + 48]",
        "syscall",
        "cmp qword ptr [r12 + 56], 0",
        "je 3f",
        "cmp rax, [r12 + 64]",
        "jne 5f",
        "3:",
        "add r12, 72",
        "jmp 2b",
        "4:",
        "mov rdi, [r14]",
        "mov rsi, [r14 + 8]",
        "mov rdx, [r14 + 16]",
        "mov rcx, [r14 + 24]",
        "jmp [r14 + 32]",
        // write(channel, errno), exit_group(255).
        "5:",
        "neg eax",
        "mov [r14], eax",
        "mov rdi, [r14 + 8]",
        "mov rsi, r14",
        "mov edx, 4",
        "mov eax, 1",
        "syscall",
        "mov edi, 255",
        "mov eax, 231",
        "syscall",
        "ud2",
        "ssi_vessel_code_end:",
    );

    // SAFETY: both names are defined above; only their addresses are used.
    unsafe extern "C" {
        static ssi_vessel_code: u8;
        static ssi_vessel_code_end: u8;
    }

    /// The machine code that runs the call list.
    pub fn bytes() -> &'static [u8] {
        // SAFETY: both names mark this program's own code, the first its beginning and the second its end.
        unsafe {
            let (start, end) = (&raw const ssi_vessel_code, &raw const ssi_vessel_code_end);
            std::slice::from_raw_parts(start, end.offset_from_unsigned(start))
        }
    }
}

/// Replaces this process with `image`, reading its contents from `channel`. Returns only an error that occurs before the point of
/// no return.
#[cfg(target_arch = "x86_64")]
pub fn replace(
    image: &Image,
    own: &[Mapping],
    trampoline: Trampoline,
    channel: &File,
    program: Option<&File>,
) -> Errno {
    let memory = (libc::PROT_READ | libc::PROT_WRITE) as u64;
    let layout = memory_map(&image.layout);
    let steps = steps(image, own, trampoline, channel.as_raw_fd(), program.map(File::as_raw_fd));
    let code = code::bytes();
    // The trampoline holds the code, the entry's arguments, the memory map and the call list. Its end is staging room for the
    // kernel's mappings.
    let (numbers, map, list) = (PAGE, PAGE + 64, PAGE + 512);
    let used = (list + size_of_val(&steps[..]) as u64).next_multiple_of(PAGE);
    if used > 1 << 30 {
        return Errno::NOMEM;
    }
    let entry =
        [image.argument, channel.as_raw_fd() as u64, trampoline.start, trampoline.length, image.entry];
    let place = |at: u64| (trampoline.start + at) as *mut u8;
    // SAFETY: the range is free (`Trampoline::find`), so the mapping hides nothing, and the copied data fits. After the jump no
    // code or data of this program is used again, so no reference outlives it.
    unsafe {
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED_NOREPLACE | libc::MAP_NORESERVE;
        let made = libc::mmap(place(0).cast(), used as usize, memory as i32, flags, -1, 0);
        if made != place(0).cast() {
            return last();
        }
        place(0).copy_from_nonoverlapping(code.as_ptr(), code.len());
        place(numbers).copy_from_nonoverlapping(entry.as_ptr().cast(), size_of_val(&entry));
        place(map).copy_from_nonoverlapping(layout.as_ptr().cast(), size_of_val(&layout));
        place(list).copy_from_nonoverlapping(steps.as_ptr().cast(), size_of_val(&steps[..]));
        if libc::mprotect(place(0).cast(), PAGE as usize, libc::PROT_READ | libc::PROT_EXEC) < 0 {
            return last();
        }
        super::signal::block_only(u64::MAX);
        let go: unsafe extern "C" fn(u64, u64, u64) -> ! = std::mem::transmute(place(0));
        let first = place(list) as u64;
        go(first, first + size_of_val(&steps[..]) as u64, place(numbers) as u64)
    }
}

/// Images are of x86_64 only.
#[cfg(not(target_arch = "x86_64"))]
pub fn replace(_: &Image, _: &[Mapping], _: Trampoline, _: &File, _: Option<&File>) -> Errno {
    Errno::NOEXEC
}

/// `struct prctl_mm_map`: eleven addresses, no auxiliary vector, no descriptor.
fn memory_map(layout: &[u64]) -> [u64; 13] {
    let mut map = [0; 13];
    map.iter_mut().zip(layout.iter().take(11)).for_each(|(place, address)| *place = *address);
    map[12] = u64::from(u32::MAX) << 32;
    map
}

/// A call that must return `result`.
fn must(number: libc::c_long, arguments: [u64; 6], result: u64) -> SyscallStep {
    let [a, b, c, d, e, f] = arguments;
    [number as u64, a, b, c, d, e, f, 1, result]
}

/// A call that may fail.
fn may(number: libc::c_long, arguments: [u64; 6]) -> SyscallStep {
    let [a, b, c, d, e, f] = arguments;
    [number as u64, a, b, c, d, e, f, 0, 0]
}

#[cfg(target_arch = "x86_64")]
fn steps(
    image: &Image,
    own: &[Mapping],
    trampoline: Trampoline,
    channel: RawFd,
    program: Option<RawFd>,
) -> Vec<SyscallStep> {
    const SET_FS: u64 = 0x1002;
    let kernel: Vec<&Mapping> = own.iter().filter(|part| !part.kernel.is_empty()).collect();
    let mut steps = clear(&kernel, trampoline);
    steps.extend(move_kernel_parts(&kernel, &image.mappings, trampoline));
    let plain = || image.mappings.iter().filter(|part| part.kernel.is_empty());
    let written = (libc::PROT_READ | libc::PROT_WRITE) as u64;
    steps.extend(plain().map(|part| {
        let grows = if part.grows { libc::MAP_GROWSDOWN | libc::MAP_STACK } else { 0 };
        let flags =
            (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED | libc::MAP_NORESERVE | grows) as u64;
        must(libc::SYS_mmap, [part.start, part.length, written, flags, u64::MAX, 0], part.start)
    }));
    for run in &image.runs {
        let mut at = 0;
        while at < run.length {
            let length = (run.length - at).min(RECEIVED_MAX);
            let arguments = [channel as u64, run.start + at, length, libc::MSG_WAITALL as u64, 0, 0];
            steps.push(must(libc::SYS_recvfrom, arguments, length));
            at += length;
        }
    }
    let protected = plain().filter(|part| u64::from(part.protection) != written);
    steps.extend(
        protected.map(|part| {
            must(libc::SYS_mprotect, [part.start, part.length, part.protection.into(), 0, 0, 0], 0)
        }),
    );
    if let Some(program) = program {
        // Works only for root; otherwise /proc/PID/exe shows the restorer.
        let exe = [libc::PR_SET_MM as u64, libc::PR_SET_MM_EXE_FILE as u64, program as u64, 0, 0, 0];
        steps.push(may(libc::SYS_prctl, exe));
        steps.push(may(libc::SYS_close, [program as u64, 0, 0, 0, 0, 0]));
    }
    // If restoring the memory map fails, malloc(3) finds that the heap cannot grow, and uses mmap(2) instead.
    let map = trampoline.start + PAGE + 64;
    let set = [libc::PR_SET_MM as u64, libc::PR_SET_MM_MAP as u64, map, size_of::<[u64; 13]>() as u64, 0, 0];
    steps.push(may(libc::SYS_prctl, set));
    steps.push(must(libc::SYS_arch_prctl, [SET_FS, image.thread, 0, 0, 0, 0], 0));
    steps
}

/// Unmaps everything except the trampoline and the kernel's mappings.
fn clear(kernel: &[&Mapping], trampoline: Trampoline) -> Vec<SyscallStep> {
    let mut kept: Vec<(u64, u64)> =
        kernel.iter().map(|part| (part.start, part.start + part.length)).collect();
    kept.push((trampoline.start, trampoline.start + trampoline.length));
    kept.sort_unstable();
    let ends = kept.iter().map(|(start, _)| *start).chain([ADDRESSES_END]);
    let starts = std::iter::once(0).chain(kept.iter().map(|(_, end)| *end));
    let gaps = starts.zip(ends).filter(|(start, end)| start < end);
    gaps.map(|(start, end)| must(libc::SYS_munmap, [start, end - start, 0, 0, 0, 0], 0)).collect()
}

/// Moves the kernel's mappings by way of the trampoline's end, because one mapping's new address may be another's old one.
fn move_kernel_parts(kernel: &[&Mapping], wanted: &[Mapping], trampoline: Trampoline) -> Vec<SyscallStep> {
    let flags = (libc::MREMAP_MAYMOVE | libc::MREMAP_FIXED) as u64;
    let step =
        |from: u64, length: u64, to: u64| must(libc::SYS_mremap, [from, length, length, flags, to, 0], to);
    let (mut away, mut there) = (Vec::new(), Vec::new());
    let mut place = trampoline.start + trampoline.length;
    for part in kernel {
        place -= part.length;
        away.push(step(part.start, part.length, place));
        there.extend(
            wanted
                .iter()
                .find(|wanted| wanted.kernel == part.kernel)
                .map(|wanted| step(place, part.length, wanted.start)),
        );
    }
    away.into_iter().chain(there).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(start: u64, length: u64, kernel: &str) -> Mapping {
        Mapping { start, length, kernel: kernel.into(), ..Mapping::default() }
    }

    #[test]
    fn a_scaffold_stands_where_nobody_is() {
        let image = [part(TRAMPOLINE_FIRST - PAGE, 2 * PAGE, "")];
        let own = [part(TRAMPOLINE_FIRST + TRAMPOLINE_STEP + (1 << 20), PAGE, "")];
        let found = Trampoline::find(&image, &own).unwrap();
        assert_eq!(found.start, TRAMPOLINE_FIRST + 2 * TRAMPOLINE_STEP);
    }

    #[test]
    fn all_but_the_kernels_parts_is_cleared() {
        let (vvar, vdso) = (part(0x7fff_0000_0000, PAGE, "[vvar]"), part(0x7fff_0000_1000, PAGE, "[vdso]"));
        let trampoline = Trampoline { start: TRAMPOLINE_FIRST, length: PAGE };
        let cleared: Vec<(u64, u64)> =
            clear(&[&vvar, &vdso], trampoline).iter().map(|step| (step[1], step[1] + step[2])).collect();
        let expected = [
            (0, TRAMPOLINE_FIRST),
            (TRAMPOLINE_FIRST + PAGE, 0x7fff_0000_0000),
            (0x7fff_0000_2000, ADDRESSES_END),
        ];
        assert_eq!(cleared, expected);
    }
}
