//! The holders of all cache locks, stored compactly, and how many locks each client has. Pure.

use super::Holder;
use crate::rpc::ClientId;
use foldhash::fast::FixedState;
use std::collections::HashMap;
use std::collections::hash_map::Entry;

/// The parts grow one at a time, so that no request waits while millions of locks are moved.
const PARTS: usize = 256;
/// Files that were created together lie in one part.
const INODES_PER_RUN: u64 = 4_096;

/// Most inodes have one holder, which needs no allocation. Several are sorted by client.
enum InodeHolders {
    One(Holder),
    Several(Vec<Holder>),
}

impl InodeHolders {
    fn as_slice(&self) -> &[Holder] {
        match self {
            InodeHolders::One(holder) => std::slice::from_ref(holder),
            InodeHolders::Several(holders) => holders,
        }
    }

    fn as_mut_slice(&mut self) -> &mut [Holder] {
        match self {
            InodeHolders::One(holder) => std::slice::from_mut(holder),
            InodeHolders::Several(holders) => holders,
        }
    }

    fn add(&mut self, holder: Holder) {
        let mut all = match std::mem::replace(self, InodeHolders::Several(Vec::new())) {
            InodeHolders::One(first) => vec![first],
            InodeHolders::Several(all) => all,
        };
        if all.len() == all.capacity() {
            all.reserve_exact(all.len().div_ceil(2));
        }
        all.insert(all.partition_point(|other| other.client < holder.client), holder);
        *self = InodeHolders::Several(all);
    }

    /// False if that was the last holder.
    fn remove(&mut self, at: usize) -> bool {
        let InodeHolders::Several(all) = self else { return false };
        all.remove(at);
        match all.len() {
            1 => *self = InodeHolders::One(all.remove(0)),
            left if left < all.capacity() / 2 => all.shrink_to_fit(),
            _ => {}
        }
        true
    }
}

fn position(holders: &[Holder], client: ClientId) -> Option<usize> {
    holders.binary_search_by_key(&client, |holder| holder.client).ok()
}

fn part_of(ino: u64) -> usize {
    (ino / INODES_PER_RUN) as usize % PARTS
}

#[derive(Clone, Copy, Default)]
pub struct LockCounts {
    pub held: usize,
    /// How many of the client's locks have ended so far.
    pub ended: usize,
}

#[derive(Default)]
pub struct Holders {
    /// As many as are in use.
    parts: Vec<HashMap<u64, InodeHolders, FixedState>>,
    counts: HashMap<ClientId, LockCounts, FixedState>,
    total: usize,
}

impl Holders {
    pub fn total(&self) -> usize {
        self.total
    }

    pub fn counts(&self, client: ClientId) -> LockCounts {
        self.counts.get(&client).copied().unwrap_or_default()
    }

    pub fn of(&self, ino: u64) -> &[Holder] {
        self.parts.get(part_of(ino)).and_then(|part| part.get(&ino)).map_or(&[], InodeHolders::as_slice)
    }

    pub fn of_mut(&mut self, ino: u64) -> &mut [Holder] {
        let holders = self.parts.get_mut(part_of(ino)).and_then(|part| part.get_mut(&ino));
        holders.map_or(&mut [], InodeHolders::as_mut_slice)
    }

    pub fn get(&self, ino: u64, client: ClientId) -> Option<&Holder> {
        let holders = self.of(ino);
        position(holders, client).map(|at| &holders[at])
    }

    pub fn get_mut(&mut self, ino: u64, client: ClientId) -> Option<&mut Holder> {
        let holders = self.of_mut(ino);
        position(holders, client).map(|at| &mut holders[at])
    }

    /// All locked inodes.
    pub fn inos(&self) -> impl Iterator<Item = u64> {
        self.parts.iter().flat_map(|part| part.keys().copied())
    }

    pub fn parts(&self) -> usize {
        self.parts.len()
    }

    /// The locks in one part, with their inodes.
    pub fn in_part(&self, part: usize) -> impl Iterator<Item = (u64, &Holder)> {
        let all = self.parts.get(part).into_iter().flatten();
        all.flat_map(|(ino, holders)| holders.as_slice().iter().map(|held| (*ino, held)))
    }

    /// Its client must have no lock on the inode yet.
    pub fn insert(&mut self, ino: u64, holder: Holder) {
        self.counts.entry(holder.client).or_default().held += 1;
        self.total += 1;
        self.parts.resize_with(self.parts.len().max(part_of(ino) + 1), HashMap::default);
        match self.parts[part_of(ino)].entry(ino) {
            Entry::Occupied(others) => others.into_mut().add(holder),
            Entry::Vacant(place) => _ = place.insert(InodeHolders::One(holder)),
        }
    }

    pub fn remove(&mut self, ino: u64, client: ClientId) {
        let Some(at) = position(self.of(ino), client) else { return };
        let part = &mut self.parts[part_of(ino)];
        if part.get_mut(&ino).is_some_and(|holders| !holders.remove(at)) {
            part.remove(&ino);
            if part.len() + 16 < part.capacity() / 4 {
                part.shrink_to(2 * part.len());
            }
        }
        let counts = self.counts.entry(client).or_default();
        (counts.held, counts.ended, self.total) = (counts.held - 1, counts.ended + 1, self.total - 1);
    }

    pub fn remove_in_part(&mut self, part: usize, ends: impl Fn(&Holder) -> bool) {
        let ending = Vec::from_iter(
            self.in_part(part).filter(|(_, held)| ends(held)).map(|(ino, held)| (ino, held.client)),
        );
        ending.into_iter().for_each(|(ino, client)| self.remove(ino, client));
    }

    pub fn remove_client(&mut self, client: ClientId) {
        for part in 0..self.parts.len() {
            if self.counts(client).held > 0 {
                self.remove_in_part(part, |held| held.client == client);
            }
        }
        self.counts.remove(&client);
    }
}
