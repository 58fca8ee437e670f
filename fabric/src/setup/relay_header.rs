//! The relay header, which names the destination of a relayed connection. An ordinary connection follows it, protected end to
//! end.
//!
//! ```text
//!  0              8                         24                40
//!  | "SSIWAY\r\n" | hello: node, role, ...  | code (16 bytes) |
//! ```
//!
//! The code is a truncated HMAC-SHA256 under the cluster key. Replaying the header only yields a connection to a member, which
//! still requires the handshake.

use super::Keys;
use super::preamble::{HELLO_BYTES, Hello};
use crate::{ClusterKey, Peer, Refusal};
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

/// The first eight bytes of a relayed connection.
pub const RELAY_MAGIC: [u8; 8] = *b"SSIWAY\r\n";
const SIGNED_BYTES: usize = RELAY_MAGIC.len() + HELLO_BYTES;
const CODE_BYTES: usize = 16;
/// The length of the relay header.
pub const RELAY_HEADER_BYTES: usize = SIGNED_BYTES + CODE_BYTES;

/// Encodes a relay header for the destination `peer`.
pub fn encode_relay_header(peer: Peer, key: &ClusterKey, cluster: &str) -> Vec<u8> {
    let mut bytes = RELAY_MAGIC.to_vec();
    bytes.extend_from_slice(&Hello { peer, version: 0 }.encode());
    let code = mac(&bytes, key, cluster).finalize().into_bytes();
    bytes.extend_from_slice(&code[..CODE_BYTES]);
    bytes
}

/// Removes a relay header from `input`, and returns its destination. `None` while it is incomplete.
///
/// # Errors
/// It is malformed, or was not made with a member's key.
pub fn read_relay_header(input: &mut Vec<u8>, keys: &Keys, cluster: &str) -> Result<Option<Peer>, Refusal> {
    let Some(bytes) = input.first_chunk::<RELAY_HEADER_BYTES>() else { return Ok(None) };
    let (signed, code) = bytes.split_at(SIGNED_BYTES);
    let is_ours = |key| mac(signed, key, cluster).verify_truncated_left(code).is_ok();
    if !keys.of_members().any(is_ours) {
        return Err(Refusal::WrongKey);
    }
    let hello = signed.last_chunk().map(Hello::decode).and_then(Result::ok).ok_or(Refusal::Garbage)?;
    input.drain(..RELAY_HEADER_BYTES);
    Ok(Some(hello.peer))
}

fn mac(signed: &[u8], key: &ClusterKey, cluster: &str) -> Hmac<Sha256> {
    let mut mac = Hmac::<Sha256>::new_from_slice(key.as_bytes()).expect("HMAC takes a key of any length");
    mac.update(b"ssi fabric onward");
    mac.update(signed);
    mac.update(cluster.as_bytes());
    mac
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Role;
    use base::NodeId;
    use proptest::prelude::*;

    const PEER: Peer = Peer { node: NodeId(7), role: Role::Data };

    fn keys(byte: u8) -> Keys {
        Keys::one(ClusterKey::from_bytes([byte; 32]))
    }

    #[test]
    fn a_member_of_the_cluster_is_passed_on_and_nobody_else() {
        let mut bytes = encode_relay_header(PEER, &keys(1).current, "blue");
        assert_eq!(bytes.len(), RELAY_HEADER_BYTES);
        bytes.push(5);
        assert_eq!(read_relay_header(&mut bytes.clone(), &keys(2), "blue"), Err(Refusal::WrongKey));
        assert_eq!(read_relay_header(&mut bytes.clone(), &keys(1), "red"), Err(Refusal::WrongKey));
        assert_eq!(read_relay_header(&mut bytes[..30].to_vec(), &keys(1), "blue"), Ok(None));
        assert_eq!(read_relay_header(&mut bytes, &keys(1), "blue"), Ok(Some(PEER)));
        assert_eq!(bytes, [5], "the rest is for him");
    }

    proptest! {
        #[test]
        fn one_changed_bit_is_refused(at in 0..RELAY_HEADER_BYTES, bit in 0..8) {
            let mut bytes = encode_relay_header(PEER, &keys(1).current, "blue");
            bytes[at] ^= 1u8 << bit;
            prop_assert!(read_relay_header(&mut bytes, &keys(1), "blue").is_err());
        }

        #[test]
        fn garbage_is_refused(mut bytes in prop::collection::vec(any::<u8>(), RELAY_HEADER_BYTES..100)) {
            prop_assert!(read_relay_header(&mut bytes, &keys(1), "blue").is_err());
        }
    }
}
