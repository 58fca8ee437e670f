//! What the leader remembers of an object and its copies, to tell later which of them is newer. Pure.

use super::StoreNumber;

/// How new a copy is. It is stored with its checksums.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct VersionStamp {
    /// The version, assigned by the metadata server and stored only after a sync. The copy has every change
    /// acknowledged before it was assigned.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// The primary's number of the latest change. It is synced together with that change.
    #[prost(uint64, tag = "2")]
    pub sequence: u64,
    /// There was a change after the `version`.
    #[prost(bool, tag = "3")]
    pub is_changed: bool,
    /// The [`sync_tag`] of the latest change that a program has had synced; 0 before format 6.
    #[prost(uint32, tag = "4")]
    pub sync_tag: u32,
    /// The copy's header is corrupt, so the other fields tell nothing. This one is not stored.
    #[prost(bool, tag = "5")]
    pub is_unreadable: bool,
}

impl VersionStamp {
    pub fn unreadable() -> VersionStamp {
        VersionStamp { is_unreadable: true, ..VersionStamp::default() }
    }
}

/// Shortens a sequence number to the 31 bits that a copy's header has left. It is never 0.
pub fn sync_tag(sequence: u64) -> u32 {
    1 + (sequence % i32::MAX as u64) as u32
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct CopyNote {
    #[prost(uint32, tag = "1")]
    pub store: u32,
    /// The [`ObjectHistory::lives`] with which the copy's present life began.
    #[prost(uint64, tag = "2")]
    pub born: u64,
    #[prost(message, optional, tag = "3")]
    pub intact: Option<Intact>,
    #[prost(message, optional, tag = "4")]
    pub fork: Option<Fork>,
    /// The copy differs from a current one, and only the operator can choose between them.
    #[prost(bool, tag = "5")]
    pub is_conflicting: bool,
    /// The stamp of the copy from which this one is being rebuilt, if the file had changes after its version.
    #[prost(message, optional, tag = "6")]
    pub source: Option<VersionStamp>,
}

/// Nothing has been written since the copy was marked stale. The primary has this erased before the next change.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Intact {
    /// The object's version at that time.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// Present if the file had writes after that version: how often the store had been rolled back.
    #[prost(uint64, optional, tag = "2")]
    pub rollbacks: Option<u64>,
    /// The latest change that the current copies have synced since. This copy may have lost it in a crash.
    #[prost(uint64, optional, tag = "3")]
    pub synced: Option<u64>,
    /// A program or a snapshot has waited for such a sync.
    #[prost(bool, tag = "4")]
    pub is_promised: bool,
}

/// What an [`Intact`] copy may lack.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lack {
    Nothing,
    UnsyncedWrites,
}

impl Intact {
    /// `None` unless the copy with this stamp has all that was synced.
    pub fn lack(&self, stamp: VersionStamp, rollbacks: u64) -> Option<Lack> {
        (stamp.version >= self.version && stamp.sequence != 0).then_some(())?;
        let Some(before) = self.rollbacks else { return Some(Lack::Nothing) };
        let Some(synced) = self.synced else { return (before == rollbacks).then_some(Lack::UnsyncedWrites) };
        // A stamp can reach the disk without its data. If a crash had torn an fsync so, its program would have
        // repeated it on the other copies.
        let has_synced = stamp.sync_tag == sync_tag(synced) && !self.is_promised && before == rollbacks;
        (stamp.sequence == synced && (!stamp.is_changed || has_synced)).then_some(Lack::Nothing)
    }
}

/// The state from which another copy has gone on serving, without having been compared with this one.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Fork {
    #[prost(uint64, tag = "1")]
    pub sequence: u64,
    #[prost(uint32, tag = "2")]
    pub sync_tag: u32,
    /// In nanoseconds since 1970.
    #[prost(sint64, tag = "3")]
    pub time: i64,
    /// The operator has chosen the other copy. It may be half rebuilt, so its stamp tells nothing.
    #[prost(bool, tag = "4")]
    pub is_chosen: bool,
    /// This copy had a version then, and may have been newer. If it has data but no version now, it has lost its stamp.
    #[prost(bool, tag = "5")]
    pub had_version: bool,
}

impl Fork {
    pub fn at(stamp: VersionStamp, time: i64) -> Fork {
        Fork { sequence: stamp.sequence, sync_tag: stamp.sync_tag, time, ..Fork::default() }
    }

    /// Whether the copy with this stamp may have a synced change that the other one lacked.
    pub fn is_behind(&self, stamp: VersionStamp) -> bool {
        self.is_chosen
            || stamp.is_unreadable
            || (stamp.sequence > self.sequence && ![0, self.sync_tag].contains(&stamp.sync_tag))
    }
}

impl CopyNote {
    /// Whether an unfinished rebuild may have brought this copy a synced change that the `fork` lacked. Its `own` stamp
    /// would show that only at the rebuild's end.
    pub fn has_newer_source(&self, own: VersionStamp) -> bool {
        self.fork.zip(self.source).is_some_and(|(fork, source)| {
            fork.is_behind(source)
                || fork.is_behind(VersionStamp { sequence: source.sequence, ..own }) && own.sequence == 0
        })
    }

    /// Whether it takes a stamp to show that this stale copy is no newer than `fork`. A rebuild may have begun to make
    /// the copy anew, without one. But nothing has been written since it was intact, so the notes then tell.
    fn needs_stamp(&self, fork: Fork) -> bool {
        let Some(intact) = self.intact.filter(|intact| intact.version != 0) else { return false };
        #[cfg(test)]
        if crate::sim::has(crate::sim::CanaryBug::SuspectsHalfBuiltCopy) {
            return true;
        }
        let may_be_newer = match (intact.synced, self.source) {
            (None, None) => intact.rollbacks.is_some(),
            (synced, source) => {
                synced > Some(fork.sequence) || source.is_some_and(|source| fork.is_behind(source))
            }
        };
        may_be_newer || fork.is_chosen
    }

    pub fn may_be_newer(&self) -> bool {
        self.fork.is_some() || self.is_conflicting
    }
}

/// What is known of an object besides its inode. No cache lock covers it, so it can change while the file is written.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ObjectHistory {
    /// This field and the next are as in [`crate::rpc::Placement`].
    #[prost(uint64, tag = "1")]
    pub version: u64,
    #[prost(uint64, tag = "2")]
    pub losses: u64,
    /// A copy has stayed current after its store restarted, without being compared to the other copies.
    #[prost(bool, tag = "3")]
    pub is_contested: bool,
    /// Its current copies may differ by changes that were never acknowledged, or that count as lost.
    #[prost(bool, tag = "4")]
    pub may_differ: bool,
    /// The version before it was raised to keep a rolled-back copy from serving.
    #[prost(uint64, optional, tag = "5")]
    pub former_version: Option<u64>,
    /// A store whose copy was marked stale while the file was closed. Until the file is written, it has missed no
    /// change. Before format 6 there are no `notes`, and this is all that is known.
    #[prost(uint32, optional, tag = "6")]
    pub unchanged_on: Option<u32>,
    /// How often `may_differ` has been set. A comparison clears it only if this has not changed meanwhile.
    #[prost(uint64, tag = "7")]
    pub doubts: u64,
    /// How often a copy has begun a new life, by a rebuild or by serving again.
    #[prost(uint64, tag = "8")]
    pub lives: u64,
    #[prost(message, repeated, tag = "9")]
    pub notes: Vec<CopyNote>,
    /// The operator has gone on with a copy that may lack changes.
    #[prost(bool, tag = "10")]
    pub was_chosen: bool,
}

impl ObjectHistory {
    pub fn doubt_if(&mut self, may_differ: bool) {
        self.may_differ |= may_differ;
        self.doubts += u64::from(may_differ);
    }

    pub fn note(&self, store: StoreNumber) -> CopyNote {
        let none = CopyNote { store: store.0, ..CopyNote::default() };
        self.notes.iter().copied().find(|note| note.store == store.0).unwrap_or(none)
    }

    pub fn edit(&mut self, store: StoreNumber, edit: impl FnOnce(&mut CopyNote)) {
        let mut note = self.note(store);
        edit(&mut note);
        self.notes.retain(|other| other.store != store.0);
        self.notes.extend((note != CopyNote { store: store.0, ..CopyNote::default() }).then_some(note));
        self.notes.sort_by_key(|note| note.store);
    }

    pub fn stores_with(&self, is_wanted: impl Fn(&CopyNote) -> bool) -> Vec<StoreNumber> {
        self.notes.iter().filter(|note| is_wanted(note)).map(|note| StoreNumber(note.store)).collect()
    }

    /// Forgets how a copy compares with the others, because it is current or gone, or the operator has rejected it.
    pub fn settle(&mut self, store: StoreNumber) {
        self.edit(store, |note| *note = CopyNote { store: store.0, born: note.born, ..CopyNote::default() });
    }

    /// A rebuild of the copy on `target` begins, from a copy with this stamp.
    pub fn note_source(&mut self, target: StoreNumber, stamp: VersionStamp) {
        if stamp.sequence > self.note(target).source.map_or(0, |earlier| earlier.sequence) {
            self.edit(target, |note| note.source = Some(stamp));
        }
    }

    /// The store has come back with other contents. After a choice, those may be the newer ones despite their version.
    pub fn note_exchange(&mut self, store: StoreNumber) {
        if self.was_chosen {
            self.note_fork(store, false, Fork { is_chosen: true, ..Fork::default() });
        }
    }

    /// These copies lack a change, so they must not serve again by themselves.
    pub fn distrust(&mut self, stores: &[StoreNumber]) {
        stores.iter().for_each(|store| self.edit(*store, |note| note.intact = None));
    }

    pub fn note_change(&mut self) {
        self.distrust(&self.stores_with(|note| note.intact.is_some()));
    }

    /// The current copies have synced all changes up to `sequence`.
    pub fn note_sync(&mut self, sequence: u64, is_promised: bool) {
        let intact = self.notes.iter_mut().filter_map(|note| note.intact.as_mut());
        for intact in intact.filter(|intact| intact.rollbacks.is_some()) {
            intact.synced = intact.synced.max(Some(sequence));
            intact.is_promised |= is_promised;
        }
    }

    /// Another copy goes on from `fork`, without a look at that on `store`. If that has missed changes, then the newer
    /// fork no longer tells what the two had in common.
    pub fn note_fork(&mut self, store: StoreNumber, is_current: bool, fork: Fork) {
        #[cfg(test)]
        if crate::sim::has(crate::sim::CanaryBug::OverwritesNewerCopy) {
            return;
        }
        let had_version = if is_current { self.version != 0 } else { self.note(store).needs_stamp(fork) };
        let fork = Fork { had_version, ..fork };
        self.edit(store, |note| {
            let has_missed = !is_current && note.intact.is_none();
            note.fork = Some(note.fork.map_or(fork, |old| Fork {
                time: old.time,
                had_version: old.had_version || fork.had_version,
                is_chosen: old.is_chosen || fork.is_chosen,
                ..if has_missed && old.sequence <= fork.sequence { old } else { fork }
            }));
        });
    }
}
