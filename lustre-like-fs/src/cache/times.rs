//! Asks the object servers for what a pending time needs (see `state::times`), after its program has got the reply.

use super::{Backend, Cache, now};
use crate::model::{Attr, Error, Handle};
use crate::rpc::Setattr;
use std::sync::Arc;

impl Cache {
    /// Executes a `set` of mtime at once; `None` if the caller has to do that. `handle` is not in use yet.
    pub fn defer_time(
        self: &Arc<Self>,
        client: &impl Backend,
        set: &Setattr,
        handle: Handle,
    ) -> Option<Attr> {
        // The task that records the time would count as another writer of a job's file.
        if crate::rpc::undo::actor().is_some() {
            return None;
        }
        let has_buffers = self.has_buffers(set.ino);
        let mut state = self.state_for_kernel()?;
        let is_new = !state.has_pending_time(set.ino);
        let attr = state.defer_time(now(), set, handle, has_buffers)?;
        self.check_bounds(&state);
        drop(state);
        if is_new {
            self.start_recording_time(client, set.ino);
        }
        Some(attr)
    }

    pub(super) fn start_recording_time(self: &Arc<Self>, client: &impl Backend, ino: u64) {
        let (cache, client) = (self.clone(), client.clone());
        service::task::spawn(async move {
            cache.drain_buffers(&client, ino).await;
            match client.objects(ino).await {
                Ok(stats) => cache.state().record_time(now(), ino, stats),
                // This daemon is stopping. The time stays in the log for the next one.
                Err(Error::Stopped) => return,
                Err(error) => {
                    tracing::error!(ino, %error, "the mtime that was set may be lost; the next fsync of the file reports it");
                    let mut state = cache.state();
                    state.set_failure(ino, Some(error.errno()));
                    state.set_extent(ino, None);
                    state.record_time(now(), ino, Vec::new());
                    drop(state);
                    let _ = cache.notifier().invalidate_attributes(ino);
                }
            }
            cache.changed.notify_waiters();
            cache.due.flush_soon.notify_one();
            // The file may have been removed meanwhile.
            client.on_freed().await;
        });
    }
}
