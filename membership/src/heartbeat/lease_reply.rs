//! The master's reply to a UDP heartbeat: a lease for the sending incarnation. With it `ssi-init` can tell, even while its `ssid`
//! is absent, whether the node is still in the cluster or is cut off and will be declared DOWN.
//!
//! ```text
//!  0       4         5          8      12            20         28           32                      48
//!  | magic | version | zero (3) | node | incarnation | sequence | granted us | authentication code   |
//!  | "SSIe"| u8 = 1  |          | u32  | u64         | u64      | u32        | as a heartbeat's      |
//! ```
//!
//! Invariant: the incarnation is not declared DOWN until `granted` has passed since `ssi-init` *sent* the heartbeat, by its own
//! clock.

use super::{CODE_BYTES, Heartbeat, SIGNED_BYTES, field, open, seal};
use crate::Error;
use std::time::Duration;

/// The size of a lease reply datagram.
pub const LEASE_REPLY_BYTES: usize = SIGNED_BYTES + 4 + CODE_BYTES;

const MAGIC: [u8; 4] = *b"SSIe";

/// A lease that runs from when the acknowledged heartbeat was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseReply {
    /// The acknowledged heartbeat.
    pub heartbeat: Heartbeat,
    /// The length of the lease, in whole microseconds, at most an hour.
    pub granted: Duration,
}

impl LeaseReply {
    /// The datagram, signed as a heartbeat is.
    pub fn encode(&self, key: &[u8; 32], cluster: &str) -> Vec<u8> {
        let mut bytes = self.heartbeat.bytes(MAGIC);
        let granted = u32::try_from(self.granted.as_micros()).unwrap_or(u32::MAX);
        bytes.extend_from_slice(&granted.to_le_bytes());
        seal(bytes, key, cluster)
    }

    /// Verifies and decodes a datagram.
    ///
    /// # Errors
    /// [`Error::Heartbeat`] for anything that a holder of the key did not make for this cluster.
    pub fn decode(bytes: &[u8], key: &[u8; 32], cluster: &str) -> Result<LeaseReply, Error> {
        let signed = open::<LEASE_REPLY_BYTES>(bytes, MAGIC, key, cluster)?;
        let granted = Duration::from_micros(u32::from_le_bytes(field(signed, SIGNED_BYTES)).into());
        Ok(LeaseReply { heartbeat: Heartbeat::read(signed), granted })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::{Incarnation, NodeId};
    use proptest::prelude::*;

    const KEY: [u8; 32] = [7; 32];

    fn echo() -> LeaseReply {
        let heartbeat = Heartbeat { node: NodeId(3), incarnation: Incarnation(5), sequence: 9 };
        LeaseReply { heartbeat, granted: Duration::from_millis(400) }
    }

    #[test]
    fn an_echo_comes_back_as_it_was_sent_and_is_no_heartbeat() {
        let bytes = echo().encode(&KEY, "blue");
        assert_eq!(bytes.len(), LEASE_REPLY_BYTES);
        assert_eq!(LeaseReply::decode(&bytes, &KEY, "blue").unwrap(), echo());
        assert!(LeaseReply::decode(&bytes, &KEY, "red").is_err());
        assert!(Heartbeat::decode(&bytes, &KEY, "blue").is_err());
        assert!(LeaseReply::decode(&echo().heartbeat.encode(&KEY, "blue"), &KEY, "blue").is_err());
    }

    proptest! {
        #[test]
        fn one_changed_bit_is_refused(at in 0..LEASE_REPLY_BYTES, bit in 0..8) {
            let mut bytes = echo().encode(&KEY, "blue");
            bytes[at] ^= 1u8 << bit;
            prop_assert!(LeaseReply::decode(&bytes, &KEY, "blue").is_err());
        }

        #[test]
        fn garbage_is_refused(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            prop_assert!(LeaseReply::decode(&bytes, &KEY, "blue").is_err());
        }
    }
}
