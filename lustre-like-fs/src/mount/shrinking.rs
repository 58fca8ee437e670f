//! Makes the kernel lower its size of a file that has shrunk, before it gets the file's last page.
//!
//! The kernel pads a short reply with zeros, and takes its end as the size only if nothing has touched the attributes
//! since the request. No notification lowers a size, so a child process calls stat(2). It waits for the locked page
//! after it has stored the size, and cannot be killed meanwhile, which is why no thread of the daemon does this.

use super::{Requester, processes};
use crate::cache::Cache;
use crate::model::Error;
use rustix::io::Errno;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;

/// A fill fails after so many attempts, with pauses of half a minute in all. The kernel stores no size while a paged
/// write extends the file, and that write may be waiting for the page.
const ATTEMPTS_MAX: u64 = 250;
/// A child can wait for the fill's own page, if the file has grown again. Another is started after so many attempts.
const ATTEMPTS_PER_CHILD: u64 = 16;

/// Runs a child that goes on when its input ends, so that it is among the file's corrections before its request.
fn run_known(mut command: Command, cache: Arc<Cache>, ino: u64) -> Option<()> {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().ok()?;
    let directory = PathBuf::from(format!("/proc/{}", child.id()));
    cache.kernel.with_paged_file(ino, |file| file.corrections.insert(directory.clone()));
    let _ = child.wait();
    cache.kernel.with_paged_file(ino, |file| _ = file.corrections.remove(&directory))
}

/// One fill's attempts to have the size lowered.
#[derive(Default)]
pub(super) struct SizeCorrection {
    attempts: u64,
    child: Option<JoinHandle<Option<()>>>,
}

impl SizeCorrection {
    /// The caller's descriptor of the file, if the kernel's size is beyond `end`. The caller holds the file's lock.
    pub(super) async fn oversized_descriptor(from: Requester<'_>, end: u64) -> Option<PathBuf> {
        let (processes, thread, ino) = (from.processes.clone(), from.thread()?, from.header.nodeid);
        let cache = from
            .client
            .cache()
            .filter(|cache| cache.state().inodes.size_bound(ino).is_none_or(|bound| bound > end))?;
        let find =
            move || processes::held_inode(&*processes, thread, ino).map(|(path, stat)| (path, stat.stx_size));
        let (path, size) = service::task::spawn_blocking(find).await.ok()??;
        cache.kernel.with_paged_file(ino, |file| file.note_seen(size));
        if size > end {
            return Some(path);
        }
        cache.state().inodes.note_shrunk(ino, size);
        None
    }

    /// Makes one attempt. The caller holds no lock, because a truncation that waits for it would void the reply.
    pub(super) async fn correct_size(
        &mut self,
        from: Requester<'_>,
        descriptor: PathBuf,
    ) -> Result<(), Error> {
        self.attempts += 1;
        if self.attempts > ATTEMPTS_MAX {
            tracing::error!(
                ino = from.header.nodeid,
                "a read fails, because stat(1) has not updated the file's size"
            );
            return Err(Errno::STALE.into());
        }
        if self.child.as_ref().is_none_or(JoinHandle::is_finished)
            || self.attempts.is_multiple_of(ATTEMPTS_PER_CHILD)
        {
            from.client
                .cache()
                .inspect(|cache| _ = cache.notifier().invalidate_attributes(from.header.nodeid));
            let mut stat = Command::new("sh");
            stat.args(["-c", "read line; exec stat -L -c %s \"$0\""]).arg(descriptor);
            let (cache, ino) = (from.client.cache().cloned(), from.header.nodeid);
            self.child = Some(service::task::spawn_blocking(move || run_known(stat, cache?, ino)));
        }
        let _parked = from.pending.park();
        tokio::time::sleep(Duration::from_millis(self.attempts)).await;
        Ok(())
    }
}
