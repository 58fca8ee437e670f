//! Finds where a process makes the system calls that read CPU clocks or file attributes or that seek, and generates the x86-64 code that redirects them to a hook.
//!
//! ```text
//!  site:  mov eax, NUMBER   [other moves]   syscall   ...      patched:  jmp hook, in place of the first mov
//!  hook:  mov eax, NUMBER   [other moves]   call sys::clock_hook, stat_hook or seek_hook   jmp ...
//! ```
//!
//! In a *wrapper* for any system call, the last moves are replaced. Its hook jumps back to the `syscall` unless the call is a stat.

use crate::image::arch::SYSCALL;
use crate::image::memory::MemoryArea;
use crate::image::process::Process;
use crate::image::{Error, ErrorContext};
use crate::sys::{clock_hook, inject, seek_hook, stat_hook};
use crate::wire::process_image::CallSite;
use crate::wire::ranges;
use crate::wire::ranges::Range;
use std::fs::File;
use std::os::unix::fs::FileExt;

pub const GETRUSAGE: u32 = 98;
pub const TIMES: u32 = 100;
pub const CLOCK_GETTIME: u32 = 228;
const LSEEK: u32 = 8;
const CLOCK_CALLS: [u32; 3] = [GETRUSAGE, TIMES, CLOCK_GETTIME];
/// The system call numbers of stat, fstat, lstat, newfstatat and statx.
const STAT_CALLS: [u32; 5] = [4, 5, 6, 262, 332];
/// The moves before the `syscall` of the C library's syscall(3), which libuv uses for statx, and of Go's `Syscall6`: those that stay, and the site.
const WRAPPERS: [(&[u8], &[u8]); 2] = [
    (&[0x4d, 0x89, 0xc2, 0x4d, 0x89, 0xc8], &[0x4c, 0x8b, 0x4c, 0x24, 0x08]),
    (&[0x49, 0x89, 0xf2, 0x48, 0x89, 0xfa], &[0x48, 0x89, 0xce, 0x48, 0x89, 0xdf]),
];
/// The type and name of the note with a Go program's build id.
const GO_NOTE: &[u8] = b"\x04\0\0\0Go\0\0";

pub const CMP_EAX: u8 = 0x3d;
pub const JE: u8 = 0x74;
pub const MOV_EAX: u8 = 0xb8;
const CALL: u8 = 0xe8;
pub const JMP: u8 = 0xe9;
/// lea rsp, [rsp - 128] and back: the interrupted function may keep data below its stack pointer.
pub const SKIP_RED_ZONE: [u8; 5] = [0x48, 0x8d, 0x64, 0x24, 0x80];
pub const UNDO_SKIP: [u8; 8] = [0x48, 0x8d, 0xa4, 0x24, 0x80, 0, 0, 0];
/// The length of the `mov eax`, `call` and `jmp` instructions.
pub const PATCH_BYTES: usize = 5;
/// The most bytes from the start of a site to its `syscall`.
const PREFIX_BYTES_MAX: usize = 24;
/// The offset of `MARK`, which identifies a hook. The call site's own instructions precede it, and the code common to all hooks follows.
const MARK_OFFSET: usize = 112;
const CODE_OFFSET: usize = 128;
pub const TABLE_OFFSET: usize = CODE_OFFSET + clock_hook::TABLE_DISTANCE;
const MARK: [u8; 8] = *b"ssi-cpu1";
/// Hides a hook of lseek from older releases, which would replace it with one for a clock.
const SEEK_MARK: [u8; 8] = *b"ssi-seek";
/// Limits for a process without a shared C library, all of whose code is searched.
const SEARCHED_BYTES_MAX: u64 = 256 << 20;
const SITES_MAX: usize = 64;
pub const CHUNK_BYTES: u64 = 128 << 10;

/// The sites in the vDSO, the C library and a Go program, patched or not. A search that is incomplete refuses the process.
pub fn find(process: Process, areas: &[MemoryArea]) -> Result<Vec<CallSite>, Error> {
    let memory = File::open(process.path("mem")).context("open the process's memory")?;
    let searched = searched_code(process, areas);
    if ranges::bytes(&searched) > SEARCHED_BYTES_MAX {
        return Err(Error::refused(format!(
            "it has over {} MiB of code in which to find its clock and stat calls; link it dynamically to the C library",
            SEARCHED_BYTES_MAX >> 20
        )));
    }
    let (mut sites, mut buffer) = (Vec::new(), vec![0; CHUNK_BYTES as usize + PREFIX_BYTES_MAX + 1]);
    for area in searched {
        for chunk in (area.start..area.end).step_by(CHUNK_BYTES as usize) {
            // Chunks overlap by the length of a site.
            let length = buffer.len().min((area.end - chunk) as usize);
            // This fails if the running process has unmapped the area.
            memory
                .read_exact_at(&mut buffer[..length], chunk)
                .context(format!("read its code at {chunk:#x}"))?;
            sites.extend(search(&buffer[..length], chunk, |hook| {
                let mut head = [0; CODE_OFFSET];
                memory.read_exact_at(&mut head, hook).ok().map(|()| head)
            }));
        }
    }
    sites.dedup();
    if sites.len() > SITES_MAX {
        return Err(Error::refused(format!(
            "it seeks or reads CPU clocks or file attributes in more than {SITES_MAX} places, which cannot all be redirected"
        )));
    }
    Ok(sites)
}

/// The code that [`find`] searches. If it has changed at the freeze, the search must be repeated.
pub fn searched_code(process: Process, areas: &[MemoryArea]) -> Vec<Range> {
    let (has_libc, go) = (areas.iter().any(MemoryArea::is_libc), go_program(process));
    let searched = areas.iter().filter(|area| {
        area.is_code()
            && (!has_libc || area.is_libc() || area.is_special() || go.as_ref() == Some(&area.path))
    });
    searched.map(|area| area.range).collect()
}

/// The program's path, if it is in Go, which bypasses the C library.
fn go_program(process: Process) -> Option<Vec<u8>> {
    let mut head = [0; 4_096];
    File::open(process.path("exe")).ok()?.read_exact_at(&mut head, 0).ok()?;
    inject::find_bytes(&head, GO_NOTE).and_then(|_| process.link("exe").ok())
}

/// The sites in code that has no hooks yet, and will lie at `base`.
pub fn in_fresh_code(code: &[u8], base: u64) -> Vec<CallSite> {
    search(code, base, |_| None)
}

/// The sites in `code`, which lies at `base`. `read_hook` returns the bytes that a jump leads to.
fn search(code: &[u8], base: u64, read_hook: impl Fn(u64) -> Option<[u8; CODE_OFFSET]>) -> Vec<CallSite> {
    let site_at = |start: usize, end: usize| {
        let (address, found) = (base + start as u64, &code[start..end]);
        let (first, moves) = found.split_first_chunk::<PATCH_BYTES>()?;
        let wrapper = WRAPPERS.iter().find(|(before, _)| code[..start].ends_with(before));
        match *first {
            _ if wrapper.is_some_and(|(_, site)| *site == found) => {
                Some(CallSite { address, code: found.to_vec(), hook: 0 })
            }
            [MOV_EAX, number @ ..] if is_hooked(u32::from_le_bytes(number)) && are_moves(moves) => {
                Some(CallSite { address, code: found.to_vec(), hook: 0 })
            }
            [JMP, distance @ ..] if are_moves(moves) || wrapper.is_some() => {
                let hook =
                    (address + PATCH_BYTES as u64).wrapping_add_signed(i32::from_le_bytes(distance).into());
                let head = read_hook(hook)?;
                let site = CallSite { address, code: head[..found.len()].to_vec(), hook };
                // A hook of lseek is written once, and need not be found again.
                (!site.is_seek() && site.hook_code()[..CODE_OFFSET] == head).then_some(site)
            }
            _ => None,
        }
    };
    let (mut sites, mut from) = (Vec::new(), 0);
    while let Some(end) = inject::find_bytes(&code[from..], &SYSCALL).map(|offset| from + offset) {
        let mut starts = (end.saturating_sub(PREFIX_BYTES_MAX)..end).rev();
        sites.extend(starts.find_map(|start| site_at(start, end)));
        from = end + 1;
    }
    sites
}

fn is_hooked(number: u32) -> bool {
    CLOCK_CALLS.contains(&number) || STAT_CALLS.contains(&number) || number == LSEEK
}

/// True if `code` consists of `mov`, `movsxd` and `xor` instructions that work at any address.
pub fn are_moves(mut code: &[u8]) -> bool {
    while !code.is_empty() {
        let rex = usize::from(code[0] & 0xf0 == 0x40);
        let Some(&[opcode, operands]) = code.get(rex..rex + 2) else { return false };
        let operand_bytes = match (opcode, operands >> 6, operands & 7) {
            (0x31 | 0x63 | 0x89 | 0x8b, 3, _) => 0,
            // A base register and an 8-bit displacement, with or without an index byte.
            (0x63 | 0x89 | 0x8b, 1, 4) => 2,
            (0x63 | 0x89 | 0x8b, 1, _) => 1,
            // A 32-bit constant into a register other than eax; `operands` is its first byte.
            (0xb9..=0xbf, ..) if rex == 0 => 3,
            (0xb8..=0xbf, ..) if code[0] == 0x41 => 3,
            _ => return false,
        };
        let Some(rest) = code.get(rex + 2 + operand_bytes..) else { return false };
        code = rest;
    }
    true
}

/// A `call` or `jmp` at `from`.
pub fn branch(opcode: u8, from: u64, to: u64) -> [u8; PATCH_BYTES] {
    let [a, b, c, d] = (to.wrapping_sub(from + PATCH_BYTES as u64) as u32).to_le_bytes();
    [opcode, a, b, c, d]
}

impl CallSite {
    /// The number of the system call.
    pub fn number(&self) -> Option<u32> {
        self.code.get(1..)?.first_chunk().copied().map(u32::from_le_bytes)
    }

    fn is_wrapper(&self) -> bool {
        WRAPPERS.iter().any(|(_, site)| *site == self.code)
    }

    pub(crate) fn is_seek(&self) -> bool {
        self.number() == Some(LSEEK)
    }

    /// True if the call reads file attributes.
    pub fn is_stat(&self) -> bool {
        self.is_wrapper() || self.number().is_some_and(|number| STAT_CALLS.contains(&number))
    }

    /// The address of the table in this site's hook, if it has a hook.
    pub fn table(&self) -> Option<u64> {
        (self.hook != 0).then(|| self.hook + TABLE_OFFSET as u64)
    }

    /// True if `instruction` is in the part of the hook that leads to its common code or back to the site.
    pub fn dispatches_at(&self, instruction: u64) -> bool {
        instruction.wrapping_sub(self.hook) < MARK_OFFSET as u64
    }

    /// The bytes that replace the site's first instruction.
    pub fn patch(&self) -> [u8; PATCH_BYTES] {
        branch(JMP, self.address, self.hook)
    }

    /// The site's current first bytes.
    pub fn current_code(&self) -> Vec<u8> {
        if self.hook == 0 { self.code.clone() } else { self.patch().into() }
    }

    /// The hook's bytes up to its table.
    pub fn hook_code(&self) -> Vec<u8> {
        let behind_site = self.address + (self.code.len() + SYSCALL.len()) as u64;
        let mut bytes = self.code.clone();
        if self.is_wrapper() {
            for (later, number) in STAT_CALLS.iter().enumerate().rev() {
                // Skips the later comparisons, of 7 bytes each, and the jump.
                let distance = (7 * later + PATCH_BYTES) as u8;
                bytes.extend([&[CMP_EAX][..], &number.to_le_bytes(), &[JE, distance]].concat());
            }
            bytes.extend(branch(JMP, self.hook + bytes.len() as u64, self.address + self.code.len() as u64));
        }
        bytes.extend(SKIP_RED_ZONE);
        bytes.extend(branch(CALL, self.hook + bytes.len() as u64, self.hook + CODE_OFFSET as u64));
        bytes.extend(UNDO_SKIP);
        bytes.extend(branch(JMP, self.hook + bytes.len() as u64, behind_site));
        bytes.resize(MARK_OFFSET, 0);
        bytes.extend(if self.is_seek() { SEEK_MARK } else { MARK });
        bytes.resize(CODE_OFFSET, 0);
        bytes.extend(match self {
            site if site.is_seek() => seek_hook::code(),
            site if site.is_stat() => stat_hook::code(),
            _ => clock_hook::code(),
        });
        bytes.resize(TABLE_OFFSET, 0);
        bytes
    }

    /// The address in the hook at which to resume a thread that was stopped inside the patched site, after its first instruction but before the
    /// system call.
    pub fn redirect(&self, instruction: u64) -> Option<u64> {
        let offset = instruction.checked_sub(self.address)?;
        (1..=self.code.len() as u64).contains(&offset).then(|| self.hook + offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// ret; mov eax, 228; mov edi, r11d; mov rsi, [rbp - 48]; syscall; mov eax, 39; syscall.
    const CODE: [u8; 22] = [
        0xc3, 0xb8, 228, 0, 0, 0, 0x44, 0x89, 0xdf, 0x48, 0x8b, 0x75, 0xd0, 0x0f, 5, 0xb8, 39, 0, 0, 0, 0x0f,
        5,
    ];

    #[test]
    fn a_site_is_found_before_and_after_it_is_patched() {
        let site = CallSite { address: 0x9001, code: CODE[1..13].to_vec(), hook: 0 };
        assert_eq!(search(&CODE, 0x9000, |_| None), std::slice::from_ref(&site));

        let (site, mut patched) = (CallSite { hook: 0x2000, ..site }, CODE);
        patched[1..6].copy_from_slice(&site.patch());
        let hook = |address| site.hook_code().first_chunk().copied().filter(|_| address == 0x2000);
        assert_eq!(search(&patched, 0x9000, hook), std::slice::from_ref(&site));
        assert_eq!(search(&patched, 0x9000, |_| Some([0x90; CODE_OFFSET])), []);
        assert_eq!(
            [0x9001, 0x9006, 0x900d, 0x900f].map(|at| site.redirect(at)),
            [None, Some(0x2005), Some(0x200c), None]
        );
        assert!(clock_hook::code().len().max(stat_hook::code().len()) <= clock_hook::TABLE_DISTANCE);
    }

    #[test]
    fn a_wrapper_is_found_before_and_after_it_is_patched() {
        for (before, moves) in WRAPPERS {
            let mut code = [before, moves, &SYSCALL].concat();
            let mut site = CallSite { address: 0x9006, code: moves.to_vec(), hook: 0 };
            assert_eq!(search(&code, 0x9000, |_| None), std::slice::from_ref(&site));
            assert_eq!(search(&code[1..], 0x9001, |_| None), []);
            site.hook = 0x2000;
            code[6..11].copy_from_slice(&site.patch());
            assert_eq!(
                search(&code, 0x9000, |_| site.hook_code().first_chunk().copied()),
                std::slice::from_ref(&site)
            );
        }
    }

    #[test]
    fn constants_may_be_loaded_between_the_number_and_the_call() {
        // mov eax, 262; xor r10d, r10d; mov r10d, 256; mov edi, -100; syscall.
        let code = [
            0xb8, 6, 1, 0, 0, 0x45, 0x31, 0xd2, 0x41, 0xba, 0, 1, 0, 0, 0xbf, 0x9c, 0xff, 0xff, 0xff, 0x0f, 5,
        ];
        assert!(matches!(&search(&code, 0, |_| None)[..], [site] if site.is_stat() && site.address == 0));
        // mov eax, 4; mov eax, 39; syscall.
        assert_eq!(search(&[0xb8, 4, 0, 0, 0, 0xb8, 39, 0, 0, 0, 0x0f, 5], 0, |_| None), []);
    }

    #[test]
    fn damaged_code_yields_only_sites_that_end_in_a_system_call() {
        let mut prng = base::Prng::new(36);
        for _ in 0..5_000 {
            let mut code = CODE;
            code[prng.below(CODE.len() as u64) as usize] = prng.below(256) as u8;
            for site in search(&code, 0, |_| None) {
                assert!(code[site.address as usize + site.code.len()..].starts_with(&SYSCALL));
            }
        }
    }
}
