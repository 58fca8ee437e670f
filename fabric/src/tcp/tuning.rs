//! Socket options.

use super::sys;
use rustix::io::Errno;
use rustix::net::sockopt;
use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

/// Sets TCP_NODELAY, and keepalive and user timeouts that detect a peer that is unresponsive for `silence`. Does nothing for a
/// stream that is not TCP.
///
/// # Errors
/// setsockopt(2), when the connection is already gone.
pub fn tune(stream: impl AsFd, silence: Duration) -> io::Result<()> {
    const PROBES: u32 = 4;
    let stream = stream.as_fd();
    match sockopt::set_tcp_nodelay(stream, true) {
        Err(Errno::OPNOTSUPP | Errno::NOPROTOOPT) => return Ok(()),
        result => result?,
    }
    let silence_ms = u32::try_from(silence.as_millis()).unwrap_or(u32::MAX);
    let second = Duration::from_secs(1);
    sockopt::set_tcp_keepidle(stream, (silence / 2).max(second))?;
    sockopt::set_tcp_keepintvl(stream, (silence / (2 * PROBES)).max(second))?;
    sockopt::set_tcp_keepcnt(stream, PROBES)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_user_timeout(stream, silence_ms)?;
    Ok(())
}

/// The longest round-trip time of a nearby peer.
const NEAR: Duration = Duration::from_micros(150);
/// The socket send buffer size for a nearby peer.
const NEAR_SEND_BYTES: usize = 256 << 10;

/// Limits the socket's send buffer for a nearby peer. The kernel's autotuning suits distant peers; for a near one it queues
/// megabytes, which have left the CPU caches when they are read. (Measured on one host: a third less CPU time per byte.)
pub fn fit_send_buffer(stream: impl AsFd) {
    let stream = stream.as_fd();
    let near = sys::round_trip(stream).is_some_and(|trip| trip <= NEAR);
    if near && let Err(error) = sockopt::set_socket_send_buffer_size(stream, NEAR_SEND_BYTES) {
        tracing::debug!(%error, "cannot resize a send buffer");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_is_tuned_and_another_stream_left_alone() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        tune(&stream, Duration::from_secs(8)).unwrap();
        assert!(stream.nodelay().unwrap());
        assert_eq!(sockopt::tcp_user_timeout(&stream).unwrap(), 8000);
        assert_eq!(sockopt::tcp_keepidle(&stream).unwrap(), Duration::from_secs(4));
        assert!(sys::round_trip(stream.as_fd()).is_some(), "the handshake is a first measure");
        fit_send_buffer(&stream);
        let (local, _other) = std::os::unix::net::UnixStream::pair().unwrap();
        tune(&local, Duration::from_secs(8)).unwrap();
        assert_eq!(sys::round_trip(local.as_fd()), None);
    }
}
