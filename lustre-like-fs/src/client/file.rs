//! A regular file as the client sees it, and RPCs about its objects.

use super::Client;
use crate::buffers::Exposure;
use crate::error::Error;
use crate::layout::{Layout, Piece};
use crate::rpc::{
    self, MetadataCall, MetadataResponse, ObjectCall, ObjectMap, ObjectRef, ObjectRequest, ObjectResponse,
};
use crate::wire::Attr;
use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

const CACHED_MAX: usize = 16_384;

#[derive(Clone)]
pub struct File {
    pub attr: Attr,
    pub layout: Layout,
    pub map: ObjectMap,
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
        Ok(File { attr: attr.clone(), layout: layout.clone(), map: map.clone(), fetched: Instant::now() })
    }

    /// `None` if it is a hole.
    pub fn object(&self, stripe: u32) -> Option<ObjectRef> {
        self.map.get(stripe).map(|object| object.reference(self.attr.ino))
    }

    /// How many bytes of `piece` its object had when it was last seen.
    pub fn stored(&self, piece: &Piece) -> u64 {
        let length = self.map.get(piece.stripe).map_or(0, |object| object.stat.length);
        length.saturating_sub(piece.object_offset).min(piece.length)
    }
}

#[derive(Default)]
pub struct FileCache(Mutex<HashMap<u64, Arc<File>>>);

impl FileCache {
    pub fn get(&self, ino: u64) -> Option<Arc<File>> {
        self.0.lock().get(&ino).cloned()
    }

    /// Responses may overtake each other, so an older version does not replace a newer one.
    pub fn insert(&self, file: File) {
        let mut files = self.0.lock();
        if files.len() >= CACHED_MAX {
            files.clear();
        }
        if files.get(&file.attr.ino).is_none_or(|cached| cached.map.version <= file.map.version) {
            files.insert(file.attr.ino, Arc::new(file));
        }
    }
}

impl Client {
    /// Calls the server of one object. An errno in the response is an error.
    pub(super) async fn call_object(
        &self,
        file: &File,
        request: ObjectRequest,
        bulk: Bytes,
        exposure: &Exposure<'_>,
    ) -> Result<(ObjectResponse, Bytes), Error> {
        let stripe = request.object.stripe;
        let (response, bulk) = self.peers.object(file.layout.server(stripe), request, bulk, exposure).await?;
        match response.errno {
            0 => Ok((response, bulk)),
            code if response.cause.is_empty() => Err(rpc::errno_of(code).into()),
            _ => Err(self.report_damage(file, stripe, &response.cause).await),
        }
    }

    /// Calls the servers of all objects for which `call` has something, at once. All calls have ended when it returns.
    pub(super) async fn call_objects(
        &self,
        file: &File,
        call: impl Fn(ObjectRef) -> Option<ObjectCall>,
    ) -> Result<Vec<(u32, ObjectResponse)>, Error> {
        let (mut calls, nothing) = (Vec::new(), &Exposure::default());
        for record in &file.map.objects {
            let object = record.reference(file.attr.ino);
            calls.extend(call(object).map(|call| async move {
                let (response, _) =
                    self.call_object(file, ObjectRequest::new(object, call), Bytes::new(), nothing).await?;
                Ok((object.stripe, response))
            }));
        }
        join_all(calls).await.into_iter().collect()
    }

    /// Logs which file is damaged on which node, and returns EIO.
    pub(super) async fn report_damage(&self, file: &File, stripe: u32, cause: &str) -> Error {
        let (ino, node) = (file.attr.ino, file.layout.server(stripe));
        let path =
            Box::pin(self.peers.metadata(MetadataCall::Path(ino))).await.unwrap_or_default().reply.data;
        tracing::error!(
            "file {:?} (inode {ino}), object {ino:016x}.{stripe} on node {node}: {cause}",
            String::from_utf8_lossy(&path)
        );
        Errno::IO.into()
    }
}
