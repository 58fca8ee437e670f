//! The service `lease` of the admin socket: `ssid` tells `ssid --data` of its node until when the node may serve.
//!
//! ```text
//!  0               8
//!  | held until    |    u64, little-endian: CLOCK_BOOTTIME, nanoseconds; 0: it is not held. Again and again
//! ```
//!
//! Invariant: nobody lengthens a lease: while `ssid` is away, what it said last runs out by the clock.

use base::Time;
use membership::{Lease, Lessor};
use std::path::PathBuf;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

/// Bounds of the time between two renewals.
const RENEWAL_MIN: Duration = Duration::from_millis(100);
const RENEWAL_MAX: Duration = Duration::from_millis(750);
/// Only a sole voter's lease, which never expires, is longer than this.
const FINITE_MAX: Duration = Duration::from_secs(3_600);
/// Such a lease is passed on only this far ahead: nodes may join meanwhile.
const TOLD_AHEAD_MAX: Duration = Duration::from_secs(1);
/// The pause between two tries to reach `ssid`.
const RETRY: Duration = Duration::from_millis(20);

/// When to pass a lease on again, if the receiver knows that so much of it is left.
pub fn renewal_interval(left: Duration) -> Duration {
    (left / 4).clamp(RENEWAL_MIN, RENEWAL_MAX)
}

/// How much of the lease is passed on.
fn remaining(lease: &Lease) -> Duration {
    Some(lease.left()).filter(|left| *left <= FINITE_MAX).unwrap_or(TOLD_AHEAD_MAX)
}

/// Until when the lease is held, as it is told.
fn until(lease: &Lease) -> Time {
    // The clock first, so that a delay in between shortens the lease.
    let (now, left) = (membership::now(), remaining(lease));
    if left.is_zero() { Time(0) } else { now + left }
}

/// Tells whoever is at the other end of the lease, until that goes or membership ends.
pub async fn tell(mut stream: UnixStream, mut lease: Lease) {
    let mut nothing = [0];
    loop {
        if stream.write_all(&until(&lease).0.to_le_bytes()).await.is_err() {
            return;
        }
        tokio::select! {
            () = tokio::time::sleep(renewal_interval(remaining(&lease))) => {}
            changed = lease.changed() => if changed.is_none() { return },
            // Nothing is ever sent this way: whatever arrives is the end.
            _ = stream.read(&mut nothing) => return,
        }
    }
}

/// Hears of the lease from the `ssid` at `socket`, over its restarts. Before the first word, which an `ssid` of an earlier version never says,
/// nothing is held up.
pub async fn follow(socket: PathBuf, lessor: Lessor) {
    lessor.set(Some(Time(u64::MAX)));
    loop {
        if let Ok(mut stream) = super::connect_service(&socket, "lease").await {
            let mut word = [0; 8];
            while stream.read_exact(&mut word).await.is_ok() {
                let until = Time(u64::from_le_bytes(word));
                lessor.set((until > Time(0)).then_some(until));
            }
        }
        tokio::time::sleep(RETRY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::server::next_frame;
    use base::FrameReader;
    use base::codec::ServiceHello;

    #[test]
    fn a_finite_lease_is_passed_on_whole_and_never_extended() {
        let (lessor, lease) = Lease::new();
        let end = membership::now() + Duration::from_secs(200);
        lessor.set(Some(end));
        let passed = until(&lease);
        assert!(passed <= end && end.since(passed) < Duration::from_secs(100), "{passed:?} for {end:?}");
    }

    #[tokio::test]
    async fn a_lease_is_told_as_long_as_it_is_held_and_not_beyond() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("socket");
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        let (ours, told) = Lease::new();
        let (lessor, lease) = Lease::new();
        assert!(!lease.is_held());
        let mut heard = lease.clone();
        let following = tokio::spawn(follow(socket, lessor));
        assert!(heard.wait().await && lease.left() > TOLD_AHEAD_MAX, "nobody has said a word");
        let (mut stream, _) = listener.accept().await.unwrap();
        let hello: Option<ServiceHello> = next_frame(&mut stream, &mut FrameReader::default()).await.unwrap();
        assert_eq!(hello.unwrap().service, "lease");
        let telling = tokio::spawn(tell(stream, told));
        // The other end is not held: the first word says so.
        assert_eq!(heard.changed().await, Some(false));
        ours.set(Some(Time(u64::MAX)));
        assert_eq!(heard.changed().await, Some(true));
        assert!(lease.is_held() && lease.left() <= TOLD_AHEAD_MAX, "only so far ahead");
        // Who is gone says nothing: the word runs out.
        telling.abort();
        drop(listener);
        while lease.is_held() {
            tokio::task::yield_now().await;
        }
        following.abort();
    }
}
