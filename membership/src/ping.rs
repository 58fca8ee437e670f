//! A ping for the heartbeat port, with which `ssi doctor` tests firewalls and compares clocks.
//!
//! ```text
//!  0                              4       12                      20
//!  | "SSIp" request, "SSIr" reply | token | microseconds since 1970 |
//! ```
//!
//! It needs no key, because ordinary users and machines that have not joined send it. So a reply is no larger than its request,
//! never triggers another reply, and reveals only the time.

use std::time::{Duration, SystemTime};

/// The size of a request and of a reply.
pub const PROBE_BYTES: usize = 20;

const REQUEST: [u8; 4] = *b"SSIp";
const REPLY: [u8; 4] = *b"SSIr";

fn encode(magic: [u8; 4], token: u64, micros: u64) -> Vec<u8> {
    [&magic[..], &token.to_le_bytes(), &micros.to_le_bytes()].concat()
}

fn decode(magic: [u8; 4], datagram: &[u8]) -> Option<(u64, u64)> {
    let (token, micros) = datagram.strip_prefix(&magic)?.split_first_chunk()?;
    Some((u64::from_le_bytes(*token), u64::from_le_bytes(micros.try_into().ok()?)))
}

/// A request; the reply repeats `token`.
pub fn request(token: u64) -> Vec<u8> {
    encode(REQUEST, token, 0)
}

/// The reply to `datagram`, if that is a request.
pub fn reply(datagram: &[u8], now: impl FnOnce() -> SystemTime) -> Option<Vec<u8>> {
    let (token, _) = decode(REQUEST, datagram)?;
    let micros = now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_micros();
    Some(encode(REPLY, token, u64::try_from(micros).unwrap_or(u64::MAX)))
}

/// The token and the sender's time, if `datagram` is a reply.
pub fn parse_reply(datagram: &[u8]) -> Option<(u64, SystemTime)> {
    let (token, micros) = decode(REPLY, datagram)?;
    Some((token, SystemTime::UNIX_EPOCH.checked_add(Duration::from_micros(micros))?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_request_is_answered() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(7);
        let answer = reply(&request(9), || now).unwrap();
        assert_eq!((answer.len(), request(9).len()), (PROBE_BYTES, PROBE_BYTES));
        assert_eq!(parse_reply(&answer), Some((9, now)));
        assert_eq!(reply(&answer, || now), None);
        let long = [request(9), vec![0; 30]].concat();
        for length in (0..long.len()).filter(|length| *length != PROBE_BYTES) {
            assert_eq!((reply(&long[..length], || now), parse_reply(&long[..length])), (None, None));
        }
    }
}
