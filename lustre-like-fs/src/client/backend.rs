//! The client's services to its cache.

use super::Client;
use crate::cache::Backend;
use crate::model::{Attr, Error, ObjectId, ObjectStat};
use crate::peers::WritePayload;
use crate::rpc::{GrantRequest, ObjectRequest, Round, TRANSFER_BYTES_MAX};

impl Backend for Client {
    async fn attributes(&self, ino: u64) -> Result<Attr, Error> {
        self.getattr(ino).await
    }

    async fn objects(&self, ino: u64) -> Result<Vec<ObjectStat>, Error> {
        self.object_stats(ino).await
    }

    async fn store(
        &self,
        ino: u64,
        offset: u64,
        payload: &WritePayload,
        request: ObjectRequest,
    ) -> Result<u64, Error> {
        self.write_pieces(ino, offset, payload, request, usize::MAX).await
    }

    fn grant_request(&self, is_buffered: bool) -> GrantRequest {
        let bytes = (self.options.writeback_buffers() * TRANSFER_BYTES_MAX) as u64;
        GrantRequest { node: self.peers.local().0, bytes, is_buffered }
    }

    fn inherit_unsynced(&self, objects: impl IntoIterator<Item = (ObjectId, u64)>) {
        self.resume_unsynced(objects)
    }

    fn on_resumed(&self) {
        self.credits.note_restart()
    }

    async fn on_freed(&self) {
        self.report_freed().await
    }

    fn on_flushed(&self, ino: u64) {
        self.forget_file(ino)
    }

    fn on_thaw(&self) {
        self.kept.outdate()
    }

    async fn on_settle(&self, round: Round) {
        // No lock covers what a shared file's writer knows of it, and the file may be in a new quota tree.
        self.forget_files();
        self.kept.forget_room();
        self.credits.revoke(round).await
    }
}
