//! A child that has stayed with its parent's shadow, and the proxy that stops, continues and ends like it on the parent's node.
//!
//! The child stays a zombie until its loan ends with the reaping of its proxy, so its pid is not reused and a parent that returns still finds it.

use super::relay::is_readable;
use super::wire::{Call, CallKind};
use super::{Hold, errno_of};
use pm::sys::wait::CONTINUED;
use rustix::io::Result;
use rustix::process::{Signal, pidfd_send_signal};
use std::os::fd::OwnedFd;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::io::unix::AsyncFd;
use tokio::time::{sleep, timeout};

/// Only a parent is told of a stop, and nobody of a reaping.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const STOPPED: u32 = libc::W_STOPCODE(libc::SIGSTOP) as u32;
/// In `stat`, counted from the state.
const EXIT_CODE_FIELD: usize = 49;

/// The pipe on which a shadow learns which children to reap.
pub type Reaper = Arc<OnceLock<OwnedFd>>;

pub struct LentChild {
    pid: u32,
    pidfd: AsyncFd<Arc<OwnedFd>>,
    stat: OwnedFd,
    reaper: Reaper,
}

impl LentChild {
    pub fn new(pid: u32, pidfd: OwnedFd, stat: OwnedFd, reaper: Reaper) -> Result<LentChild> {
        let pidfd = crate::sys::register(pidfd).map_err(errno_of)?;
        Ok(LentChild { pid, pidfd, stat, reaper })
    }

    pub async fn wait(&self, known: u32) -> u32 {
        loop {
            // A child vanishes if its parent ignores SIGCHLD, or if the shadow has died.
            let status = self.status().unwrap_or(libc::SIGKILL as u32);
            if status != known {
                return status;
            }
            let _ = timeout(POLL_INTERVAL, self.pidfd.readable()).await;
        }
    }

    fn status(&self) -> Option<u32> {
        let (has_ended, mut text) = (is_readable(&self.pidfd), [0; 2_048]);
        let length = rustix::io::pread(&self.stat, &mut text, 0).ok()?;
        let after_name = text[..length].rsplit(|byte| *byte == b')').next()?;
        let mut fields = str::from_utf8(after_name).ok()?.split_ascii_whitespace();
        match has_ended {
            true => fields.nth(EXIT_CODE_FIELD)?.parse().ok(),
            false => Some(if fields.next()? == "T" { STOPPED } else { CONTINUED }),
        }
    }
}

impl Drop for LentChild {
    fn drop(&mut self) {
        if let Some(reaper) = self.reaper.get() {
            let _ = rustix::io::write(reaper, &self.pid.to_le_bytes());
        }
    }
}

/// Drives a proxy, which ends with the wait status that it reads from `input`. `proxy` and `parent` are pidfds.
pub(super) async fn follow(hold: Arc<Hold>, input: OwnedFd, proxy: OwnedFd, parent: AsyncFd<Arc<OwnedFd>>) {
    let mirror = async {
        let mut status = CONTINUED;
        while [CONTINUED, STOPPED].contains(&status) {
            let changed = hold.call(Call::of(CallKind::Wait, status.into())).await;
            status = changed.map_or(libc::SIGKILL as u32, |result| result.number as u32);
            let _ = pidfd_send_signal(&proxy, if status == STOPPED { Signal::STOP } else { Signal::CONT });
        }
        let _ = rustix::io::write(&input, &status.to_le_bytes());
        let mut pause = Duration::from_millis(1);
        while pidfd_send_signal(&proxy, Signal::CONT).is_ok() {
            sleep(pause).await;
            pause = (2 * pause).min(POLL_INTERVAL);
        }
    };
    tokio::select! {
        () = mirror => {}
        _ = parent.readable() => { let _ = pidfd_send_signal(&proxy, Signal::KILL); }
    }
}
