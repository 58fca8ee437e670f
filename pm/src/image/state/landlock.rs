//! Finds out whether Landlock confines a process. Its rules cannot be read, so a copy would run without them, and they
//! may forbid the original to execute its shadow.
//!
//! No call tells whether there are rules, but a thread can have only 16 layers of them. So it starts a thread that
//! inherits its layers and tries to add 16.

use crate::image::Error;
use crate::image::tracee::Tracee;

const LAYERS_MAX: usize = 16;
/// LANDLOCK_ACCESS_FS_EXECUTE. A set of rules must restrict something.
const EXECUTE: u64 = 1;
const TOO_MANY_LAYERS: u64 = -libc::E2BIG as u64;

/// Refuses a confined process. It must be ready for injected calls.
pub fn check(tracee: &mut Tracee) -> Result<(), Error> {
    let status = tracee.process.status()?;
    // Landlock requires one of these.
    if status.field("NoNewPrivs") != "1" && status.number("CapPrm", 16) == 0 {
        return Ok(());
    }
    let mut calls = tracee.calls();
    let restricted = calls.words(&[EXECUTE]);
    let created = calls.may(libc::SYS_landlock_create_ruleset, &[restricted, 8, 0]);
    let rules = tracee.run(tracee.leader(), &calls)?[created];
    if rules == -libc::EMFILE as u64 {
        return Err(Error::refused("it has no free descriptor; raise its limit of open files with prlimit"));
    } else if rules.cast_signed() < 0 {
        // The kernel has no Landlock, or the node's container has no access to it.
        return Ok(());
    }
    let threads: Vec<u32> = tracee.threads.keys().copied().collect();
    let checked = threads.into_iter().try_for_each(|thread| check_thread(tracee, thread, rules));
    tracee.call("close a descriptor", libc::SYS_close, [rules, 0, 0, 0, 0, 0])?;
    checked
}

fn check_thread(tracee: &mut Tracee, thread: u32, rules: u64) -> Result<(), Error> {
    let mut calls = tracee.calls();
    calls.must("give up new privileges", libc::SYS_prctl, &[libc::PR_SET_NO_NEW_PRIVS as u64, 1]);
    for _ in 0..LAYERS_MAX {
        calls.may(libc::SYS_landlock_restrict_self, &[rules, 0]);
    }
    if tracee.run_in_new_thread(thread, &calls)?.contains(&TOO_MANY_LAYERS) {
        return Err(Error::refused("it is in a Landlock sandbox, whose rules the kernel does not reveal"));
    }
    Ok(())
}
