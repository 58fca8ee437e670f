//! Signals of this process as events on a descriptor.

use super::Error;
use crate::sys::signal::is_ignored;
use signal_hook::iterator::backend::SignalDelivery;
use signal_hook::iterator::exfiltrator::SignalOnly;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;

/// Signals that a command without a shadow passes on.
pub(crate) const FORWARDED: [i32; 8] = [
    libc::SIGINT,
    libc::SIGTERM,
    libc::SIGHUP,
    libc::SIGQUIT,
    libc::SIGUSR1,
    libc::SIGUSR2,
    libc::SIGTSTP,
    libc::SIGCONT,
];

/// A set of caught signals, delivered through a descriptor. Their default actions are never restored.
pub struct CaughtSignals {
    delivery: SignalDelivery<Arc<UnixStream>, SignalOnly>,
    /// Closes after `delivery` has removed the handlers. One that wrote to a closed socket would raise SIGPIPE, whose handler would do
    /// the same for ever.
    read: Arc<UnixStream>,
}

impl std::fmt::Debug for CaughtSignals {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Signals")
    }
}

impl CaughtSignals {
    /// Catches the signals `numbers`, except those that this process ignores.
    ///
    /// # Errors
    /// A signal that cannot be caught, or no descriptors.
    pub fn catch(numbers: &[i32]) -> Result<CaughtSignals, Error> {
        let (read, write) = UnixStream::pair().map_err(Error::system("socketpair for signals"))?;
        let read = Arc::new(read);
        let wanted = numbers.iter().filter(|number| !is_ignored(**number));
        let delivery = SignalDelivery::with_pipe(read.clone(), write, SignalOnly, wanted)
            .map_err(Error::system("sigaction"))?;
        Ok(CaughtSignals { delivery, read })
    }

    /// The signals that came since the last call, each once.
    pub fn take(&mut self) -> Vec<i32> {
        self.delivery.pending().collect()
    }
}

impl AsFd for CaughtSignals {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.read.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    #[test]
    fn a_signal_makes_the_descriptor_readable() {
        // SIGPIPE is not caught, because Rust's runtime ignores it.
        let mut signals = CaughtSignals::catch(&[libc::SIGPIPE, libc::SIGWINCH]).unwrap();
        rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::PIPE).unwrap();
        rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::WINCH).unwrap();
        let deadline = Timespec { tv_sec: 5, tv_nsec: 0 };
        let fd = signals.as_fd();
        assert_eq!(poll(&mut [PollFd::from_borrowed_fd(fd, PollFlags::IN)], Some(&deadline)), Ok(1));
        assert_eq!(signals.take(), [libc::SIGWINCH]);
    }
}
