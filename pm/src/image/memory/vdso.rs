//! Lets a saved process continue under another kernel, whose vDSO differs.
//!
//! The C library has the addresses of the old vDSO's functions. So a copy of the old vDSO stays there as ordinary
//! memory, each of its functions jumps to its namesake, and this kernel's vDSO goes to a free address. A later
//! checkpoint holds the copy like any other memory, so a further change of the kernel adds one more jump.

use crate::image::arch::Registers;
use crate::image::hooks::{self, call_sites};
use crate::image::process::Process;
use crate::image::tracee::SCRATCH_BYTES;
use crate::image::{Error, ErrorContext, memory};
use crate::wire::process_image::{Image, Mapping};
use crate::wire::ranges::{self, Range};
use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;

const KERNELS_MAX: u64 = 1_000;
const SYMBOL_TABLE: u64 = 11;
const SECTION_BYTES: usize = 64;
const SYMBOL_BYTES: usize = 24;
const FUNCTION: u64 = 2;
/// mov eax, SYS_getrandom; syscall; ret. The state that the C library has allocated may not suit the new function.
const GET_RANDOM: &[u8] = &[0xb8, 0x3e, 0x01, 0, 0, 0x0f, 0x05, 0xc3];
/// mov rax, -ENOSYS; ret.
const MISSING: &[u8] = &[0x48, 0xc7, 0xc0, 0xda, 0xff, 0xff, 0xff, 0xc3];

/// The content of an old vDSO's place.
#[derive(Debug)]
pub struct RedirectedVdso {
    pub address: u64,
    pub code: Vec<u8>,
}

/// This kernel's vDSO.
pub fn own() -> Result<Vec<u8>, Error> {
    let range = memory::vdso(&memory::special(Process::own())?)?;
    let mut code = vec![0; range.len() as usize];
    let memory = std::fs::File::open(Process::own().path("mem"));
    memory.and_then(|memory| memory.read_exact_at(&mut code, range.start)).context("read the vDSO")?;
    Ok(code)
}

/// The offsets of the functions that an ELF image exports.
fn functions(elf: &[u8]) -> Option<BTreeMap<&[u8], usize>> {
    let number = |bytes: &[u8], offset: usize, length: usize| {
        let field = bytes.get(offset..)?.get(..length)?;
        Some(field.iter().rev().fold(0, |value, byte| value << 8 | u64::from(*byte)))
    };
    let headers = elf.get(number(elf, 0x28, 8)? as usize..)?.as_chunks::<SECTION_BYTES>().0.iter();
    let headers: Vec<&[u8]> =
        headers.take(number(elf, 0x3c, 2)? as usize).map(|header| &header[..]).collect();
    let content = |header| elf.get(number(header, 24, 8)? as usize..)?.get(..number(header, 32, 8)? as usize);
    let table = *headers.iter().find(|header| number(header, 4, 4) == Some(SYMBOL_TABLE))?;
    let (names, mut found) = (content(headers.get(number(table, 40, 4)? as usize)?)?, BTreeMap::new());
    for symbol in content(table)?.as_chunks::<SYMBOL_BYTES>().0 {
        if number(symbol, 4, 1)? & 0xf == FUNCTION && number(symbol, 6, 2)? != 0 {
            let name = names.get(number(symbol, 0, 4)? as usize..)?.split(|byte| *byte == 0).next()?;
            found.insert(name, number(symbol, 8, 8)? as usize);
        }
    }
    Some(found)
}

/// A copy of `old` whose functions lead to those of `new`, which is at `address`.
fn redirect(old: &[u8], new: &[u8], address: u64) -> Option<Vec<u8>> {
    let (sources, targets, mut copy) = (functions(old)?, functions(new)?, old.to_vec());
    for (name, offset) in &sources {
        let code = match targets.get(name) {
            _ if name.ends_with(b"getrandom") => GET_RANDOM.to_vec(),
            // movabs rax, TARGET; jmp rax.
            Some(target) => {
                [&[0x48, 0xb8][..], &(address + *target as u64).to_le_bytes(), &[0xff, 0xe0]].concat()
            }
            None => MISSING.to_vec(),
        };
        if sources
            .values()
            .any(|other| other.checked_sub(*offset).is_some_and(|gap| (1..code.len()).contains(&gap)))
        {
            return None;
        }
        copy.get_mut(*offset..)?.get_mut(..code.len())?.copy_from_slice(&code);
    }
    Some(copy)
}

/// Gives an image this kernel's vDSO, if `saved` is another. `scratch` is the address of the restorer's scratch memory.
pub fn adapt(image: &mut Image, saved: &[u8], scratch: u64) -> Result<Option<RedirectedVdso>, Error> {
    let (new, old) = (own()?, memory::vdso(&image.mappings)?);
    if new == saved {
        return Ok(None);
    }
    let refused =
        |why: &str| Error::refused(format!("the kernel is another build, and {why}; use the earlier kernel"));
    // The old code would go on with the kernel's data missing. Saves step out of it, except those of release 0.2.
    let mut registers =
        image.threads.iter().filter_map(|thread| thread.registers[..].try_into().ok().map(Registers));
    if registers.any(|registers| (old.start..old.end).contains(&registers.instruction())) {
        return Err(refused("the process was saved while it read the clock"));
    }
    let own = memory::special(Process::own())?;
    let used = |mappings: &[Mapping]| Vec::from_iter(mappings.iter().map(Mapping::range));
    let moved_to = |start: u64| {
        let moved = |address: u64| address - own[0].start + start;
        Vec::from_iter(own.iter().map(|mapping| Mapping {
            start: moved(mapping.start),
            end: moved(mapping.end),
            ..mapping.clone()
        }))
    };
    // Each earlier change of the kernel has taken one of these places.
    let mut places = (4..4 + KERNELS_MAX).map(|place| moved_to(scratch + place * SCRATCH_BYTES));
    let special = places.find(|place| ranges::intersect(&used(place), &used(&image.mappings)).is_empty());
    let special = special.ok_or_else(|| refused("the process has no room for another vDSO"))?;
    let Range { start: address, .. } = memory::vdso(&special)?;
    let code = redirect(saved, &new, address).filter(|code| code.len() as u64 == old.len());
    let code = code.ok_or_else(|| refused("its vDSO has an unknown form"))?;
    for mapping in image.mappings.iter_mut().filter(|mapping| !mapping.special.is_empty()) {
        let (Range { start, end }, protection) = (mapping.range(), mapping.protection);
        *mapping = Mapping { start, end, protection, flags: libc::MAP_PRIVATE as u32, ..Mapping::default() };
    }
    image.mappings.extend(special);
    image.mappings.sort_by_key(|mapping| mapping.start);
    // The CPU clocks are now read in the new vDSO.
    image.hooks.iter_mut().for_each(|hooks| hooks.sites.extend(call_sites::in_fresh_code(&new, address)));
    hooks::place(image)?;
    Ok(Some(RedirectedVdso { address: old.start, code }))
}

#[cfg(all(test, target_arch = "x86_64"))]
mod tests {
    use super::*;

    fn of_this_kernel() -> Vec<u8> {
        let areas = memory::parse(&std::fs::read("/proc/self/maps").unwrap());
        let range = areas.iter().find(|area| area.path == b"[vdso]").unwrap().range;
        let mut code = vec![0; range.len() as usize];
        std::fs::File::open("/proc/self/mem").unwrap().read_exact_at(&mut code, range.start).unwrap();
        code
    }

    #[test]
    fn each_function_jumps_to_its_namesake() {
        let vdso = of_this_kernel();
        let copy = redirect(&vdso, &vdso, 1 << 40).unwrap();
        for name in ["__vdso_clock_gettime", "__vdso_gettimeofday", "__vdso_time"] {
            let offset = functions(&vdso).unwrap()[name.as_bytes()];
            assert_eq!(copy[offset + 2..][..8], ((1 << 40) + offset as u64).to_le_bytes());
        }
    }

    #[test]
    fn a_damaged_vdso_is_refused_or_keeps_its_size() {
        let (vdso, mut prng) = (of_this_kernel(), base::Prng::new(65));
        for _ in 0..3_000 {
            let mut damaged = vdso.clone();
            for _ in 0..20 {
                damaged[prng.below(vdso.len() as u64) as usize] = prng.below(256) as u8;
            }
            assert!(redirect(&damaged, &vdso, 1 << 40).is_none_or(|copy| copy.len() == vdso.len()));
        }
    }
}
