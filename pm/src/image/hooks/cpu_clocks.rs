//! Keeps the CPU clocks of a process and its threads from going back when it moves.
//!
//! The kernel cannot set them. So the calls that read them (`call_sites`) are redirected to `hooks`, which add the time used on earlier
//! nodes (`sys::clock_hook`).

use super::call_sites::{CLOCK_GETTIME, GETRUSAGE, TIMES};
use crate::image::Error;
use crate::image::state::survey::THREADS_MAX;
use crate::image::tracee::{SyscallBatch, Tracee};
use crate::sys::clock_hook::{CHILD_TICKS, CHILDREN, PROCESS, TICKS};
use crate::wire::process_image::{CallSite, CpuTime};

const ROW_BYTES: usize = 32;
const HEADER_ROWS: usize = 2;
const ROWS_MAX: usize = THREADS_MAX + 4;
pub const TABLE_BYTES_MAX: usize = (HEADER_ROWS + ROWS_MAX) * ROW_BYTES;
const RUSAGE_BYTES: usize = 144;

/// Injected calls that read the kernel's own clocks, without offsets.
#[derive(Debug)]
pub struct ClockQuery {
    key: i64,
    clock: u64,
    usage: u64,
    /// For a whole process: the addresses of its children's `rusage` and of its `struct tms`, and the index of the result of times(2).
    of_process: Option<(u64, u64, usize)>,
}

impl ClockQuery {
    /// Adds calls that read the CPU clocks of thread `tid`, which must itself run `calls`.
    pub fn of_thread(calls: &mut SyscallBatch, tid: u32) -> ClockQuery {
        ClockQuery::new(calls, tid.into(), libc::CLOCK_THREAD_CPUTIME_ID, libc::RUSAGE_THREAD)
    }

    pub fn of_process(calls: &mut SyscallBatch) -> ClockQuery {
        let query = ClockQuery::new(calls, PROCESS, libc::CLOCK_PROCESS_CPUTIME_ID, libc::RUSAGE_SELF);
        let (children, ticks) = (calls.buffer(RUSAGE_BYTES), calls.buffer(32));
        calls.must("read CPU time", GETRUSAGE.into(), &[CHILDREN.cast_unsigned(), children]);
        ClockQuery { of_process: Some((children, ticks, calls.may(TIMES.into(), &[ticks]))), ..query }
    }

    fn new(calls: &mut SyscallBatch, key: i64, clock_id: i32, who: i32) -> ClockQuery {
        let (clock, usage) = (calls.buffer(16), calls.buffer(RUSAGE_BYTES));
        calls.must("read a CPU clock", CLOCK_GETTIME.into(), &[clock_id as u64, clock]);
        calls.must("read CPU time", GETRUSAGE.into(), &[who as u64, usage]);
        ClockQuery { key, clock, usage, of_process: None }
    }

    /// The times that the injected calls read, given their `results`.
    pub fn read_times(&self, tracee: &Tracee, results: &[u64]) -> Result<Vec<CpuTime>, Error> {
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

/// The clocks as the stopped process sees them: the kernel's `times`, plus the offsets of the hooks of `sites`.
pub fn capture(tracee: &Tracee, sites: &[CallSite], mut times: Vec<CpuTime>) -> Result<Vec<CpuTime>, Error> {
    let Some(table) = sites.iter().filter(|site| !site.is_stat()).find_map(CallSite::table) else {
        return Ok(times);
    };
    let [_, pid, rows, _] = read_row(tracee, table)?;
    let rows = if pid == u64::from(tracee.leader()) { ROWS_MAX.min(rows as usize) } else { 0 };
    for row in HEADER_ROWS..HEADER_ROWS + rows {
        let [key, total, user, system] = read_row(tracee, table + (row * ROW_BYTES) as u64)?;
        if let Some(time) = times.iter_mut().find(|time| time.key == key.cast_signed()) {
            time.total = time.total.wrapping_add(total);
            (time.user, time.system) = (time.user.wrapping_add(user), time.system.wrapping_add(system));
        }
    }
    Ok(times)
}

/// Builds the hooks' table of offsets, with which the CPU clocks of process `pid` continue from `used`. `times` are what this node's kernel has
/// counted.
pub fn table(generation: u64, pid: u32, used: &[CpuTime], times: &[CpuTime]) -> Vec<u8> {
    let mut rows = vec![[generation, pid.into(), used.len() as u64, 0], [0; 4]];
    for wanted in used {
        let own = times.iter().find(|own| own.key == wanted.key).copied().unwrap_or_default();
        // The result of times(2) counts from an arbitrary point, which may be later on this machine.
        let total = match wanted.key {
            TICKS => wanted.total.wrapping_sub(own.total),
            _ => wanted.total.saturating_sub(own.total),
        };
        let (user, system) = (wanted.user.saturating_sub(own.user), wanted.system.saturating_sub(own.system));
        rows.push([wanted.key.cast_unsigned(), total, user, system]);
    }
    rows.as_flattened().iter().flat_map(|word| word.to_ne_bytes()).collect()
}
