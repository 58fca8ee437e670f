//! Redirects a process's affinity calls to their hook.
//!
//! A *detour* near each site repeats the site's instructions, calls the hook in place of the kernel, and jumps back.
//! Detours are no [`CallSite`]s of an image, because release 0.3 would take them for those of clocks.

use super::map_code;
use crate::image::Error;
use crate::image::arch::{PAGE, Registers, SYSCALL};
use crate::image::hooks::call_sites::{
    self, CMP_EAX, JE, JMP, MOV_EAX, PATCH_BYTES, SKIP_RED_ZONE, UNDO_SKIP, branch,
};
use crate::image::hooks::{HEAP_END, REACH, free_hook_address};
use crate::image::memory::{self, MemoryArea};
use crate::image::tracee::Tracee;
use crate::sys::inject;
use crate::wire::process_image::{CallSite, Image};

/// sched_setaffinity and sched_getaffinity.
const CALLS: [u32; 2] = [203, 204];
/// The first moves of the C library's syscall(3), which LLVM's and Intel's OpenMP use. They place the number and three
/// arguments. The last move is a site of the stat hook.
const WRAPPER: [u8; 12] = [0x48, 0x89, 0xf8, 0x48, 0x89, 0xf7, 0x48, 0x89, 0xd6, 0x48, 0x89, 0xca];
const WRAPPER_BYTES: usize = 23;
const SITE_BYTES_MAX: usize = 40;
const DETOUR_BYTES: usize = 128;
/// The results with which the kernel repeats an interrupted call.
const RESTARTS: std::ops::RangeInclusive<i64> = -514..=-512;

#[derive(Debug, PartialEq)]
struct Site {
    address: u64,
    /// The instructions that the detour repeats.
    code: Vec<u8>,
    /// The address of the `syscall` instruction.
    call: u64,
}

/// True if `code` works at any address. Beside moves, glibc limits the mask's size there, with `cmp` and `cmov`.
fn is_movable(code: &[u8]) -> bool {
    call_sites::are_moves(code)
        || (0..code.len()).any(|split| match &code[split..] {
            [0x40..=0x4f, 0x39, 0xc0..=0xff, rest @ ..]
            | [0x40..=0x4f, 0x0f, 0x40..=0x4f, 0xc0..=0xff, rest @ ..] => {
                call_sites::are_moves(&code[..split]) && is_movable(rest)
            }
            _ => false,
        })
}

/// The sites in `code`, which lies at `base`.
fn search(code: &[u8], base: u64) -> Vec<Site> {
    let (mut sites, mut from) = (Vec::new(), 0);
    while let Some(end) = inject::find_bytes(&code[from..], &SYSCALL).map(|offset| from + offset) {
        let site_at = |start: usize| {
            let found = &code[start..end];
            let repeated = match found.split_first_chunk::<PATCH_BYTES>()? {
                _ if found.len() == WRAPPER_BYTES && found.starts_with(&WRAPPER) => &WRAPPER[..],
                (&[MOV_EAX, ref number @ ..], rest)
                    if CALLS.contains(&u32::from_le_bytes(*number)) && is_movable(rest) =>
                {
                    found
                }
                _ => return None,
            };
            Some(Site { address: base + start as u64, code: repeated.into(), call: base + end as u64 })
        };
        sites.extend((end.saturating_sub(SITE_BYTES_MAX)..end).rev().find_map(site_at));
        from = end + 1;
    }
    sites
}

impl Site {
    /// The code for the address `detour`. Any other call than ours goes on in the site.
    fn detour_code(&self, detour: u64, hook: u64) -> Vec<u8> {
        let mut bytes = self.code.clone();
        for (later, number) in CALLS.iter().enumerate().rev() {
            bytes.extend(
                [&[CMP_EAX][..], &number.to_le_bytes(), &[JE, (7 * later + PATCH_BYTES) as u8]].concat(),
            );
        }
        bytes.extend(branch(JMP, detour + bytes.len() as u64, self.address + self.code.len() as u64));
        // movabs r11, hook; call r11.
        bytes.extend(
            [&SKIP_RED_ZONE[..], &[0x49, 0xbb], &hook.to_le_bytes(), &[0x41, 0xff, 0xd3], &UNDO_SKIP]
                .concat(),
        );
        bytes.extend(branch(JMP, detour + bytes.len() as u64, self.call + SYSCALL.len() as u64));
        bytes.resize(DETOUR_BYTES, 0);
        bytes
    }

    /// Moves a thread to the detour if it was saved on its way through the site. `others` are the image's sites.
    fn redirect(&self, registers: &mut Registers, detour: u64, others: &[CallSite]) {
        let (instruction, site) = (registers.instruction(), self.address..=self.call);
        let is_in_stat_hook =
            others.iter().any(|other| site.contains(&other.address) && other.dispatches_at(instruction));
        let number = match instruction.wrapping_sub(self.address) {
            offset if offset < self.code.len() as u64 => return registers.set_instruction(detour + offset),
            _ if site.contains(&instruction) || is_in_stat_hook => registers.result().cast_signed(),
            _ if instruction == self.call + SYSCALL.len() as u64
                && RESTARTS.contains(&registers.result().cast_signed()) =>
            {
                registers.last_call().0
            }
            _ => return,
        };
        if CALLS.map(i64::from).contains(&number) {
            *registers = registers.calling(detour + self.code.len() as u64, number, &[]);
        }
    }
}

/// `areas` are those of the stub.
pub fn install(tracee: &mut Tracee, image: &Image, areas: &[MemoryArea], hook: u64) -> Result<(), Error> {
    let others = image.hooks.as_ref().map_or(&[][..], |hooks| &hooks.sites);
    let heap_end = image.layout.get(HEAP_END).map_or(0, |end| end.next_multiple_of(PAGE));
    for searched in call_sites::searched_code(tracee.process, areas) {
        let mut sites = Vec::new();
        for chunk in (searched.start..searched.end).step_by(call_sites::CHUNK_BYTES as usize) {
            // Chunks overlap by the length of a site.
            let length = (searched.end - chunk).min(call_sites::CHUNK_BYTES + SITE_BYTES_MAX as u64 + 1);
            let found = search(&tracee.read(chunk, length as usize)?, chunk);
            sites.extend(found.into_iter().filter(|site| site.address < chunk + call_sites::CHUNK_BYTES));
        }
        for sites in sites.chunks(PAGE as usize / DETOUR_BYTES) {
            let mappings = Vec::from_iter(memory::areas(tracee.process)?.iter().map(MemoryArea::mapping));
            let is_near = |page: &u64| sites.iter().all(|site| site.address.abs_diff(*page) < REACH);
            let page = free_hook_address(&mappings, heap_end, sites[0].address).filter(is_near).ok_or_else(
                || {
                    Error::refused(
                        "it has no free address near its C library, for the code that keeps its CPU numbers",
                    )
                },
            )?;
            let placed = sites.iter().zip((page..).step_by(DETOUR_BYTES));
            let code =
                Vec::from_iter(placed.clone().flat_map(|(site, detour)| site.detour_code(detour, hook)));
            map_code(tracee, page, PAGE, &code)?;
            for (site, detour) in placed {
                tracee.write(site.address, &branch(JMP, site.address, detour))?;
                tracee
                    .threads
                    .values_mut()
                    .for_each(|saved| site.redirect(&mut saved.registers, detour, others));
            }
        }
    }
    Ok(())
}

#[cfg(all(test, target_arch = "x86_64"))]
mod tests {
    use super::*;
    use crate::sys::ptrace::registers::LAST_NUMBER;

    /// mov eax, 204; cmp r8, rsi; mov rdx, r9; cmovbe rsi, r8; syscall.
    const CODE: [u8; 17] =
        [0xb8, 204, 0, 0, 0, 0x49, 0x39, 0xf0, 0x4c, 0x89, 0xca, 0x49, 0x0f, 0x46, 0xf0, 0x0f, 5];

    #[test]
    fn a_site_is_found_unless_its_number_or_its_call_is_damaged() {
        assert_eq!(search(&CODE, 100), [Site { address: 100, code: CODE[..15].into(), call: 115 }]);
        let mut prng = base::Prng::new(79);
        for _ in 0..2_000 {
            let mut code = CODE;
            code[prng.below(CODE.len() as u64) as usize] = prng.below(200) as u8;
            for site in search(&code, 0) {
                assert!(
                    site.code.starts_with(&CODE[..5]) && code[site.call as usize..].starts_with(&SYSCALL)
                );
            }
        }
    }

    #[test]
    fn a_thread_takes_the_detour_until_its_call_has_returned() {
        let (site, stat) = (
            Site { address: 100, code: WRAPPER.into(), call: 123 },
            [CallSite { address: 118, code: Vec::new(), hook: 500 }],
        );
        let moved = |(instruction, rax, last): (u64, i64, u64)| {
            let mut registers = Registers::default().calling(instruction, rax, &[]);
            registers.0[LAST_NUMBER] = last;
            site.redirect(&mut registers, 900, &stat);
            (registers.instruction(), registers.result().cast_signed())
        };
        assert_eq!([(115, 203, 0), (505, 203, 0), (125, -512, 203)].map(moved), [(912, 203); 3]);
        assert_eq!(
            [(103, 1, 0), (115, 1, 0), (125, 0, 203), (125, -512, 202)].map(moved),
            [(903, 1), (115, 1), (125, 0), (125, -512)]
        );
    }
}
