//! How the keeper knows that `ssid` lives, and of the node's lease, for the watchdog device: `ssid` tells it, in datagrams.
//!
//! ```text
//!  0               8              16
//!  | life          | held until   |    both u64, little-endian; the time is CLOCK_BOOTTIME, nanoseconds; 0: there is none
//! ```
//!
//! Invariant: what a daemon of another life said counts for nothing. A datagram that is lost, or a daemon that is away, lengthens no lease.

use crate::config::StateDir;
use crate::error::Error;
use base::Time;
use rustix::process::umask;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::time::Duration;

/// How often it is told where there is a watchdog device: twice within the shortest time in which that must be fed.
const TOLD_EVERY: Duration = Duration::from_millis(200);
/// How often where there is none: as a sign of life.
const SIGNS_EVERY: Duration = Duration::from_secs(1);
/// A lease that goes on for longer, as that of a node which need ask nobody, is told only so far ahead: nodes may join meanwhile.
const TOLD_AHEAD_MAX: Duration = Duration::from_secs(1);

/// The keeper's end.
#[derive(Debug)]
pub(super) struct Leases {
    socket: UnixDatagram,
}

impl Leases {
    /// Listens in the state directory.
    ///
    /// # Errors
    /// The socket cannot be made.
    pub(super) fn listen(state: &StateDir) -> Result<Leases, Error> {
        let path = state.keeper_socket();
        // One of a former keeper: the state directory is ours alone.
        let _ = std::fs::remove_file(&path);
        let old = umask(rustix::fs::Mode::from_raw_mode(0o177));
        let bound = UnixDatagram::bind(&path);
        umask(old);
        let socket = bound.map_err(|source| Error::File { path: path.clone(), source })?;
        socket.set_nonblocking(true).map_err(|source| Error::File { path, source })?;
        Ok(Leases { socket })
    }

    /// Until when the node has its lease, as the daemon of `life` has said since this was asked last; the latest of all.
    pub(super) fn told(&self, life: u64) -> Option<Time> {
        let mut message = [0; 17];
        let mut until = None;
        while let Ok(length) = self.socket.recv(&mut message) {
            until =
                until.max(decode(&message[..length]).filter(|(of, _)| *of == life).map(|(_, until)| until));
        }
        until
    }
}

impl AsFd for Leases {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

fn decode(message: &[u8]) -> Option<(u64, Time)> {
    let (life, until) = <&[u8; 16]>::try_from(message).ok()?.split_at(8);
    let number = |bytes: &[u8]| bytes.try_into().map(u64::from_le_bytes).ok();
    Some((number(life)?, Time(number(until)?)))
}

fn encode(life: u64, until: Time) -> [u8; 16] {
    let mut message = [0; 16];
    message[..8].copy_from_slice(&life.to_le_bytes());
    message[8..].copy_from_slice(&until.0.to_le_bytes());
    message
}

/// `ssid`'s end: tells the keeper of the lease, `guarded` if for a watchdog device.
pub(crate) async fn tell(state: StateDir, life: u64, lease: membership::Lease, guarded: bool) {
    let path = state.keeper_socket();
    let Ok(socket) = UnixDatagram::unbound() else { return };
    let mut pace = tokio::time::interval(if guarded { TOLD_EVERY } else { SIGNS_EVERY });
    loop {
        pace.tick().await;
        let (now, left) = (membership::now(), lease.left().min(TOLD_AHEAD_MAX));
        let until = if left.is_zero() { Time(0) } else { now + left };
        if !send(&socket, &path, encode(life, until)) {
            tracing::debug!("cannot reach ssi-keeper");
        }
    }
}

fn send(socket: &UnixDatagram, path: &Path, message: [u8; 16]) -> bool {
    // A keeper that reads nothing must not hold up the daemon.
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
        let leases = Leases::listen(&state).unwrap();
        assert_eq!(leases.told(7), None);
        let (socket, path) = (UnixDatagram::unbound().unwrap(), state.keeper_socket());
        for (life, until) in [(7, 400), (7, 600), (6, 9_000), (7, 500)] {
            assert!(send(&socket, &path, encode(life, Time(until))));
        }
        socket.send_to(&[1; 17], &path).unwrap();
        socket.send_to(b"garbage", &path).unwrap();
        assert_eq!(leases.told(7), Some(Time(600)));
        assert_eq!(leases.told(7), None);
        drop(leases);
        assert!(!send(&socket, &path, encode(7, Time(1))), "a keeper that is gone hears nothing");
        assert!(Leases::listen(&state).is_ok(), "the next one takes the place");
    }

    proptest! {
        #[test]
        fn any_bytes_are_a_lease_or_none(bytes in prop::collection::vec(any::<u8>(), 0..20)) {
            prop_assert_eq!(decode(&bytes).map(|(life, until)| encode(life, until).to_vec()), (bytes.len() == 16).then_some(bytes));
        }
    }
}
