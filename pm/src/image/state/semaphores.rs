//! Finds a process's SEM_UNDO adjustments, which the kernel would apply when the original ends.
//!
//! No call reads an adjustment, but semop(2) gives ERANGE if one would leave the range of a `short`. So the process runs a list of
//! operations that takes an adjustment of 0 exactly to both limits. Its last operation always fails, so the kernel undoes them all.

use crate::image::Error;
use crate::image::tracee::{SyscallBatch, Tracee};
use crate::procfs::LOCAL_PROC;

/// Each step changes the semaphore by this much and back. The list then has fewer operations than the smallest SEMOPM, 32.
const STEP: i16 = 8_192;
const PROBES_AT_ONCE: usize = 1_024;
const OUT_OF_RANGE: u64 = -libc::ERANGE as u64;

#[derive(Clone, Copy)]
struct Semaphore {
    set: u64,
    index: u16,
}

/// Those of this node's sets on which any process has operated.
fn used() -> Vec<Semaphore> {
    let table = std::fs::read_to_string(format!("{LOCAL_PROC}/sysvipc/sem")).unwrap_or_default();
    let parse = |line: &str| {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        let [_, set, _, count, _, _, _, _, operated, ..] = fields[..] else { return None };
        let (set, count): (u64, u16) = (set.parse().ok()?, count.parse().ok()?);
        (operated != "0").then(|| (0..count).map(move |index| Semaphore { set, index }))
    };
    table.lines().filter_map(parse).flatten().collect()
}

impl Semaphore {
    /// Each step first changes the value in the direction `sign`, so that needs room for one `STEP`.
    fn probe(self, calls: &mut SyscallBatch, sign: i16) -> usize {
        let step = |undone: i16| {
            [sign, -sign]
                .map(|sign| (sign * undone.abs(), if sign == undone.signum() { libc::SEM_UNDO } else { 0 }))
        };
        let steps = [STEP; 4].into_iter().chain([-STEP; 7]).chain([1 - STEP]).flat_map(step);
        let list: Vec<[u16; 3]> = steps
            .chain([(i16::MIN, 0)])
            .map(|(change, flags)| [self.index, change.cast_unsigned(), (flags | libc::IPC_NOWAIT) as u16])
            .collect();
        let bytes: Vec<u8> = list.iter().flatten().flat_map(|field| field.to_ne_bytes()).collect();
        let arguments = [self.set, calls.bytes(&bytes), list.len() as u64];
        calls.may(libc::SYS_semop, &arguments)
    }

    /// True if only its value was out of range, not an adjustment.
    fn is_merely_high(self, tracee: &mut Tracee) -> Result<bool, Error> {
        let mut calls = tracee.calls();
        let value = calls.may(libc::SYS_semctl, &[self.set, self.index.into(), libc::GETVAL as u64]);
        let downwards = self.probe(&mut calls, -1);
        let results = tracee.run(tracee.leader(), &calls)?;
        Ok(results[value].cast_signed() > i64::from(2 * STEP) && results[downwards] != OUT_OF_RANGE)
    }
}

/// Refuses a process that has an adjustment. It must be ready for injected calls.
pub fn check(tracee: &mut Tracee) -> Result<(), Error> {
    for semaphores in used().chunks(PROBES_AT_ONCE) {
        let mut calls = tracee.calls();
        semaphores.iter().for_each(|semaphore| _ = semaphore.probe(&mut calls, 1));
        for (semaphore, result) in semaphores.iter().zip(tracee.run(tracee.leader(), &calls)?) {
            if result == OUT_OF_RANGE && !semaphore.is_merely_high(tracee)? {
                return Err(Error::refused(format!(
                    "it holds semaphore {} of the System V set {} with SEM_UNDO; try again when it has released that",
                    semaphore.index, semaphore.set
                )));
            }
        }
    }
    Ok(())
}
