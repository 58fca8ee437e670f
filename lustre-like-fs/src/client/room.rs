//! What a change does when a store is full: first its file moves, and only then does the trash give way.

use super::Client;
use super::file::ObjectIo;
use crate::model::Error;
use crate::rpc::{MetadataCall, ObjectCall, ObjectRequest, Shortage, TrashCall};
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::HashMap;

const MOVES_MAX: usize = 2;
/// How often a change is repeated although the leader has found room on its stores.
const REPEATS_MAX: u32 = 8;

/// By inode, the number of changes that cannot move their file, or have tried in vain.
#[derive(Default)]
pub struct StuckFiles(Mutex<HashMap<u64, usize>>);

/// While it exists, the trash gives way to the changes of its file.
pub struct Stuck<'a> {
    files: &'a StuckFiles,
    ino: u64,
}

impl Drop for Stuck<'_> {
    fn drop(&mut self) {
        let mut files = self.files.0.lock();
        if files.get_mut(&self.ino).is_some_and(|count| {
            *count -= 1;
            *count == 0
        }) {
            files.remove(&self.ino);
        }
    }
}

impl Client {
    /// For a change that cannot move its file.
    pub(crate) fn stuck(&self, ino: u64) -> Stuck<'_> {
        *self.stuck.0.lock().entry(ino).or_default() += 1;
        Stuck { files: &self.stuck, ino }
    }

    /// Whether the caller of this request moves the file if a store is full. A buffered write has no caller any more.
    pub(super) fn may_move(&self, request: &ObjectRequest) -> bool {
        matches!(request.call, Some(ObjectCall::Write(_) | ObjectCall::Append(_) | ObjectCall::Allocate(_)))
            && !request.grant.is_some_and(|grant| grant.is_buffered)
            && !self.stuck.0.lock().contains_key(&request.object.ino)
    }

    /// Repeats a change that has found a store full. Moving the file's copies changes the inode, so the caller must hold no
    /// lock on it between the attempts.
    pub(crate) async fn making_room<T, Write: Future<Output = Result<T, Error>>>(
        &self,
        ino: u64,
        write: impl Fn() -> Write,
    ) -> Result<T, Error> {
        let mut stuck = None;
        for moves in 0.. {
            match write().await {
                Err(Error::Errno(Errno::NOSPC)) if stuck.is_some() => break,
                Err(Error::Errno(Errno::NOSPC)) if moves < MOVES_MAX && self.make_room(ino).await => {}
                Err(Error::Errno(Errno::NOSPC)) => stuck = Some(self.stuck(ino)),
                result => return result,
            }
        }
        Err(Errno::NOSPC.into())
    }

    /// Repeats a write that has stored only `written` of its `length` bytes. The store of a later stripe may be full, and
    /// many programs take a short write for a full disk.
    pub(crate) async fn completing<Write: Future<Output = Result<u64, Error>>>(
        &self,
        ino: u64,
        mut written: u64,
        length: u64,
        write: impl Fn() -> Write,
    ) -> Result<u64, Error> {
        for is_stuck in [false, true] {
            if written < length && (is_stuck || self.make_room(ino).await) {
                let _stuck = is_stuck.then(|| self.stuck(ino));
                written = match Box::pin(write()).await {
                    Err(Error::Stopped) => return Err(Error::Stopped),
                    again => written.max(again.unwrap_or(0)),
                };
            }
        }
        Ok(written)
    }

    /// False if a copy of the file has to stay on a full store.
    pub(super) async fn make_room(&self, ino: u64) -> bool {
        Box::pin(self.peers.metadata(MetadataCall::MakeRoom(ino))).await.is_ok()
    }

    /// For a change that has found a store full. True if it should be sent again. `repeats` counts those that were in vain.
    pub(super) async fn trash_gives_way(&self, io: &ObjectIo<'_>, repeats: &mut u32) -> bool {
        let bytes = match io.request.call {
            _ if self.may_move(&io.request) => return false,
            Some(ObjectCall::Allocate(allocate)) => allocate.extent.length,
            // The server that orders an append has tried this already.
            Some(ObjectCall::Append(_)) => return false,
            _ => io.payload.len() as u64,
        };
        match self.call_trash(TrashCall::GiveWayTo(Shortage { object: io.request.object, bytes })).await {
            Err(Error::Errno(Errno::NOSYS)) => self.call_trash(TrashCall::GiveWay(bytes)).await.is_ok(),
            Err(Error::Errno(Errno::AGAIN)) => {
                *repeats += 1;
                *repeats <= REPEATS_MAX
            }
            result => result.inspect(|_| *repeats = 0).is_ok(),
        }
    }
}
