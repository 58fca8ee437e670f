//! Keeps CLOCK_MONOTONIC and CLOCK_BOOTTIME of a process continuous on another node, with a time namespace.

use crate::procfs::LOCAL_PROC;
use crate::sys::inject;
use crate::wire::ProcessClocks;
use rustix::time::{ClockId, clock_gettime};
use std::os::fd::AsFd;

const SECOND: i64 = 1_000_000_000;

pub fn boot_id() -> String {
    let id = std::fs::read_to_string(format!("{LOCAL_PROC}/sys/kernel/random/boot_id"));
    id.unwrap_or_default().trim().to_owned()
}

/// How far a process's two clocks are ahead of the machine's, in nanoseconds.
fn offsets(pid: u32) -> [i64; 2] {
    let text = std::fs::read_to_string(format!("{LOCAL_PROC}/{pid}/timens_offsets")).unwrap_or_default();
    let mut lines = text.lines().map(|line| {
        let mut numbers = line.split_ascii_whitespace().skip(1).map(|word| word.parse::<i64>().unwrap_or(0));
        numbers.next().unwrap_or(0) * SECOND + numbers.next().unwrap_or(0)
    });
    [(); 2].map(|()| lines.next().unwrap_or(0))
}

/// The machine's two clocks.
fn machine_clocks() -> [i64; 2] {
    let own = offsets(std::process::id());
    let now = [ClockId::Monotonic, ClockId::Boottime].map(clock_gettime);
    [0, 1].map(|clock| now[clock].tv_sec * SECOND + now[clock].tv_nsec - own[clock])
}

/// The clocks of the process `pid` of this node.
pub fn read(pid: u32) -> ProcessClocks {
    let (offsets, machine) = (offsets(pid), machine_clocks());
    ProcessClocks {
        boot_id: boot_id(),
        offsets_ns: offsets.into(),
        values_ns: vec![machine[0] + offsets[0], machine[1] + offsets[1]],
    }
}

/// Accounts for the time since `clocks` were read.
pub fn advance(clocks: &mut ProcessClocks, elapsed: std::time::Duration) {
    clocks.values_ns.iter_mut().for_each(|value| *value = value.saturating_add(elapsed.as_nanos() as i64));
}

/// What to write to `timens_offsets` so that `clocks` continue in the process `pid`; `None` if they do already.
pub fn adjustment(clocks: &ProcessClocks, pid: u32) -> Option<String> {
    let wanted = wanted_offsets(clocks, &boot_id(), machine_clocks())?;
    let line = |clock: ClockId, offset: i64| {
        format!("{} {} {}\n", clock as i32, offset.div_euclid(SECOND), offset.rem_euclid(SECOND))
    };
    (wanted != offsets(pid))
        .then(|| line(ClockId::Monotonic, wanted[0]) + &line(ClockId::Boottime, wanted[1]))
}

fn wanted_offsets(clocks: &ProcessClocks, boot_id: &str, machine: [i64; 2]) -> Option<[i64; 2]> {
    if clocks.boot_id == boot_id {
        return clocks.offsets_ns.first_chunk().copied();
    }
    let values: [i64; 2] = *clocks.values_ns.first_chunk()?;
    Some([0, 1].map(|clock| values[clock].saturating_sub(machine[clock])))
}

/// Continues `clocks` in this process, which has one thread and CAP_SYS_ADMIN.
pub fn continue_here(clocks: &ProcessClocks) -> std::io::Result<()> {
    let own = std::process::id();
    let Some(text) = adjustment(clocks, own) else { return Ok(()) };
    inject::unshare_time()?;
    std::fs::write(format!("{LOCAL_PROC}/{own}/timens_offsets"), text)?;
    inject::enter_time(std::fs::File::open(format!("{LOCAL_PROC}/{own}/ns/time_for_children"))?.as_fd())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clocks_continue_on_a_machine_booted_at_another_time() {
        let clocks =
            ProcessClocks { boot_id: "a".into(), offsets_ns: vec![5, 6], values_ns: vec![1_000, 2_000] };
        assert_eq!(wanted_offsets(&clocks, "a", [0, 0]), Some([5, 6]));
        assert_eq!(wanted_offsets(&clocks, "b", [300, 9_000]), Some([700, -7_000]));
    }
}
