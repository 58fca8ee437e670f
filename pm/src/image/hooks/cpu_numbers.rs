//! Lets a process keep its CPU numbers when it is resumed or restarted on other cores.
//!
//! OpenMP runtimes and hwloc read the numbers once, and bind threads to them later. So the first restore on other cores
//! redirects the affinity calls (`detours`) to `sys::affinity_hook`. From then on that code is ordinary memory of the
//! process, and a restore only rewrites its table.

mod detours;

use crate::image::Error;
use crate::image::arch::{ADDRESSES_END, PAGE};
use crate::image::memory::{self, MemoryArea};
use crate::image::process::Process;
use crate::image::state::affinity::{self, CoreMap};
use crate::image::tracee::Tracee;
use crate::sys::affinity_hook::{self, ALIAS, CPUS_MAX, TABLE_DISTANCE};
use crate::wire::process_image::{CpuNumber, CpuNumbers, Image};
use std::collections::BTreeSet;

const MARK: u64 = u64::from_le_bytes(*b"ssi-cpus");
const HEADER_BYTES: usize = 24;
const HOOK_BYTES: u64 = ((TABLE_DISTANCE + HEADER_BYTES + 2 * CPUS_MAX) as u64).next_multiple_of(PAGE);
/// The hook is at the first free one of these addresses, which lie between those for scratch memory.
const FIRST_ADDRESS: u64 = 0x1356_0000_0000;
const ADDRESS_STEP: u64 = 1 << 36;

/// The cores to which any thread of these stopped processes is bound.
pub fn bound_cores<'a>(processes: impl IntoIterator<Item = &'a Tracee>) -> BTreeSet<u32> {
    let threads = processes.into_iter().flat_map(|tracee| tracee.threads.keys());
    threads.flat_map(|tid| affinity::of(Process(*tid))).collect()
}

/// The numbers by which a stopped process knows the caller's cores and the `bound` ones.
pub fn capture(tracee: &Tracee, areas: &[MemoryArea], bound: &BTreeSet<u32>) -> Result<CpuNumbers, Error> {
    let hook = areas.iter().map(|area| area.range.start).find(|start| {
        start % ADDRESS_STEP == FIRST_ADDRESS % ADDRESS_STEP
            && tracee.read_word(start + TABLE_DISTANCE as u64).is_ok_and(|word| word == MARK)
    });
    let mut cores = bound.clone();
    cores.extend(affinity::allowed(Process::own()));
    let mut cores: Vec<CpuNumber> = match hook {
        None => cores.into_iter().map(|real| CpuNumber { seen: real, real }).collect(),
        Some(hook) => {
            let table = tracee.read(hook + (TABLE_DISTANCE + HEADER_BYTES) as u64, 2 * CPUS_MAX)?;
            let all = (0..).zip(table.as_chunks().0);
            let all =
                all.map(|(seen, real)| CpuNumber { seen, real: (u16::from_le_bytes(*real) & !ALIAS).into() });
            all.filter(|core| cores.contains(&core.real)).collect()
        }
    };
    cores.sort_by_key(|core| !bound.contains(&core.real));
    Ok(CpuNumbers { cores, hook })
}

impl CpuNumbers {
    pub fn is_valid(&self) -> bool {
        self.cores.iter().all(|core| (core.seen as usize) < CPUS_MAX) && self.hook() < ADDRESSES_END
    }

    /// True if they need no translation in this stub.
    pub fn are_native_in(&self, stub: Process) -> bool {
        let available = affinity::allowed(stub);
        self.hook.is_none() && self.cores.iter().all(|core| available.contains(&core.seen))
    }
}

/// The CPU for each number. Those in `seen` get the `available` ones in their order, and share them if they are more.
/// Every available CPU has a number, and no other number leads to one that `seen` has got.
fn translation(mut seen: Vec<u32>, available: &[u32]) -> Vec<u32> {
    let mut table = Vec::from_iter(0..CPUS_MAX as u32);
    if seen.iter().all(|cpu| available.contains(cpu)) {
        return table;
    }
    // Otherwise the bound ones stay first, so that they share as little as possible.
    if seen.len() <= available.len() {
        seen.sort_unstable();
    }
    let taken = &available[..seen.len().min(available.len())];
    let displaced = taken.iter().filter(|cpu| !seen.contains(cpu));
    let freed = seen.iter().filter(|cpu| !taken.contains(cpu));
    for (number, cpu) in seen.iter().zip(taken.iter().cycle()).chain(displaced.zip(freed)) {
        table[*number as usize] = *cpu;
    }
    table
}

/// How the CPU numbers of a process lead to the cores of its stub.
pub struct CpuTranslation<'a> {
    numbers: &'a CpuNumbers,
    available: Vec<u32>,
    table: Vec<u32>,
    is_native: bool,
}

impl CpuTranslation<'_> {
    /// The stub must not be bound yet.
    pub fn new(numbers: &CpuNumbers, stub: Process) -> CpuTranslation<'_> {
        let available = affinity::allowed(stub);
        let table = translation(numbers.cores.iter().map(|core| core.seen).collect(), &available);
        CpuTranslation { numbers, available, table, is_native: numbers.are_native_in(stub) }
    }

    pub fn core_map(&self) -> CoreMap {
        let chosen = self.numbers.cores.iter().map(|core| (core.real, self.table[core.seen as usize]));
        CoreMap { available: self.available.clone(), chosen: chosen.collect() }
    }

    /// For a stub that has its other hooks, and whose threads have their registers.
    pub fn install(&self, tracee: &mut Tracee, image: &Image) -> Result<(), Error> {
        let hook = match self.numbers.hook {
            _ if self.is_native => return Ok(()),
            Some(hook) => hook,
            None => add_hook(tracee, image)?,
        };
        let table = hook + TABLE_DISTANCE as u64;
        let highest = self.numbers.cores.iter().map(|core| u64::from(core.seen)).max().unwrap_or(0);
        let header = [MARK, tracee.read_word(table + 8)?.wrapping_add(1), (highest / 64 + 1) * 8];
        let mut entries = Vec::from_iter(self.table.iter().map(|cpu| *cpu as u16));
        for core in self.numbers.cores.iter().skip(self.available.len()) {
            entries[core.seen as usize] |= ALIAS;
        }
        let mut bytes = header.map(u64::to_le_bytes).concat();
        bytes.extend(entries.into_iter().flat_map(u16::to_le_bytes));
        tracee.write(table, &bytes)
    }
}

fn add_hook(tracee: &mut Tracee, image: &Image) -> Result<u64, Error> {
    let areas = memory::areas(tracee.process)?;
    // With a gap below it, the hook stays the start of an area.
    let is_free = |start: &u64| {
        areas.iter().all(|area| area.range.end < *start || area.range.start > start + HOOK_BYTES)
    };
    let hook = (FIRST_ADDRESS..ADDRESSES_END).step_by(ADDRESS_STEP as usize).find(is_free);
    let hook = hook.ok_or_else(|| Error::refused("its address space is full"))?;
    map_code(tracee, hook, HOOK_BYTES, affinity_hook::code())?;
    detours::install(tracee, image, &areas, hook).map(|()| hook)
}

fn map_code(tracee: &mut Tracee, address: u64, length: u64, code: &[u8]) -> Result<(), Error> {
    let protection = (libc::PROT_READ | libc::PROT_EXEC) as u64;
    let flags = (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED_NOREPLACE) as u64;
    let arguments = [address, length, protection, flags, u64::MAX, 0];
    tracee.call("map the code that keeps its CPU numbers", libc::SYS_mmap, arguments)?;
    tracee.write(address, code)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_old_numbers_spread_over_the_new_cores_and_every_core_has_a_number() {
        assert_eq!(translation(vec![5, 4], &[0, 1, 2])[..7], [4, 5, 2, 3, 0, 1, 6]);
        assert_eq!(translation(vec![0, 2, 1, 3], &[4, 5])[..4], [4, 4, 5, 5]);
        let mut prng = base::Prng::new(79);
        for _ in 0..200 {
            let [seen, available] = [(); 2].map(|()| Vec::from_iter((0..130).filter(|_| prng.one_in(5))));
            let table = translation(seen.clone(), &available);
            let got = BTreeSet::from_iter(seen.iter().map(|cpu| table[*cpu as usize]));
            assert_eq!(got.len(), seen.len().min(available.len()));
            assert!(
                got.iter().all(|cpu| available.contains(cpu))
                    && available.iter().all(|cpu| table.contains(cpu))
            );
            assert_eq!(table[..130].iter().filter(|cpu| got.contains(cpu)).count(), seen.len());
        }
        assert!(affinity_hook::code().len() <= TABLE_DISTANCE);
    }
}
