//! Continues a forwarder that is stopped, and kills one that hangs. That loses its open files and connections, so it comes late.

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Silence is counted in ticks, so that a pause of the whole node counts as one.
const TICK: Duration = Duration::from_secs(2);
const TICKS_TO_CONTINUE: u32 = 5;
const TICKS_TO_KILL: u32 = 30;

/// Checks that `ask` gets its replies from process `pid`. Returns only if that cannot be signalled.
pub async fn run<F: Future>(pid: Option<i32>, ask: impl Fn() -> F) -> Option<()> {
    let process = pidfd_open(Pid::from_raw(pid?)?, PidfdFlags::empty()).ok()?;
    loop {
        sleep(TICK).await;
        let (mut reply, mut ticks) = (std::pin::pin!(ask()), 0);
        while timeout(TICK, &mut reply).await.is_err() {
            ticks += 1;
            let (signal, action) = match ticks {
                TICKS_TO_CONTINUE => (Signal::CONT, "continuing"),
                TICKS_TO_KILL => (Signal::KILL, "killing"),
                _ => continue,
            };
            tracing::warn!("ssi-forward has not replied for {:?}; {action} it", TICK * ticks);
            pidfd_send_signal(&process, signal).ok()?;
        }
    }
}
