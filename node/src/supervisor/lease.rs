//! Datagrams from `ssid` to the supervisor. They serve as heartbeats, and carry the lease for the watchdog.
//!
//! ```text
//!  0               8              16
//!  | incarnation   | held until   |    both u64, little-endian; the time is CLOCK_BOOTTIME, nanoseconds; 0: no lease
//! ```
//!
//! Invariant: messages of other incarnations are ignored. A lost datagram or a dead daemon never extends the lease.

use crate::config::StateDir;
use crate::error::Error;
use base::Time;
use rustix::process::umask;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::time::Duration;

/// Send interval with a watchdog device: twice within the shortest keepalive interval.
const WATCHDOG_INTERVAL: Duration = Duration::from_millis(200);
/// Send interval without a watchdog device, where the messages are only heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// A longer lease, such as a sole voter's, is sent only this far ahead, because nodes may join meanwhile.
const HORIZON_MAX: Duration = Duration::from_secs(1);

/// The supervisor's receiving socket.
#[derive(Debug)]
pub(super) struct LeaseReceiver {
    socket: UnixDatagram,
}

impl LeaseReceiver {
    /// Listens in the state directory.
    ///
    /// # Errors
    /// The socket cannot be made.
    pub(super) fn listen(state: &StateDir) -> Result<LeaseReceiver, Error> {
        let path = state.keeper_socket();
        // Any existing socket is a dead supervisor's, since we hold the state directory's lock.
        let _ = std::fs::remove_file(&path);
        let old = umask(rustix::fs::Mode::from_raw_mode(0o177));
        let bound = UnixDatagram::bind(&path);
        umask(old);
        let socket = bound.map_err(|source| Error::File { path: path.clone(), source })?;
        socket.set_nonblocking(true).map_err(|source| Error::File { path, source })?;
        Ok(LeaseReceiver { socket })
    }

    /// Drains the socket, and returns the latest lease expiry that this incarnation's daemon has sent since the last call.
    pub(super) fn latest(&self, incarnation: u64) -> Option<Time> {
        let mut message = [0; 17];
        let mut until = None;
        while let Ok(length) = self.socket.recv(&mut message) {
            until = until
                .max(decode(&message[..length]).filter(|(of, _)| *of == incarnation).map(|(_, until)| until));
        }
        until
    }
}

impl AsFd for LeaseReceiver {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

fn decode(message: &[u8]) -> Option<(u64, Time)> {
    let (incarnation, until) = <&[u8; 16]>::try_from(message).ok()?.split_at(8);
    let number = |bytes: &[u8]| bytes.try_into().map(u64::from_le_bytes).ok();
    Some((number(incarnation)?, Time(number(until)?)))
}

fn encode(incarnation: u64, until: Time) -> [u8; 16] {
    let mut message = [0; 16];
    message[..8].copy_from_slice(&incarnation.to_le_bytes());
    message[8..].copy_from_slice(&until.0.to_le_bytes());
    message
}

/// The sender in `ssid`. `guarded` is true if the node has a watchdog device.
pub(crate) async fn send_leases(state: StateDir, incarnation: u64, lease: membership::Lease, guarded: bool) {
    let path = state.keeper_socket();
    let Ok(socket) = UnixDatagram::unbound() else { return };
    let mut pace = tokio::time::interval(if guarded { WATCHDOG_INTERVAL } else { HEARTBEAT_INTERVAL });
    loop {
        pace.tick().await;
        let (now, left) = (membership::now(), lease.left().min(HORIZON_MAX));
        let until = if left.is_zero() { Time(0) } else { now + left };
        if !send(&socket, &path, encode(incarnation, until)) {
            tracing::debug!("cannot reach ssi-keeper");
        }
    }
}

fn send(socket: &UnixDatagram, path: &Path, message: [u8; 16]) -> bool {
    // Non-blocking, so that a supervisor that does not read cannot stall the daemon.
    socket.set_nonblocking(true).is_ok() && socket.send_to(&message, path).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn the_latest_word_of_the_present_life_counts() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateDir(dir.path().into());
        let leases = LeaseReceiver::listen(&state).unwrap();
        assert_eq!(leases.latest(7), None);
        let (socket, path) = (UnixDatagram::unbound().unwrap(), state.keeper_socket());
        for (incarnation, until) in [(7, 400), (7, 600), (6, 9_000), (7, 500)] {
            assert!(send(&socket, &path, encode(incarnation, Time(until))));
        }
        socket.send_to(&[1; 17], &path).unwrap();
        socket.send_to(b"garbage", &path).unwrap();
        assert_eq!(leases.latest(7), Some(Time(600)));
        assert_eq!(leases.latest(7), None);
        drop(leases);
        assert!(!send(&socket, &path, encode(7, Time(1))), "a keeper that is gone hears nothing");
        assert!(LeaseReceiver::listen(&state).is_ok(), "the next one takes the place");
    }

    proptest! {
        #[test]
        fn any_bytes_are_a_lease_or_none(bytes in prop::collection::vec(any::<u8>(), 0..20)) {
            prop_assert_eq!(decode(&bytes).map(|(incarnation, until)| encode(incarnation, until).to_vec()), (bytes.len() == 16).then_some(bytes));
        }
    }
}
