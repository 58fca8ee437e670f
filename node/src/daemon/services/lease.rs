//! `ssid` forwards the node's lease to `ssi-init` and, through the `lease` service of the admin socket, to `ssid --data`.
//!
//! ```text
//!  0               8
//!  | held until    |    u64, little-endian: CLOCK_BOOTTIME, nanoseconds; 0: not held. Sent repeatedly
//! ```
//!
//! Invariant: a receiver never extends the lease. While `ssid` is down, the last expiry that it sent still applies.

use base::Time;
use membership::{Lease, LeaseWriter};
use service::local::Access;
use service::{Context, Duplicate};
use std::path::PathBuf;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

/// Bounds of the time between two renewals.
const RENEWAL_MIN: Duration = Duration::from_millis(100);
const RENEWAL_MAX: Duration = Duration::from_millis(750);
/// Only a sole voter's lease, which never expires, is longer than this.
const FINITE_MAX: Duration = Duration::from_secs(3_600);
/// A lease that never expires is forwarded only this far ahead, because nodes may join meanwhile.
const HORIZON_MAX: Duration = Duration::from_secs(1);
/// Delay between attempts to connect to `ssid`.
const RETRY: Duration = Duration::from_millis(20);

/// When to send the lease again, given how much of it the receiver has left.
fn renewal_interval(left: Duration) -> Duration {
    (left / 4).clamp(RENEWAL_MIN, RENEWAL_MAX)
}

/// How much of the lease is passed on.
fn remaining(lease: &Lease) -> Duration {
    Some(lease.left()).filter(|left| *left <= FINITE_MAX).unwrap_or(HORIZON_MAX)
}

/// The expiry time to send.
fn until(lease: &Lease) -> Time {
    // Read the clock before the remaining time, so that a delay between the two can only shorten the lease.
    let (now, left) = (membership::now(), remaining(lease));
    if left.is_zero() { Time(0) } else { now + left }
}

pub fn start(context: &Context) -> Result<(), Duplicate> {
    let lease = context.lease.clone();
    context
        .local
        .register("lease", Access::Administrator, move |connection| serve(connection.stream, lease.clone()))
}

/// Streams the lease to a client until it disconnects or membership ends.
async fn serve(mut stream: UnixStream, mut lease: Lease) {
    let mut nothing = [0];
    loop {
        if stream.write_all(&until(&lease).0.to_le_bytes()).await.is_err() {
            return;
        }
        tokio::select! {
            () = tokio::time::sleep(renewal_interval(remaining(&lease))) => {}
            changed = lease.changed() => if changed.is_none() { return },
            // The client sends nothing, so any read result means that it is gone.
            _ = stream.read(&mut nothing) => return,
        }
    }
}

/// Passes the lease to `ssi-init` until membership ends. A finite lease expires there by itself. A sole voter's lease is passed
/// on unlimited, so that its processes outlast any restart of `ssid`; it must be withdrawn as soon as there are other voters.
pub async fn pass_to_init(mut lease: Lease, is_sole_voter: impl Fn() -> bool, tell: impl Fn(Time)) {
    let mut is_unlimited = false;
    loop {
        let (now, left) = (membership::now(), lease.left());
        if !left.is_zero() || is_unlimited && !is_sole_voter() {
            tell(now + left);
            is_unlimited = left > FINITE_MAX;
        }
        tokio::select! {
            () = tokio::time::sleep(renewal_interval(left)) => {}
            changed = lease.changed() => if changed.is_none() { return },
        }
    }
}

/// Receives the lease from the `ssid` at `socket`, reconnecting when it restarts. Until the first message, which an older `ssid`
/// never sends, the lease counts as held.
pub async fn follow(socket: PathBuf, lessor: LeaseWriter) {
    lessor.set(Some(Time(u64::MAX)));
    loop {
        if let Ok(mut stream) = crate::daemon::connect_service(&socket, "lease").await {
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
    use base::FrameReader;
    use base::codec::ServiceHello;
    use service::local::next_frame;

    #[test]
    fn a_finite_lease_is_passed_on_whole_and_never_extended() {
        let (lessor, lease) = Lease::new();
        let end = membership::now() + Duration::from_secs(200);
        lessor.set(Some(end));
        let passed = until(&lease);
        assert!(passed <= end && end.since(passed) < Duration::from_secs(100), "{passed:?} for {end:?}");
    }

    #[tokio::test]
    async fn an_unlimited_lease_is_withdrawn_from_the_supervisor_at_once() {
        use futures_util::poll;
        use std::cell::Cell;
        let end = membership::now() + Duration::from_secs(200);
        // When other voters join, the unlimited lease is withdrawn, whether its finite successor is still held or has expired.
        for (next, is_sole_voter, is_withdrawn) in
            [(Some(end), false, true), (None, false, true), (None, true, false)]
        {
            let ((lessor, lease), told) = (Lease::new(), Cell::new(Time(0)));
            lessor.set(Some(Time(u64::MAX)));
            let mut passing = std::pin::pin!(pass_to_init(lease, || is_sole_voter, |until| told.set(until)));
            assert!(poll!(&mut passing).is_pending() && told.get() > end + FINITE_MAX);
            lessor.set(next);
            assert!(poll!(&mut passing).is_pending());
            assert_eq!(told.get() <= next.unwrap_or_else(membership::now), is_withdrawn, "{next:?}");
        }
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
        let following = service::task::spawn(follow(socket, lessor));
        assert!(heard.wait().await && lease.left() > HORIZON_MAX, "nobody has said a word");
        let (mut stream, _) = listener.accept().await.unwrap();
        let hello: Option<ServiceHello> = next_frame(&mut stream, &mut FrameReader::default()).await.unwrap();
        assert_eq!(hello.unwrap().service, "lease");
        let telling = service::task::spawn(serve(stream, told));
        // The sender's lease is not held, and the first message reports that.
        assert_eq!(heard.changed().await, Some(false));
        ours.set(Some(Time(u64::MAX)));
        assert_eq!(heard.changed().await, Some(true));
        assert!(lease.is_held() && lease.left() <= HORIZON_MAX, "only so far ahead");
        // Once the sender is gone, the lease expires.
        telling.abort();
        drop(listener);
        while lease.is_held() {
            tokio::task::yield_now().await;
        }
        following.abort();
    }
}
