//! Fetches the chunks that [`ReadAhead`] asks for, and serves reads from them.

use super::Requester;
use crate::cache::{ReadAhead, StreamRead, now};
use crate::client::Client;
use crate::peers::Options;
use crate::rpc::TRANSFER_BYTES_MAX;
use bytes::Bytes;
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::SetOnce;
use tokio::task::AbortHandle;

pub struct Prefetcher(Mutex<ReadAhead<Arc<Fetch>>>);

/// A chunk. Its transfer is cancelled when no read can use it any more.
struct Fetch {
    /// Short if the transfer has failed. The read then asks the servers itself, and reports their error.
    pieces: Arc<SetOnce<Vec<Bytes>>>,
    task: AbortHandle,
}

impl Drop for Fetch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Fetch {
    fn start(client: &Client, ino: u64, range: Range<u64>) -> Arc<Fetch> {
        let (client, pieces) = (client.clone(), Arc::new(SetOnce::new()));
        let result = pieces.clone();
        let task = service::task::spawn(async move {
            let _ = result.set(client.read_chunk(ino, range).await);
        });
        Arc::new(Fetch { pieces, task: task.abort_handle() })
    }

    /// The bytes at these offsets of the chunk; `None` if it lacks some.
    async fn slices(&self, wanted: Range<u64>) -> Option<Vec<Bytes>> {
        let (mut slices, mut at) = (Vec::new(), 0);
        for piece in self.pieces.wait().await {
            let (start, end) = (wanted.start.max(at), wanted.end.min(at + piece.len() as u64));
            slices.extend((start < end).then(|| piece.slice((start - at) as usize..(end - at) as usize)));
            at += piece.len() as u64;
        }
        (at >= wanted.end).then_some(slices)
    }
}

impl Prefetcher {
    /// Chunks leave a third of the read buffers to the reads that programs are waiting for.
    pub fn new(options: &Options) -> Prefetcher {
        Prefetcher(Mutex::new(ReadAhead::new(TRANSFER_BYTES_MAX as u64, options.buffers_per_pool() * 2 / 3)))
    }

    pub fn release(&self, handle: u64) {
        self.0.lock().end(handle);
    }

    /// The beginning of the read's data, as far as it has been fetched ahead. The writes that the file had buffered
    /// when its version was taken must have ended.
    pub(super) async fn prefetched(&self, from: Requester<'_>, read: &StreamRead) -> Vec<Bytes> {
        let fetch = |range| Fetch::start(from.client, from.header.nodeid, range);
        let (parts, mut pieces) = (self.0.lock().read(now().steady, read, fetch), Vec::new());
        for (chunk, wanted) in parts {
            let Some(slices) = chunk.slices(wanted).await else { break };
            pieces.extend(slices);
        }
        pieces
    }
}
