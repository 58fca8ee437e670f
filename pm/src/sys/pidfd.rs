//! Awaiting a process's exit through a pidfd.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::OwnedFd;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

#[doc(hidden)]
pub use crate::compat::sys_pidfd::*;

/// Waits until the process of this pidfd has ended. Within a tokio runtime.
///
/// # Errors
/// The descriptor cannot be waited for.
pub async fn wait_for_exit(process: OwnedFd) -> io::Result<()> {
    // SAFETY: an OwnedFd always gives the same descriptor, which stays open until the registration is dropped with it.
    let process = unsafe { AsyncFd::register_with_interest(process, Interest::READABLE) }?;
    process.readable().await?.retain_ready();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::process::{Pid, PidfdFlags, pidfd_open};

    #[tokio::test]
    async fn the_end_of_a_process_is_an_event() {
        let mut child = std::process::Command::new("sleep").arg("1000").spawn().unwrap();
        let pid = Pid::from_raw(child.id() as i32).unwrap();
        let waiting = service::task::spawn(wait_for_exit(pidfd_open(pid, PidfdFlags::empty()).unwrap()));
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        child.kill().unwrap();
        waiting.await.unwrap().unwrap();
        child.wait().unwrap();
    }
}
