//! Cluster-wide lockspace records. A lockspace's attributes are in the value block of a lock that each member node holds.
//!
//! ```text
//!  resource (RECORDS, the lockspace's name)
//!  0         1   2      4     8     12    32
//!  | version | 0 | mode | uid | gid | 0 ... |      little-endian
//!
//!  joining:  PW --read--> EX with NOQUEUE --granted--> no members: create, write the record --> CR; or report it missing
//!                                         --refused--> it exists, with the record just read --> CR, while this node is a member
//! ```
//!
//! PW serializes joiners and is compatible with the members' CR. A lockspace exists while any node holds the CR, so it ends with
//! the last member's release or death, whatever the value block still contains.
//!
//! Invariants: a record never changes while its lockspace exists, so a copy marked VALNOTVALID is still correct. An unreadable
//! record admits only root and the daemon's user.

use super::spaces::LockspacePermissions;
use crate::client::status;
use crate::event::{Lockspace, Refusal, VALUE_BYTES};
use crate::flags::Flags;
use crate::handle::{Handle, Lock};
use crate::mode::Mode;
use crate::name::Name;
use std::collections::BTreeMap;
use std::time::Duration;

/// The lockspace of the records. No named lockspace has this id.
const RECORDS: Lockspace = Lockspace(0);
const VERSION: u8 = 1;
/// How long to wait for the node's lease. A daemon that has just started gets it within this time.
const LEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout of a record lookup. Conflicting locks on a record are brief, unless a node lacks its lease.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The record locks of the lockspaces that this node has joined.
#[derive(Default)]
pub struct LockspaceRecords {
    held: BTreeMap<Vec<u8>, Lock>,
}

/// The result of looking up a lockspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordLookup {
    /// This node was already a member, or has just created the lockspace.
    Local,
    /// Other nodes are members, and this node has now joined.
    Remote(LockspacePermissions),
    /// The lockspace does not exist.
    Missing,
}

impl LockspaceRecords {
    /// Joins a lockspace, or creates it with the attributes `ours` if it does not exist.
    ///
    /// # Errors
    /// A status code: the cluster did not reply in time, or a limit is reached.
    pub async fn find(
        &mut self,
        locks: &Handle,
        name: &[u8],
        ours: Option<LockspacePermissions>,
    ) -> Result<RecordLookup, u32> {
        if self.held.contains_key(name) {
            return Ok(RecordLookup::Local);
        }
        tokio::time::timeout(LEASE_TIMEOUT, locks.served()).await.map_err(|_| status::NO_QUORUM)?;
        let resource = Name::new(name).map_err(|_| status::INVALID)?;
        let found = tokio::time::timeout(LOOKUP_TIMEOUT, enter(locks, resource, ours)).await;
        let (found, lock) = found.map_err(|_| status::TIMED_OUT)?.map_err(status::from_refusal)?;
        if let Some(lock) = lock {
            self.held.insert(name.to_vec(), lock);
        }
        Ok(found)
    }

    /// Releases the records of the lockspaces for which `is_in` is false.
    pub fn retain(&mut self, is_in: impl Fn(&[u8]) -> bool) {
        self.held.retain(|name, _| is_in(name));
    }
}

async fn enter(
    locks: &Handle,
    name: Name,
    ours: Option<LockspacePermissions>,
) -> Result<(RecordLookup, Option<Lock>), Refusal> {
    let mut lock = locks.lock(RECORDS, name, Mode::PW, Flags::VALBLK).await?;
    let theirs = lock.value().and_then(decode).unwrap_or_default();
    match (lock.convert(Mode::EX, Flags::NOQUEUE, None).await, ours) {
        (Ok(()), None) => Ok((RecordLookup::Missing, None)),
        (Ok(()), Some(ours)) => {
            lock.convert(Mode::CR, Flags::VALBLK, Some(encode(ours))).await?;
            Ok((RecordLookup::Local, Some(lock)))
        }
        (Err(Refusal::Again), _) => {
            lock.convert(Mode::CR, Flags::NONE, None).await?;
            Ok((RecordLookup::Remote(theirs), Some(lock)))
        }
        (Err(other), _) => Err(other),
    }
}

fn encode(attributes: LockspacePermissions) -> [u8; VALUE_BYTES] {
    let mut value = [0; VALUE_BYTES];
    value[0] = VERSION;
    value[2..4].copy_from_slice(&(attributes.mode as u16).to_le_bytes());
    value[4..8].copy_from_slice(&attributes.uid.to_le_bytes());
    value[8..12].copy_from_slice(&attributes.gid.to_le_bytes());
    value
}

fn decode(value: &[u8; VALUE_BYTES]) -> Option<LockspacePermissions> {
    let [VERSION, 0, m0, m1, u0, u1, u2, u3, g0, g1, g2, g3, rest @ ..] = *value else { return None };
    let (uid, gid) = (u32::from_le_bytes([u0, u1, u2, u3]), u32::from_le_bytes([g0, g1, g2, g3]));
    let is_known = rest.iter().all(|byte| *byte == 0);
    is_known.then_some(LockspacePermissions { uid, gid, mode: u16::from_le_bytes([m0, m1]).into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_read_as_it_was_written_and_nothing_else_is_one() {
        let attributes = LockspacePermissions { uid: 70_000, gid: 80_000, mode: 0o640 };
        let value = encode(attributes);
        assert_eq!(decode(&value), Some(attributes));
        for (at, byte) in [(0, 2), (1, 1), (31, 1)] {
            let mut other = value;
            other[at] = byte;
            assert_eq!(decode(&other), None);
        }
        assert_eq!(decode(&[0; VALUE_BYTES]), None);
    }
}
