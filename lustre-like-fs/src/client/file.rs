//! A regular file as the client sees it, and RPCs about its objects.

use super::Client;
use crate::model::layout::ObjectExtent;
use crate::model::{Attr, BLOCK, Error, Extent, Inode, Layout, ObjectId, ObjectMap, ObjectRef, StoreNumber};
use crate::namespace::{MemoryStore, MetadataTransaction};
use crate::peers::{BACKOFF, RemoteAccessGuard, WritePayload};
use crate::rpc::{
    self, MISDIRECTED, MetadataCall, MetadataResponse, ObjectCall, ObjectRequest, ObjectResponse, Placement,
    PlacementRequest, Scrub,
};
use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use tokio::time::Instant;

const CACHED_MAX: usize = 16_384;

#[derive(Clone)]
pub struct File {
    pub attr: Attr,
    pub layout: Layout,
    pub map: ObjectMap,
    pub may_have_xattrs: bool,
    /// The file's own number of copies; 0: the default.
    pub copies: u32,
    /// The nearest directory with a quota that contains the file; 0: none.
    pub tree: u64,
    pub fetched: Instant,
}

impl File {
    /// EINVAL if the response is not about a regular file.
    pub fn of(response: &MetadataResponse) -> Result<File, Error> {
        let (Some(attr), Some(layout), Some(map)) =
            (&response.reply.attr, &response.reply.layout, &response.objects)
        else {
            return Err(Errno::INVAL.into());
        };
        if !layout.is_valid() || map.objects.iter().any(|object| object.stat.stripe >= layout.count()) {
            return Err(Errno::IO.into());
        }
        Ok(File {
            attr: attr.clone(),
            layout: layout.clone(),
            map: map.clone(),
            may_have_xattrs: response.may_have_xattrs,
            copies: response.copies,
            tree: response.tree,
            fetched: Instant::now(),
        })
    }

    /// For reading data that was synced and has not changed since. Its absence is an error, and it comes from the
    /// primary.
    pub fn for_old_data(mut self) -> File {
        self.map.stale = true;
        self.map.objects.iter_mut().for_each(|object| object.durable = true);
        self
    }

    pub fn of_inode(inode: Inode) -> Result<File, Error> {
        File::of(&MetadataTransaction::<MemoryStore>::response(inode))
    }

    /// The object of this stripe; `None` if it is a hole.
    pub fn object(&self, stripe: u32) -> Option<ObjectRef> {
        self.map.get(stripe).map(|object| object.reference(self.attr.ino))
    }

    /// How many bytes of `piece` its object had when it was last seen.
    pub fn stored(&self, piece: &ObjectExtent) -> u64 {
        let length = self.map.get(piece.stripe).map_or(0, |object| object.stat.length);
        length.saturating_sub(piece.object_offset).min(piece.length)
    }
}

#[derive(Default)]
pub struct FileCache {
    files: Mutex<HashMap<u64, Arc<File>>>,
    /// The stores with the current copies of each object that the stores listed in its inode have failed to serve.
    moved: Mutex<HashMap<ObjectId, Vec<StoreNumber>>>,
}

impl FileCache {
    pub fn get(&self, ino: u64) -> Option<Arc<File>> {
        self.files.lock().get(&ino).cloned()
    }

    pub fn remove(&self, ino: u64) {
        self.files.lock().remove(&ino);
    }

    /// Responses may overtake each other, so an older version does not replace a newer one.
    pub fn insert(&self, file: File) {
        let mut files = self.files.lock();
        if files.len() >= CACHED_MAX {
            files.clear();
        }
        if files.get(&file.attr.ino).is_none_or(|cached| cached.map.version <= file.map.version) {
            files.insert(file.attr.ino, Arc::new(file));
        }
    }
}

/// A request about one object.
#[derive(Clone, Default)]
pub(super) struct ObjectIo<'a> {
    pub request: ObjectRequest,
    /// The data of a write.
    pub payload: WritePayload,
    /// The part of an exposed buffer that may receive the data of a read.
    pub target: Option<(&'a RemoteAccessGuard<'a>, Range<usize>)>,
    /// Start this many copies further down the list. The earlier ones are tried last.
    pub skip: usize,
}

/// The store that has served a request, and its reply.
pub(super) type ServedReply = (StoreNumber, ObjectResponse, Bytes);

/// One attempt at each of the `known` copies.
struct CopyAttempts {
    known: Vec<StoreNumber>,
    failures: Vec<CopyFailure>,
    /// One of these attempts, or an earlier one, may have had an effect.
    is_in_doubt: bool,
}

impl CopyAttempts {
    fn has_damage(&self) -> bool {
        self.failures.iter().any(|failure| matches!(failure, CopyFailure::Damage(..)))
    }
}

/// Why no copy has served a request.
enum CopyFailure {
    Down(Error),
    OutOfService(StoreNumber, String),
    Damage(StoreNumber, String),
    Misdirected,
}

impl Client {
    pub(crate) fn forget_files(&self) {
        self.files.files.lock().clear();
    }

    /// The stores that probably have the current copies of an object, its primary first.
    pub(super) fn copies_of(&self, file: &File, stripe: u32) -> Vec<StoreNumber> {
        let moved = self.files.moved.lock().get(&ObjectId { ino: file.attr.ino, stripe }).cloned();
        let listed = || file.map.get(stripe).map(|object| object.stores(&file.layout));
        moved.or_else(listed).unwrap_or_else(|| vec![file.layout.store(stripe)])
    }

    /// Like [`Client::copies_of`], and for a hole the stores that a write would assign.
    pub(super) fn future_copies_of(&self, file: &File, stripe: u32) -> Vec<StoreNumber> {
        match self.cache().filter(|_| file.object(stripe).is_none()) {
            Some(cache) => cache.state().settings.stores_for(
                ObjectId { ino: file.attr.ino, stripe },
                &file.layout,
                &file.map,
                file.copies,
            ),
            None => self.copies_of(file, stripe),
        }
    }

    /// Calls the servers of one object until one serves. An errno in the response is an error.
    pub(super) async fn call_object(&self, file: &File, mut io: ObjectIo<'_>) -> Result<ServedReply, Error> {
        if !io.request.call.as_ref().is_some_and(ObjectCall::is_change) {
            return self.call_servers(file, &io).await;
        }
        if let Some(cache) = self.cache() {
            cache.commit_writers(file.attr.ino).await?;
        }
        let (object, overwritten, mut is_refused) =
            (io.request.object, io.request.overwritten(io.payload.len() as u64), false);
        let mut repeats = 0;
        loop {
            if let Some(range) =
                overwritten.clone().filter(|_| is_refused || self.kept.is_shared(object.into()))
            {
                let replacement = io.request.call.as_ref().map_or(Replacement::Data, Replacement::of);
                let old = OldData { object, range, replacement, stage: Stage::Accepted };
                io.request.epoch = Some(Box::pin(self.keep_old_data(file, old, is_refused)).await?.0);
            }
            match self.call_servers(file, &io).await {
                Err(Error::Errno(rpc::SHARED)) => is_refused = true,
                Err(Error::Errno(Errno::NOSPC))
                    if Box::pin(self.trash_gives_way(&io, &mut repeats)).await => {}
                result => return result,
            }
        }
    }

    async fn call_servers(&self, file: &File, io: &ObjectIo<'_>) -> Result<ServedReply, Error> {
        match self.call_copies(file, io, false).await? {
            Ok(reply) => Ok(reply),
            Err(round) => tokio::select! {
                biased;
                reply = Box::pin(self.call_again(file, io, round)) => reply,
                never = self.notice_unavailable(file, io.request.object) => never,
            },
        }
    }

    /// Tries the copies that are known. The outer error is final.
    async fn call_copies(
        &self,
        file: &File,
        io: &ObjectIo<'_>,
        is_in_doubt: bool,
    ) -> Result<Result<ServedReply, CopyAttempts>, Error> {
        let (object, call) = (io.request.object, io.request.call.as_ref().ok_or(Errno::INVAL)?);
        let mut round =
            CopyAttempts { known: self.copies_of(file, object.stripe), failures: Vec::new(), is_in_doubt };
        let mut stores = round.known.clone();
        // While the file is written, only the primary shows the writes in order.
        if call.is_read_only() && !file.map.stale {
            stores.sort_by_key(|store| store.node() != self.peers.local());
        }
        stores.rotate_left(io.skip % round.known.len());
        for store in stores {
            let reply = self.call_copy(store, io, round.is_in_doubt).await;
            round.is_in_doubt |= !reply.as_ref().is_ok_and(|(response, _)| response.is_unplaced);
            match reply {
                Ok((response, bulk)) if response.errno == 0 => {
                    let is_change = call.is_change() && !response.is_synced;
                    if is_change || !response.verifiers.is_empty() {
                        self.verify(object.ino, &response.verifiers, is_change);
                    }
                    if round.has_damage() {
                        Box::pin(self.repair(file, &io.request)).await;
                    }
                    return Ok(Ok((store, response, bulk)));
                }
                Ok((response, _)) if response.is_out_of_service => {
                    round.failures.push(CopyFailure::OutOfService(store, response.cause))
                }
                Ok((response, _)) if !response.cause.is_empty() => {
                    round.failures.push(CopyFailure::Damage(store, response.cause))
                }
                Ok((response, _)) if rpc::errno_of(response.errno) == MISDIRECTED => {
                    round.failures.push(CopyFailure::Misdirected);
                    break;
                }
                Ok((response, _)) => return Err(rpc::errno_of(response.errno).into()),
                Err(error @ Error::Down { .. }) => round.failures.push(CopyFailure::Down(error)),
                Err(error @ Error::Unreachable { .. }) if self.peers.has_given_up_on(store.node()) => {
                    round.failures.push(CopyFailure::Down(error))
                }
                Err(error) => return Err(error),
            }
        }
        Ok(Err(round))
    }

    /// Retries after every known copy has failed: follows moved copies, has damage repaired, and waits for stores that are
    /// expected back.
    async fn call_again(
        &self,
        file: &File,
        io: &ObjectIo<'_>,
        mut round: CopyAttempts,
    ) -> Result<ServedReply, Error> {
        let (object, mut backoff, started, mut has_repaired) =
            (io.request.object, BACKOFF[0], Instant::now(), false);
        loop {
            let placement = self.locate(object).await?;
            if placement.current.is_empty() {
                // The object was never written and has been dropped, so it reads as a hole.
                let is_hole = io.request.call.as_ref().is_some_and(|call| !call.is_change());
                return if is_hole {
                    Ok((self.peers.local_store(), ObjectResponse::default(), Bytes::new()))
                } else {
                    Err(Errno::IO.into())
                };
            }
            if placement.stores().eq(round.known.iter().copied()) {
                let has_time = self.peers.limit().is_none_or(|limit| started.elapsed() < limit);
                if round.has_damage() && !std::mem::replace(&mut has_repaired, true) {
                    self.repair(file, &io.request).await;
                } else if round.has_damage() || !(placement.is_expected && self.waits_for_stores && has_time)
                {
                    self.give_up(file, object.stripe, round.failures).await?;
                }
                self.peers.pause(&mut backoff).await;
            }
            round = match self.call_copies(file, io, round.is_in_doubt).await? {
                Ok(reply) => return Ok(reply),
                Err(round) => round,
            };
        }
    }

    async fn notice_unavailable<T>(&self, file: &File, object: ObjectRef) -> T {
        let stores = || {
            self.copies_of(file, object.stripe)
                .iter()
                .map(StoreNumber::to_string)
                .collect::<Vec<_>>()
                .join(" or ")
        };
        self.peers.notice_wait(object.ino, || format!("the store of node {}", stores())).await
    }

    async fn call_copy(
        &self,
        store: StoreNumber,
        io: &ObjectIo<'_>,
        is_retry: bool,
    ) -> Result<(ObjectResponse, Bytes), Error> {
        let request = ObjectRequest { is_resent: is_retry || io.request.is_resent, ..io.request.clone() };
        match io.target.clone() {
            Some(target) => self.peers.read_payload(store, request, target, &self.buffers).await,
            None => self.peers.send_payload(store, request, io.payload.clone(), &self.buffers).await,
        }
    }

    /// Asks the metadata server for an object's current copies, and remembers them.
    async fn locate(&self, object: ObjectRef) -> Result<Placement, Error> {
        let ask = || self.peers.placement(PlacementRequest { object, ..PlacementRequest::default() });
        let mut placement = ask().await?;
        // Another request of this node may have assigned the object a moment ago.
        if let Some(cache) = self.cache().filter(|_| placement.current.is_empty()) {
            cache.flush().await?;
            placement = ask().await?;
        }
        let (current, mut moved) = (placement.stores().collect::<Vec<_>>(), self.files.moved.lock());
        if moved.len() >= CACHED_MAX {
            moved.clear();
        }
        moved.extend((!current.is_empty()).then(|| (object.into(), current)));
        Ok(placement)
    }

    /// Turns the failures of all copies into the request's error. `Ok` if the last was only misdirected, so that a retry may succeed.
    async fn give_up(&self, file: &File, stripe: u32, failures: Vec<CopyFailure>) -> Result<(), Error> {
        let mut result = Ok(());
        for failure in failures {
            result = match failure {
                CopyFailure::Damage(store, cause) => {
                    return Err(self.report_damage(file, stripe, store, &cause).await);
                }
                CopyFailure::Down(error) => Err(error),
                CopyFailure::OutOfService(store, cause) => {
                    Err(crate::model::refused(format!("node {store}"), cause))
                }
                CopyFailure::Misdirected => Ok(()),
            };
        }
        result.inspect_err(|error| self.peers.report_down(error))
    }

    /// Has the primary restore the copies that `failed` could not use, as far as it can.
    pub(super) async fn repair(&self, file: &File, failed: &ObjectRequest) {
        let extent = match failed.call {
            Some(ObjectCall::Read(extent)) => extent,
            // A write reads the blocks at its ends.
            Some(ObjectCall::Write(offset)) => {
                Extent { offset, length: failed.checksums.len() as u64 * BLOCK }
            }
            Some(ObjectCall::Truncate(offset)) => Extent { offset, length: 1 },
            _ => Extent { offset: 0, length: 1 },
        };
        let scrub = ObjectCall::Scrub(Scrub { extent, repairs: true, primary_wins: false });
        let _ = self.peers.copy(self.copies_of(file, failed.object.stripe)[0], failed.object, scrub).await;
    }

    /// Calls the servers of all objects for which `call` has something, at once. All calls have ended when it returns.
    pub(super) async fn call_objects(
        &self,
        file: &File,
        call: impl Fn(ObjectRef) -> Option<ObjectCall>,
    ) -> Result<Vec<(u32, ObjectResponse)>, Error> {
        let mut calls = Vec::new();
        for record in &file.map.objects {
            let object = record.reference(file.attr.ino);
            calls.extend(call(object).map(|call| async move {
                let request = ObjectRequest::new(object, call);
                let io = ObjectIo { request, ..ObjectIo::default() };
                let (_, response, _) = self.call_object(file, io).await?;
                Ok((object.stripe, response))
            }));
        }
        join_all(calls).await.into_iter().collect()
    }

    /// Logs which file is damaged on which node, and returns EIO.
    pub(super) async fn report_damage(
        &self,
        file: &File,
        stripe: u32,
        store: StoreNumber,
        cause: &str,
    ) -> Error {
        let ino = file.attr.ino;
        let suspect = PlacementRequest {
            object: ObjectId { ino, stripe }.into(),
            is_suspect: true,
            ..PlacementRequest::default()
        };
        let _ = self.peers.placement(suspect).await;
        let path =
            Box::pin(self.peers.metadata(MetadataCall::Path(ino))).await.unwrap_or_default().reply.data;
        tracing::error!(
            "file {:?} (inode {ino}), object {ino:016x}.{stripe} on node {store}: {cause}",
            String::from_utf8_lossy(&path)
        );
        Errno::IO.into()
    }
}

/// What takes the place of old bytes.
#[derive(Clone, Copy, PartialEq)]
pub enum Replacement {
    Data,
    /// The holes among them stay as they are, so they need no keeping.
    Hole,
    /// Nothing: the object is to end before them. One record stands for all their holes.
    End,
}

/// How far the change has come.
#[derive(Clone, Copy, PartialEq)]
pub enum Stage {
    /// Snapshots can still be taken before it.
    Ahead,
    /// It can still fail without having changed anything.
    Admitted,
    /// No quota may refuse it any more.
    Accepted,
}

/// The old data of one change of an object.
pub struct OldData {
    pub object: ObjectRef,
    pub range: Range<u64>,
    pub replacement: Replacement,
    pub stage: Stage,
}

impl Replacement {
    pub fn of(call: &ObjectCall) -> Replacement {
        match call {
            ObjectCall::Truncate(_) => Replacement::End,
            ObjectCall::Allocate(_) => Replacement::Hole,
            _ => Replacement::Data,
        }
    }
}
