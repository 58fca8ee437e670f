//! Lets a tracee run, and sees each of its system calls before the kernel does.

use super::{PtraceStop, STATUSES, Tracee, next_stop, registers, set_registers};
use crate::image::Error;
use crate::sys::{inject, ptrace, wait};
use std::collections::BTreeSet;
use std::time::Duration;

/// How long to wait for a stop before asking whether to go on.
const TICK: Duration = Duration::from_millis(2);

impl Tracee {
    /// Runs the process until `is_done`, and then releases it. A thread whose call (number and arguments) `admit` turns down waits
    /// until then; it must turn down all that create or end a thread, or execute a program. After an error the process is still traced.
    pub fn follow(
        self,
        mut admit: impl FnMut(libc::c_long, [u64; 6]) -> Result<bool, Error>,
        mut is_done: impl FnMut() -> Result<bool, Error>,
    ) -> Result<(), Error> {
        // Requests fail only for a thread that was killed, which its wait status shows.
        let resume = |tid, signal: i32| drop(ptrace::proceed_to_call(tid, signal));
        let mut running: BTreeSet<u32> = self.threads.keys().copied().collect();
        running.iter().for_each(|tid| resume(*tid, 0));
        let mut is_ending = false;
        while !(is_ending && running.is_empty()) {
            if !is_ending && is_done()? {
                is_ending = true;
                running.iter().for_each(|tid| drop(ptrace::interrupt(*tid)));
                continue;
            }
            for tid in stopped(&running) {
                let entered = || registers(tid).ok()?.entered_call();
                let signal = match next_stop(tid, Duration::ZERO) {
                    Ok(PtraceStop::Signal(number)) => Some(number),
                    Ok(PtraceStop::Syscall) => entered()
                        .map_or(Ok(true), |(number, arguments)| admit(number, arguments))?
                        .then_some(0),
                    Ok(PtraceStop::Interrupted | PtraceStop::Event(_)) => (!is_ending).then_some(0),
                    Ok(PtraceStop::Group) | Err(_) => None,
                };
                match signal {
                    Some(signal) if is_ending => {
                        drop(ptrace::interrupt(tid).and_then(|()| ptrace::proceed(tid, signal)))
                    }
                    Some(signal) => resume(tid, signal),
                    None => drop(running.remove(&tid)),
                }
            }
        }
        for tid in self.threads.keys() {
            let _ = super::transfers::resume(*tid);
            if let Ok(mut registers) = registers(*tid) {
                registers.repeat_signal_wait();
                let _ = set_registers(*tid, &registers);
            }
        }
        self.release();
        Ok(())
    }
}

/// Those of the threads that have a wait status. If none has, this waits a moment.
fn stopped(threads: &BTreeSet<u32>) -> Vec<u32> {
    let found: Vec<u32> = STATUSES.with_borrow_mut(|statuses| {
        while let Some(waited) = wait::next() {
            statuses.entry(waited.pid).or_default().push_back(waited.status);
        }
        statuses.retain(|_, queue| !queue.is_empty());
        statuses.keys().copied().filter(|tid| threads.contains(tid)).collect()
    });
    if found.is_empty() {
        inject::await_child(TICK);
    }
    found
}
