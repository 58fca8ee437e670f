//! What the cache needs of the client above it, which alone calls the object servers.

use crate::model::{Attr, Error, ObjectId, ObjectStat};
use crate::peers::WritePayload;
use crate::rpc::{GrantRequest, ObjectRequest, Round};

pub trait Backend: Clone + Send + Sync + 'static {
    /// The attributes, with the current size.
    fn attributes(&self, ino: u64) -> impl Future<Output = Result<Attr, Error>> + Send;
    /// The current state of the file's objects. Buffered writes are left out.
    fn objects(&self, ino: u64) -> impl Future<Output = Result<Vec<ObjectStat>, Error>> + Send;
    /// Sends a `request` for each piece of the data, all at once. Returns how many bytes were written.
    fn store(
        &self,
        ino: u64,
        offset: u64,
        payload: &WritePayload,
        request: ObjectRequest,
    ) -> impl Future<Output = Result<u64, Error>> + Send;
    /// Asks for as much room as this client may buffer.
    fn grant_request(&self, is_buffered: bool) -> GrantRequest;
    /// Takes over the last daemon's unsynced objects, each with its count of losses.
    fn inherit_unsynced(&self, objects: impl IntoIterator<Item = (ObjectId, u64)>);
    /// The last daemon's changes and locks have been taken over.
    fn on_resumed(&self);
    /// A cached change may have lowered the usage of a quota.
    fn on_freed(&self) -> impl Future<Output = ()> + Send;
    /// The file's buffers have been sent at another node's request.
    fn on_flushed(&self, ino: u64);
    /// A snapshot may have been taken.
    fn on_thaw(&self);
    /// The leader calls all quota credit back. Returns when the changes that were charged to it have ended.
    fn on_settle(&self, round: Round) -> impl Future<Output = ()> + Send;
}
