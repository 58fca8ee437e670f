//! Hooks: code in a moved process that corrects the results of some system calls (`cpu_clocks`, `device`, `sys::seek_hook`).
//!
//! Each hook is a mapping near its call site (`call_sites`), with its own copy of a table that every move rewrites.

pub mod call_sites;
pub mod cpu_clocks;
pub mod cpu_numbers;
pub mod device;

use super::Error;
use super::arch::{ADDRESSES_END, PAGE, Registers};
use super::tracee::Tracee;
use crate::wire::migration::DeviceMap;
use crate::wire::process_image::{CallSite, CpuTime, Image, Mapping, SyscallHooks};
use call_sites::TABLE_OFFSET;
use rustix::fs::Dev;

const HOOK_BYTES: u64 = ((TABLE_OFFSET + cpu_clocks::TABLE_BYTES_MAX) as u64).next_multiple_of(PAGE);
/// How far a hook may be from its site, for a jump with a 32-bit distance.
const REACH: u64 = (1 << 31) - 2 * HOOK_BYTES;
/// The usual `vm.mmap_min_addr`.
const ADDRESSES_START: u64 = 0x1_0000;
/// The index of the heap's end in [`Image::layout`].
pub const HEAP_END: usize = 5;

/// The uncorrected values that this node's kernel reports to the process.
#[derive(Debug)]
pub struct UncorrectedValues {
    pub times: Vec<CpuTime>,
    /// The cluster filesystem's device number.
    pub device: Option<Dev>,
}

/// Captures the CPU times and device number that the stopped process sees through its existing hooks. `sites` were found while it still ran.
pub fn capture(
    tracee: &Tracee,
    sites: &[CallSite],
    native: UncorrectedValues,
) -> Result<SyscallHooks, Error> {
    let is_unchanged = |site: &CallSite| {
        let code = site.current_code();
        tracee.read(site.address, code.len()).is_ok_and(|found| found == code)
    };
    if !sites.iter().all(is_unchanged) {
        return Err(Error::refused("its code changed meanwhile; try again"));
    }
    let sites = sites.to_vec();
    let generation = sites.iter().find_map(CallSite::table).map_or(Ok(0), |table| tracee.read_word(table))?;
    let devices = DeviceMap::read(tracee.process, &sites)?;
    Ok(SyscallHooks {
        times: cpu_clocks::capture(tracee, &sites, native.times)?,
        device: native.device.map(|own| devices.seen(own)),
        generation: generation.wrapping_add(1),
        sites,
    })
}

/// Adds a mapping to `image` for each site that has no hook yet, and redirects the threads that are inside a site.
pub fn place(image: &mut Image) -> Result<(), Error> {
    let heap_end = image.layout.get(HEAP_END).map_or(0, |end| end.next_multiple_of(PAGE));
    for site in image.hooks.iter_mut().flat_map(|hooks| &mut hooks.sites) {
        if site.hook == 0 {
            site.hook = free_hook_address(&image.mappings, heap_end, site.address).ok_or_else(|| {
                Error::refused(
                    "it has no free address near its C library, for the code that continues its CPU clocks",
                )
            })?;
            let mapping = Mapping {
                start: site.hook,
                end: site.hook + HOOK_BYTES,
                protection: (libc::PROT_READ | libc::PROT_EXEC) as u32,
                flags: libc::MAP_PRIVATE as u32,
                ..Mapping::default()
            };
            image.mappings.insert(image.mappings.partition_point(|other| other.start < site.hook), mapping);
        }
        for thread in &mut image.threads {
            let Ok(mut registers) = thread.registers[..].try_into().map(Registers) else { continue };
            if let Some(instruction) = site.redirect(registers.instruction()) {
                registers.set_instruction(instruction);
                thread.registers = registers.0.into();
            }
        }
    }
    Ok(())
}

/// The free address closest to `near` that adjoins a mapping, but not the growing end of a stack or of the heap.
fn free_hook_address(mappings: &[Mapping], heap_end: u64, near: u64) -> Option<u64> {
    let starts = std::iter::once(ADDRESSES_START).chain(mappings.iter().map(|mapping| mapping.end));
    let ends =
        mappings.iter().map(|mapping| (mapping.start, mapping.flags as i32 & libc::MAP_GROWSDOWN != 0));
    let gaps = starts.zip(ends.chain([(ADDRESSES_END, false)]));
    gaps.filter(|(start, (end, _))| start + HOOK_BYTES <= *end)
        .flat_map(|(start, (end, grows_down))| {
            [(start != heap_end).then_some(start), (!grows_down).then_some(end - HOOK_BYTES)]
        })
        .flatten()
        .min_by_key(|place| place.abs_diff(near))
        .filter(|place| place.abs_diff(near) < REACH)
}

/// Writes the hooks and patches their sites. `devices` has the numbers of the lent files.
pub fn restore(
    tracee: &Tracee,
    hooks: &SyscallHooks,
    native: &UncorrectedValues,
    mut devices: DeviceMap,
) -> Result<(), Error> {
    let clocks = cpu_clocks::table(hooks.generation, tracee.leader(), &hooks.times, &native.times);
    if let Some((own, seen)) = native.device.zip(hooks.device) {
        devices.insert(own, seen);
    }
    let devices = devices.table(hooks.generation);
    for site in &hooks.sites {
        let table = if site.is_stat() { &devices } else { &clocks };
        tracee.write(site.hook, &[&site.hook_code()[..], table].concat())?;
        tracee.write(site.address, &site.patch())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hook_is_within_reach_and_leaves_room_for_the_heap_and_the_stack() {
        let mapping =
            |start, end, flags: i32| Mapping { start, end, flags: flags as u32, ..Mapping::default() };
        let (program, heap_end, stack) = (1 << 40, (1 << 40) + (1 << 20), 1 << 44);
        let mappings =
            [mapping(program, heap_end, 0), mapping(stack, stack + (1 << 20), libc::MAP_GROWSDOWN)];
        assert_eq!(free_hook_address(&mappings, heap_end, heap_end - 8), Some(program - HOOK_BYTES));
        assert_eq!(free_hook_address(&mappings, heap_end, stack), Some(stack + (1 << 20)));
        assert_eq!(free_hook_address(&mappings, heap_end, 1 << 42), None);
    }
}
