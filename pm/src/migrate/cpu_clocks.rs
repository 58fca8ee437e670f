//! Keeps the CPU clocks of a process and its threads from going back when it moves.
//!
//! The kernel cannot set them. So the calls that read them (`call_sites`) are redirected to hooks in the process's own memory, which
//! add the time used on earlier nodes (`sys::clock_hook`). Each hook is a mapping near its site, with its own copy of the offsets.

use super::Error;
use super::arch::{ADDRESSES_END, PAGE, Registers};
use super::call_sites::{CLOCK_GETTIME, GETRUSAGE, TABLE_OFFSET, TIMES};
use super::image::{CallSite, CpuClocks, CpuTime, Image, Mapping};
use super::survey::THREADS_MAX;
use super::tracee::{Calls, Tracee};
use crate::sys::clock_hook::{CHILD_TICKS, CHILDREN, PROCESS, TICKS};

const ROW_BYTES: usize = 32;
const HEADER_ROWS: usize = 2;
const ROWS_MAX: usize = THREADS_MAX + 4;
const HOOK_BYTES: u64 = ((TABLE_OFFSET + (HEADER_ROWS + ROWS_MAX) * ROW_BYTES) as u64).next_multiple_of(PAGE);
/// How far a hook may be from its site, for a jump with a 32-bit distance.
const REACH: u64 = (1 << 31) - 2 * HOOK_BYTES;
/// The usual `vm.mmap_min_addr`.
const ADDRESSES_START: u64 = 0x1_0000;
/// The index of the heap's end in [`Image::layout`].
const HEAP_END: usize = 5;
const RUSAGE_BYTES: usize = 144;

/// Injected calls that read the kernel's own clocks, without offsets.
#[derive(Debug)]
pub struct Query {
    key: i64,
    clock: u64,
    usage: u64,
    /// For a process: the children's usage, `struct tms`, and the index of the result of times(2).
    of_process: Option<(u64, u64, usize)>,
}

impl Query {
    /// For the thread `tid`, which must run `calls`.
    pub fn of_thread(calls: &mut Calls, tid: u32) -> Query {
        Query::new(calls, tid.into(), libc::CLOCK_THREAD_CPUTIME_ID, libc::RUSAGE_THREAD)
    }

    pub fn of_process(calls: &mut Calls) -> Query {
        let query = Query::new(calls, PROCESS, libc::CLOCK_PROCESS_CPUTIME_ID, libc::RUSAGE_SELF);
        let (children, ticks) = (calls.buffer(RUSAGE_BYTES), calls.buffer(32));
        calls.must("read CPU time", GETRUSAGE.into(), &[CHILDREN.cast_unsigned(), children]);
        Query { of_process: Some((children, ticks, calls.may(TIMES.into(), &[ticks]))), ..query }
    }

    fn new(calls: &mut Calls, key: i64, clock_id: i32, who: i32) -> Query {
        let (clock, usage) = (calls.buffer(16), calls.buffer(RUSAGE_BYTES));
        calls.must("read a CPU clock", CLOCK_GETTIME.into(), &[clock_id as u64, clock]);
        calls.must("read CPU time", GETRUSAGE.into(), &[who as u64, usage]);
        Query { key, clock, usage, of_process: None }
    }

    /// What the calls have found; `results` are theirs.
    pub fn answer(&self, tracee: &Tracee, results: &[u64]) -> Result<Vec<CpuTime>, Error> {
        let count = |seconds: u64, units: u64, fraction| seconds.wrapping_mul(units).wrapping_add(fraction);
        let usage = |key, total, address| {
            let [user_s, user_us, system_s, system_us] = read_row(tracee, address)?;
            let (user, system) = (count(user_s, 1_000_000, user_us), count(system_s, 1_000_000, system_us));
            Ok::<_, Error>(CpuTime { key, total, user, system })
        };
        let [seconds, nanoseconds, ..] = read_row(tracee, self.clock)?;
        let mut times = vec![usage(self.key, count(seconds, 1_000_000_000, nanoseconds), self.usage)?];
        if let Some((children, ticks, elapsed)) = self.of_process {
            let [user, system, child_user, child_system] = read_row(tracee, ticks)?;
            times.push(usage(CHILDREN, 0, children)?);
            times.push(CpuTime { key: TICKS, total: results[elapsed], user, system });
            times.push(CpuTime { key: CHILD_TICKS, total: 0, user: child_user, system: child_system });
        }
        Ok(times)
    }
}

fn read_row(tracee: &Tracee, address: u64) -> Result<[u64; 4], Error> {
    let bytes = tracee.read(address, ROW_BYTES)?;
    Ok(std::array::from_fn(|index| u64::from_ne_bytes(bytes.as_chunks().0[index])))
}

/// The clocks as the stopped process sees them: the kernel's `times`, plus the offsets of its hooks. `sites` were found while it ran.
pub fn capture(tracee: &Tracee, sites: &[CallSite], mut times: Vec<CpuTime>) -> Result<CpuClocks, Error> {
    let is_unchanged = |site: &&CallSite| {
        let code = site.current_code();
        tracee.read(site.address, code.len()).is_ok_and(|found| found == code)
    };
    let sites: Vec<CallSite> = sites.iter().filter(is_unchanged).cloned().collect();
    let Some(table) = sites.iter().find(|site| site.hook != 0).map(|site| site.hook + TABLE_OFFSET as u64)
    else {
        return Ok(CpuClocks { sites, times, generation: 1 });
    };
    let [generation, pid, rows, _] = read_row(tracee, table)?;
    let rows = if pid == u64::from(tracee.leader()) { ROWS_MAX.min(rows as usize) } else { 0 };
    for row in HEADER_ROWS..HEADER_ROWS + rows {
        let [key, total, user, system] = read_row(tracee, table + (row * ROW_BYTES) as u64)?;
        if let Some(time) = times.iter_mut().find(|time| time.key == key.cast_signed()) {
            time.total = time.total.wrapping_add(total);
            (time.user, time.system) = (time.user.wrapping_add(user), time.system.wrapping_add(system));
        }
    }
    Ok(CpuClocks { sites, times, generation: generation.wrapping_add(1) })
}

/// Adds a mapping to `image` for each site that has no hook yet, and redirects the threads that are inside a site.
pub fn place_hooks(image: &mut Image) -> Result<(), Error> {
    let heap_end = image.layout.get(HEAP_END).map_or(0, |end| end.next_multiple_of(PAGE));
    for site in image.cpu_clocks.iter_mut().flat_map(|clocks| &mut clocks.sites) {
        if site.hook == 0 {
            site.hook = free_place(&image.mappings, heap_end, site.address).ok_or_else(|| {
                Error::refused("it has no free address near its C library, to continue its CPU clocks")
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

/// The free place closest to `near` that touches a mapping, but not the growing end of a stack or of the heap.
fn free_place(mappings: &[Mapping], heap_end: u64, near: u64) -> Option<u64> {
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

/// Writes the hooks, so that the clocks continue from `clocks`. `times` are what the kernel has counted on this node.
pub fn restore(tracee: &Tracee, clocks: &CpuClocks, times: &[CpuTime]) -> Result<(), Error> {
    let mut rows = vec![[clocks.generation, tracee.leader().into(), clocks.times.len() as u64, 0], [0; 4]];
    for wanted in &clocks.times {
        let own = times.iter().find(|own| own.key == wanted.key).copied().unwrap_or_default();
        // The result of times(2) counts from an arbitrary point, which may be later on this machine.
        let total = match wanted.key {
            TICKS => wanted.total.wrapping_sub(own.total),
            _ => wanted.total.saturating_sub(own.total),
        };
        let (user, system) = (wanted.user.saturating_sub(own.user), wanted.system.saturating_sub(own.system));
        rows.push([wanted.key.cast_unsigned(), total, user, system]);
    }
    let table: Vec<u8> = rows.as_flattened().iter().flat_map(|word| word.to_ne_bytes()).collect();
    for site in &clocks.sites {
        tracee.write(site.hook, &[&site.hook_code()[..], &table].concat())?;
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
        assert_eq!(free_place(&mappings, heap_end, heap_end - 8), Some(program - HOOK_BYTES));
        assert_eq!(free_place(&mappings, heap_end, stack), Some(stack + (1 << 20)));
        assert_eq!(free_place(&mappings, heap_end, 1 << 42), None);
    }
}
