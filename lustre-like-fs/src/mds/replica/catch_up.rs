//! Brings a database up to an index that its Raft log no longer reaches: from another member's archive if that has the
//! entries, and by a full copy otherwise. All functions block.

use super::full_copy::FullCopy;
use super::position::AppliedPosition;
use super::sources::Sources;
use super::transfer;
use crate::mds::store::DiskStore;
use crate::mds::store::archive::Archive;
use crate::model::Error;
use crate::rpc::{ArchiveCursor, ArchivedEntry, GroupCall};
use base::NodeId;
use bytes::Bytes;
use replog::Index;
use rustix::io::Errno;
use std::sync::Arc;

/// After so many full copies that the archives could not complete, a snapshot is streamed, which needs none.
const FULL_COPIES_MAX: u32 = 2;

/// A member's database and archive.
pub struct MemberCopy {
    pub generation: u64,
    pub disk: DiskStore,
    pub archive: Arc<Archive>,
    /// `None` while the database is incomplete, or of another generation.
    pub applied: Option<AppliedPosition>,
}

/// What one member can give.
enum Offer {
    Nothing,
    /// It has reached the wanted index, but its archive does not continue this database.
    FullCopy(AppliedPosition),
    /// It runs a release without archives.
    Snapshot,
}

impl MemberCopy {
    pub fn open(generation: u64, disk: DiskStore, archive: Arc<Archive>) -> Result<MemberCopy, Error> {
        let applied = AppliedPosition::of(&disk)?.filter(|applied| applied.generation == generation);
        Ok(MemberCopy { generation, disk, archive, applied })
    }

    fn has_reached(&self, index: u64) -> bool {
        self.applied.is_some_and(|applied| applied.index >= index)
    }

    /// Archives and applies an entry, unless the database has it. True if its rows were written.
    pub fn apply(&mut self, index: Index, entry: Bytes) -> Result<bool, Error> {
        let Some(applied) = self.applied.as_mut().filter(|applied| applied.index < index.0) else {
            return Ok(false);
        };
        let archived = ArchivedEntry {
            prior_index: applied.index,
            prior_checksum: applied.checksum,
            index: index.0,
            entry,
        };
        self.archive.append(&archived);
        applied.advance(&mut self.disk, index, &archived.entry)
    }

    /// Returns when the database has reached `least`, however long that takes.
    pub fn catch_up(&mut self, sources: &dyn Sources, least: u64) -> Result<(), Error> {
        let mut full_copies = 0;
        while !self.has_reached(least) {
            let (mut newest, mut streaming) = (None::<AppliedPosition>, Vec::new());
            for member in sources.members() {
                match self.replay_from(sources, member, least)? {
                    Offer::Nothing => {}
                    Offer::FullCopy(position) if full_copies < FULL_COPIES_MAX => {
                        newest = newest.filter(|newest| newest.index > position.index).or(Some(position));
                    }
                    Offer::FullCopy(_) | Offer::Snapshot => streaming.push(member),
                }
                if self.has_reached(least) {
                    tracing::info!(source = %member, "this node has fetched the metadata changes that it missed");
                    return Ok(());
                }
            }
            if newest.is_some() || !streaming.is_empty() {
                self.replace(sources, least, newest, &streaming)?;
                full_copies += u32::from(newest.is_some());
            }
            if self.applied.is_none() || newest.is_none() {
                sources.pause()?;
            }
        }
        Ok(())
    }

    /// Applies the member's archived entries up to `least`. The Raft log brings the later ones.
    fn replay_from(&mut self, sources: &dyn Sources, member: NodeId, least: u64) -> Result<Offer, Error> {
        while !self.has_reached(least) {
            let (generation, before) = (self.generation, self.applied);
            let cursor = ArchiveCursor { generation, after: before.map(|applied| applied.index) };
            let reply = match sources.ask_one(member, GroupCall::ReadArchive(cursor))? {
                Ok(reply) => reply,
                Err(Error::Errno(Errno::NOSYS)) => return Ok(Offer::Snapshot),
                Err(_) => break,
            };
            for next in reply.entries.into_iter().take_while(|next| next.index <= least) {
                if self.applied.is_some_and(|applied| applied.is_followed_by(&next)) {
                    self.apply(Index(next.index), next.entry)?;
                }
            }
            if self.applied == before {
                let position = |index| AppliedPosition { generation, index, checksum: reply.checksum };
                return Ok(reply
                    .index
                    .filter(|index| *index >= least)
                    .map(position)
                    .map_or(Offer::Nothing, Offer::FullCopy));
            }
        }
        Ok(Offer::Nothing)
    }

    /// Tries once to replace all records: by a full copy from `start` on, or else by the snapshot of a `streaming`
    /// member.
    fn replace(
        &mut self,
        sources: &dyn Sources,
        least: u64,
        start: Option<AppliedPosition>,
        streaming: &[NodeId],
    ) -> Result<(), Error> {
        let disk = &mut self.disk;
        let fetched = if let Some(start) = start {
            let interrupted =
                FullCopy::interrupted(disk, self.generation)?.filter(|_| self.applied.is_none());
            tracing::info!(resumes = interrupted.is_some(), "fetching a copy of the metadata");
            self.applied = None;
            interrupted.map_or_else(|| FullCopy::begin(disk, start), Ok)?.finish(disk, sources)?
        } else {
            let mut attempts = streaming
                .iter()
                .map(|&member| transfer::fetch(sources, member, disk, self.generation, least));
            attempts.find_map(Result::transpose).transpose()?
        };
        if fetched.is_some() {
            // The old entries may belong to a history that the group has lost.
            self.archive.clear();
            disk.persist().all()?;
            tracing::info!("this node has a copy of the metadata");
        }
        self.applied = AppliedPosition::of(disk)?.filter(|applied| applied.generation == self.generation);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
