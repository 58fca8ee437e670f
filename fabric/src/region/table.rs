//! The owner's table of regions and of the keys granted for them.
//!
//! Owns regions, their grants, epochs and arrival counters. Invariant: [`Regions::check`] yields a part of a region only to the
//! peer to which the key was granted, within its rights, within the region, and in the epoch of the grant.

use super::key::{KEY_DEVICES_MAX, RemoteKey, Rights};
use super::memory::{Memory, Span};
use crate::Peer;
use crate::frame::{RegionAccessHeader, ReplyStatus};
use std::fmt;
use std::sync::Arc;

/// Maximum of regions per endpoint.
pub const REGIONS_MAX: usize = 1 << 16;
/// Maximum of valid keys per region.
pub const GRANTS_MAX: usize = 1_024;

/// A region's number at its owner; never used again for another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RegionId(pub u64);

impl fmt::Display for RegionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "region {}", self.0)
    }
}

/// Why a key could not be granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GrantError {
    /// No such region, or it was dropped.
    #[error("the region is gone")]
    Gone,
    /// The region already has [`GRANTS_MAX`] valid keys.
    #[error("{GRANTS_MAX} keys of this region are in use; revoke it first")]
    TooMany,
    /// The token is in use for this region. Draw another.
    #[error("the token is in use")]
    TokenInUse,
}

#[derive(Debug)]
struct Grant {
    token: u64,
    peer: Peer,
    rights: Rights,
}

#[derive(Debug)]
struct Region {
    memory: Arc<Memory>,
    length: usize,
    epoch: u32,
    /// Sorted by token.
    grants: Vec<Grant>,
    arrivals: u64,
}

#[derive(Debug, Default)]
struct RegionSlot {
    /// The slot's generation: how many regions used it before.
    generation: u64,
    region: Option<Region>,
}

/// The regions of one endpoint.
#[derive(Debug)]
pub struct Regions {
    owner: Peer,
    slots: Vec<RegionSlot>,
    free: Vec<usize>,
}

const SLOT_BITS: u32 = REGIONS_MAX.trailing_zeros();

impl Regions {
    /// An empty table.
    pub fn new(owner: Peer) -> Regions {
        Regions { owner, slots: Vec::new(), free: Vec::new() }
    }

    /// A region of the first `length` bytes of a memory. `None` if there are [`REGIONS_MAX`] already, or the memory is shorter.
    pub fn register(&mut self, memory: Arc<Memory>, length: usize) -> Option<RegionId> {
        if length > memory.length() {
            return None;
        }
        let at = match self.free.pop() {
            Some(at) => at,
            None if self.slots.len() < REGIONS_MAX => {
                self.slots.push(RegionSlot::default());
                self.slots.len() - 1
            }
            None => return None,
        };
        let slot = &mut self.slots[at];
        slot.region = Some(Region { memory, length, epoch: 1, grants: Vec::new(), arrivals: 0 });
        Some(RegionId(slot.generation << SLOT_BITS | at as u64))
    }

    /// Removes a region, which invalidates its keys, and returns its memory. As after [`Regions::revoke`], transfers in flight
    /// must be ended before the memory is reused.
    pub fn unregister(&mut self, id: RegionId) -> Option<Arc<Memory>> {
        let at = self.index(id)?;
        let slot = &mut self.slots[at];
        slot.generation += 1;
        self.free.push(at);
        slot.region.take().map(|region| region.memory)
    }

    /// Grants a key to this peer. `token` must be unguessable. A peer that already has a key with the same rights gets that key
    /// again, so repeated grants cost nothing. The caller adds the device keys.
    ///
    /// # Errors
    /// See `GrantError`.
    pub fn grant(
        &mut self,
        id: RegionId,
        peer: Peer,
        rights: Rights,
        token: u64,
    ) -> Result<RemoteKey, GrantError> {
        let owner = self.owner;
        let region = self.region_mut(id).ok_or(GrantError::Gone)?;
        let same = region.grants.iter().find(|grant| grant.peer == peer && grant.rights == rights);
        let token = match same {
            Some(grant) => grant.token,
            None => region.add(Grant { token, peer, rights })?,
        };
        Ok(RemoteKey {
            owner,
            region: id.0,
            token,
            epoch: region.epoch,
            length: region.length as u64,
            rights,
            devices: [None; KEY_DEVICES_MAX],
        })
    }

    /// Checks an access of `peer`, which the link has authenticated, and returns its span. Tokens are not compared in constant
    /// time: a guess costs a network round trip, whose jitter far exceeds one comparison, and a stolen token is useless to
    /// another peer.
    ///
    /// # Errors
    /// The status that the initiator gets: `Denied`, `Revoked`, `OutOfBounds`.
    pub fn check(&self, peer: Peer, access: &RegionAccessHeader, write: bool) -> Result<Span, ReplyStatus> {
        let Some(region) = self.region(RegionId(access.region)) else {
            let slot = self.slots.get(access.region as usize % REGIONS_MAX);
            let was = slot.is_some_and(|slot| access.region >> SLOT_BITS < slot.generation);
            return Err(if was { ReplyStatus::Revoked } else { ReplyStatus::Denied });
        };
        if access.epoch < region.epoch {
            return Err(ReplyStatus::Revoked);
        }
        let grant = region.grants.binary_search_by_key(&access.token, |grant| grant.token);
        let grant = grant.map_or(None, |at| region.grants.get(at));
        let good = grant.is_some_and(|grant| grant.peer == peer && grant.rights.allow(write));
        if !good || access.epoch > region.epoch {
            return Err(ReplyStatus::Denied);
        }
        let end = access.offset.checked_add(access.length).ok_or(ReplyStatus::OutOfBounds)?;
        if end > region.length as u64 {
            return Err(ReplyStatus::OutOfBounds);
        }
        // Offset and length fit into `usize`: they are within the region's length.
        let (offset, length) = (access.offset as usize, access.length as usize);
        Span::of(&region.memory, offset, length).ok_or(ReplyStatus::OutOfBounds)
    }

    /// Starts a new epoch, which invalidates all keys, and returns it; `None` if there is no such region. Transfers in flight are
    /// not stopped: see [`crate::transfer::Target::forsake`].
    pub fn revoke(&mut self, id: RegionId) -> Option<u32> {
        let region = self.region_mut(id)?;
        // After 2^32 epochs an old key would get `Denied` instead of `Revoked`; its token is invalid either way.
        region.epoch = region.epoch.wrapping_add(1);
        region.grants.clear();
        Some(region.epoch)
    }

    /// Counts one completed notifying write. False if there is no such region.
    pub fn notify(&mut self, id: RegionId) -> bool {
        self.region_mut(id).map(|region| region.arrivals += 1).is_some()
    }

    /// How many notifying writes are complete; `None` if there is no such region.
    pub fn arrivals(&self, id: RegionId) -> Option<u64> {
        self.region(id).map(|region| region.arrivals)
    }

    /// A part of a region, for its owner. `None` if there is no such region or part.
    pub fn span(&self, id: RegionId, offset: usize, length: usize) -> Option<Span> {
        let region = self.region(id)?;
        let end = offset.checked_add(length)?;
        (end <= region.length).then(|| Span::of(&region.memory, offset, length))?
    }

    /// The memory of a region.
    pub fn memory(&self, id: RegionId) -> Option<&Arc<Memory>> {
        self.region(id).map(|region| &region.memory)
    }

    /// How many regions there are.
    pub fn count(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    fn index(&self, id: RegionId) -> Option<usize> {
        let at = id.0 as usize % REGIONS_MAX;
        let slot = self.slots.get(at)?;
        (slot.region.is_some() && slot.generation == id.0 >> SLOT_BITS).then_some(at)
    }

    fn region(&self, id: RegionId) -> Option<&Region> {
        self.index(id).and_then(|at| self.slots[at].region.as_ref())
    }

    fn region_mut(&mut self, id: RegionId) -> Option<&mut Region> {
        self.index(id).and_then(|at| self.slots[at].region.as_mut())
    }
}

impl Region {
    /// Adds a grant and returns its token.
    fn add(&mut self, grant: Grant) -> Result<u64, GrantError> {
        if self.grants.len() >= GRANTS_MAX {
            return Err(GrantError::TooMany);
        }
        let token = grant.token;
        match self.grants.binary_search_by_key(&token, |grant| grant.token) {
            Ok(_) => Err(GrantError::TokenInUse),
            Err(at) => {
                self.grants.insert(at, grant);
                Ok(token)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Role;
    use base::NodeId;

    fn peer(node: u32) -> Peer {
        Peer { node: NodeId(node), role: Role::Data }
    }

    fn access(key: &RemoteKey, offset: u64, length: u64) -> RegionAccessHeader {
        let (region, token, epoch) = (key.region, key.token, key.epoch);
        RegionAccessHeader { region, token, epoch, notify: false, offset, length, at: 0 }
    }

    fn one() -> (Regions, RegionId) {
        let mut regions = Regions::new(peer(1));
        let id = regions.register(Memory::new(8192).unwrap(), 5000).unwrap();
        (regions, id)
    }

    #[test]
    fn a_key_is_good_for_its_peer_its_rights_and_its_region_only() {
        let (mut regions, id) = one();
        let read = Rights { read: true, write: false };
        let key = regions.grant(id, peer(2), read, 77).unwrap();
        assert_eq!(regions.grant(id, peer(2), read, 78), Ok(key), "asking again costs no second grant");
        let good = access(&key, 1, 4999);
        assert_eq!(regions.check(peer(2), &good, false).unwrap().length(), 4999);
        let verdict =
            |peer, access: RegionAccessHeader, write| regions.check(peer, &access, write).unwrap_err();
        assert_eq!(verdict(peer(3), good, false), ReplyStatus::Denied);
        assert_eq!(verdict(peer(2), good, true), ReplyStatus::Denied);
        assert_eq!(verdict(peer(2), RegionAccessHeader { token: 78, ..good }, false), ReplyStatus::Denied);
        assert_eq!(verdict(peer(2), RegionAccessHeader { epoch: 9, ..good }, false), ReplyStatus::Denied);
        assert_eq!(
            verdict(peer(2), RegionAccessHeader { region: id.0 + 1, ..good }, false),
            ReplyStatus::Denied
        );
        assert_eq!(verdict(peer(2), access(&key, 1, 5000), false), ReplyStatus::OutOfBounds);
        assert_eq!(verdict(peer(2), access(&key, u64::MAX, 5000), false), ReplyStatus::OutOfBounds);
    }

    #[test]
    fn a_revoked_or_dropped_region_knows_its_old_keys_as_revoked() {
        let (mut regions, id) = one();
        let old = regions.grant(id, peer(2), Rights::ALL, 1).unwrap();
        assert_eq!(regions.revoke(id), Some(2));
        let new = regions.grant(id, peer(2), Rights::ALL, 2).unwrap();
        assert_eq!(regions.check(peer(2), &access(&old, 0, 1), true).unwrap_err(), ReplyStatus::Revoked);
        assert!(regions.check(peer(2), &access(&new, 0, 1), true).is_ok());
        assert!(regions.unregister(id).is_some() && regions.unregister(id).is_none());
        assert_eq!(regions.grant(id, peer(2), Rights::ALL, 1), Err(GrantError::Gone));
        let next = regions.register(Memory::new(1).unwrap(), 1).unwrap();
        assert_ne!(next, id);
        assert_eq!(regions.check(peer(2), &access(&new, 0, 1), true).unwrap_err(), ReplyStatus::Revoked);
        assert_eq!(regions.count(), 1);
    }

    #[test]
    fn arrivals_are_counted_and_grants_are_bounded() {
        let (mut regions, id) = one();
        assert!(regions.notify(id) && regions.notify(id) && !regions.notify(RegionId(5)));
        assert_eq!((regions.arrivals(id), regions.arrivals(RegionId(5))), (Some(2), None));
        for node in 0..GRANTS_MAX as u32 {
            regions.grant(id, peer(node), Rights::ALL, u64::from(node)).unwrap();
        }
        assert_eq!(regions.grant(id, peer(9999), Rights::ALL, 1 << 40), Err(GrantError::TooMany));
        regions.revoke(id);
        assert!(regions.grant(id, peer(9999), Rights::ALL, 1).is_ok());
        assert_eq!(regions.grant(id, peer(9998), Rights::ALL, 1), Err(GrantError::TokenInUse));
        assert!(regions.span(id, 4999, 1).is_some() && regions.span(id, 5000, 1).is_none());
    }
}
