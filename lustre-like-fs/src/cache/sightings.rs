//! The name under which the kernel has lately found each inode, for as long as a system call may be relying on it. Pure.

use crate::model::EntryName;
use std::collections::HashMap;
use std::time::Duration;

struct RecentLookup {
    place: EntryName,
    until: Duration,
    /// The only thread that can use the lookup's result; `None` if the kernel caches it, or the thread cannot be
    /// identified.
    thread: Option<u32>,
    /// The kernel has dropped the name under its directory's lock, so no rename is using it.
    is_invalidated: bool,
    /// This kernel has itself renamed the inode to the name, and no lookup has found it elsewhere since.
    is_renamed: bool,
}

#[derive(Default)]
pub struct RecentLookups {
    by_ino: HashMap<u64, RecentLookup>,
    by_place: HashMap<EntryName, u64>,
    /// What each thread's latest lookup has found.
    by_thread: HashMap<u32, u64>,
}

impl RecentLookups {
    pub fn add(&mut self, ino: u64, place: &EntryName, until: Duration, thread: Option<u32>) {
        let is_renamed = self.was_renamed_to(ino, place);
        let mut new = RecentLookup { place: place.clone(), until, thread, is_invalidated: false, is_renamed };
        match self.take(ino) {
            Some(old) if old.place == *place && old.thread != thread && self.is_usable(ino, &old) => {
                (new.until, new.thread) = (until.max(old.until), None)
            }
            _ => {}
        }
        self.by_thread.extend(thread.map(|thread| (thread, ino)));
        self.by_place.insert(place.clone(), ino);
        self.by_ino.insert(ino, new);
    }

    fn is_usable(&self, ino: u64, sighting: &RecentLookup) -> bool {
        sighting.thread.is_none_or(|thread| self.by_thread.get(&thread) == Some(&ino))
    }

    fn take(&mut self, ino: u64) -> Option<RecentLookup> {
        let sighting = self.by_ino.remove(&ino)?;
        if self.by_place.get(&sighting.place) == Some(&ino) {
            self.by_place.remove(&sighting.place);
        }
        Some(sighting)
    }

    /// What the thread's latest lookup has found, if the kernel could not cache that.
    pub fn latest_of(&self, thread: u32) -> Option<u64> {
        self.by_thread.get(&thread).copied()
    }

    /// Forgets the thread's latest lookup, which it no longer relies on. Returns the inode that the lookup found.
    pub fn thread_went_on(&mut self, thread: u32) -> Option<u64> {
        self.by_thread.remove(&thread)
    }

    /// A name other than `place` by which a system call may have reached `ino` at `time`. `follows_own` is true if the
    /// calling thread's previous lookup found this inode.
    pub fn other_name(
        &self,
        time: Duration,
        ino: u64,
        place: &EntryName,
        follows_own: bool,
    ) -> Option<EntryName> {
        let sighting =
            self.by_ino.get(&ino).filter(|sighting| sighting.place != *place && !sighting.is_invalidated)?;
        (follows_own || (sighting.thread.is_none() && time < sighting.until)).then(|| sighting.place.clone())
    }

    /// Records the end of an invalidation of the name that was valid `until` then. A later lookup is not affected.
    pub fn invalidated(&mut self, ino: u64, place: &EntryName, until: Duration) {
        if let Some(sighting) = self.by_ino.get_mut(&ino) {
            sighting.is_invalidated |= sighting.place == *place && sighting.until == until;
        }
    }

    /// Forgets the inode's lookup. True if a system call may have reached the inode by a name at `time`.
    pub fn remove(&mut self, time: Duration, ino: u64) -> bool {
        self.take(ino).is_some_and(|sighting| time < sighting.until)
    }

    /// Whether the last that is known of the inode is that this kernel has renamed it to `place`.
    pub fn was_renamed_to(&self, ino: u64, place: &EntryName) -> bool {
        self.by_ino.get(&ino).is_some_and(|sighting| sighting.is_renamed && sighting.place == *place)
    }

    pub fn at(&self, place: &EntryName) -> Option<u64> {
        self.by_place.get(place).copied()
    }

    /// The kernel has moved a name, or swapped two.
    pub fn moved(&mut self, moves: &[(&EntryName, &EntryName)]) {
        let taken: Vec<_> = moves
            .iter()
            .map(|(from, _)| self.at(from).and_then(|ino| Some((ino, self.take(ino)?))))
            .collect();
        for (taken, (_, to)) in taken.into_iter().zip(moves) {
            // An inode that is still here has been replaced, though it may have other names.
            if let Some(replaced) = self.by_place.get(*to).and_then(|ino| self.by_ino.get_mut(ino)) {
                replaced.is_invalidated = true;
            }
            let Some((ino, old)) = taken else { continue };
            self.add(ino, to, old.until, old.thread);
            self.by_ino.entry(ino).and_modify(|sighting| sighting.is_renamed = true);
        }
    }

    /// Forgets what had expired at `time`. True if something is left.
    pub fn sweep(&mut self, time: Duration) -> bool {
        self.by_ino.retain(|_, sighting| time < sighting.until);
        self.by_place.retain(|_, ino| self.by_ino.contains_key(ino));
        self.by_thread.retain(|_, ino| self.by_ino.contains_key(ino));
        !self.by_ino.is_empty()
    }
}
