//! Makes the kernel lower its size of a file that has shrunk, before it gets the file's last page.
//!
//! The kernel pads a short reply with zeros, and takes its end as the size only if nothing has touched the attributes
//! since the request. No notification lowers a size, so a child process calls stat(2). It waits for the locked page
//! after it has stored the size, and cannot be killed meanwhile, which is why no thread of the daemon does this.
//!
//! An append that is in flight brings the old size back, and the next one starts from that. Beside appends, another
//! child therefore sends a marked `SETATTR`. The kernel holds the inode's lock for it, which pauses the appends, and
//! the daemon refuses it when the fill has ended.

use super::Requester;
use super::io_calls::READS;
use super::mapped_buffers::may_be_reading;
use super::processes::{self, Holding};
use crate::cache::{AppendPause, Appends, Cache};
use crate::model::Error;
use fuse::ThreadCall;
use rustix::io::Errno;
use std::ops::Range;
use std::os::fd::OwnedFd;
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

/// The access time that marks a `SETATTR` as a pause. It lies in the first seconds of 1970.
const MARK: fuse::Timestamp = fuse::Timestamp { seconds: 7, nanos: 493_817_265 };

/// Whether this request only serves to hold the inode's lock.
pub(super) fn is_pause(set: &fuse::SetAttr) -> bool {
    matches!(set.atime, Some(fuse::SetTime::At(at)) if at == MARK)
        && matches!(set, fuse::SetAttr { mode: None, uid: None, gid: None, size: None, mtime: None, .. })
}

/// Why a fill of the last page has to wait.
pub(super) enum Obstacle {
    /// The kernel's size is too large. This is an `O_PATH` descriptor of the file.
    Size(OwnedFd),
    /// An append is about to make it so, or the descriptor that showed it has just been closed.
    Passing,
}

/// A shell command with the file as its last argument. It goes on when its input ends.
fn on_file(command: &str, file: &OwnedFd) -> Option<Command> {
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("read line; exec {command} /proc/self/fd/2")]);
    // The child inherits the file, because the caller's descriptor may stand for another by the time that it runs.
    shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(file.try_clone().ok()?);
    Some(shell)
}

/// Runs a child that goes on when its input ends, so that it is among the file's corrections before its request.
fn run_known(mut command: Command, cache: Arc<Cache>, ino: u64) -> Option<()> {
    let mut child = command.spawn().ok()?;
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
    pause: Option<AppendPause>,
    /// The thread of the latest append that has overshot.
    appender: Option<u32>,
    /// That thread waits for a page before it stores its size.
    is_appender_blocked: bool,
    /// It does not replace `child`, because the holder of the inode's lock may be waiting for the fill's page.
    locking_child: Option<JoinHandle<Option<()>>>,
}

impl SizeCorrection {
    /// For a fill whose data reaches to `end`. The caller holds the file's lock.
    pub(super) async fn obstacle(&mut self, from: Requester<'_>, end: u64) -> Option<Obstacle> {
        let (kernel, ino) = (&from.client.cache()?.kernel, from.header.nodeid);
        let appends = kernel.outwait_appends(ino, end, |thread| from.directory_of(thread)).await;
        self.is_appender_blocked = matches!(appends, Appends::Blocked(_));
        if let Appends::Stored(thread) | Appends::Blocked(thread) | Appends::Unanswered(thread) = appends {
            self.appender = thread;
            self.pause.get_or_insert_with(|| kernel.want_pause(ino));
        }
        Self::excess(from, end)
            .await
            .or(matches!(appends, Appends::Unanswered(_)).then_some(Obstacle::Passing))
    }

    /// Whether to interrupt a fill that has no obstacle, because an appender would store an outdated size as soon as
    /// the page is unlocked, and the reader might take that. A page fault is served, since it shows the padding anyway.
    pub(super) async fn must_give_way(&self, from: Requester<'_>) -> bool {
        let (Some(reader), Some(appender), true) = (from.thread(), self.appender, self.is_appender_blocked)
        else {
            return false;
        };
        let call = |thread| processes::system_call(&**from.processes, thread);
        // The appender may have returned, and wait for the page as another reader.
        matches!(call(appender).await, ThreadCall::Known { number, .. } if !READS.contains(&number))
            && may_be_reading(&from.directory_of(reader), call(reader).await, from.header.nodeid)
    }

    /// `None` unless the kernel's size is seen to be beyond `end`.
    async fn excess(from: Requester<'_>, end: u64) -> Option<Obstacle> {
        let (processes, thread, ino) = (from.processes.clone(), from.thread(), from.header.nodeid);
        let cache = from
            .client
            .cache()
            .filter(|cache| cache.state().inodes.size_bound(ino).is_none_or(|bound| bound > end))?;
        let find = move || {
            let (link, stat) = processes::find_inode(&*processes, thread, ino, Holding::Any)?;
            let obstacle = || processes::pin(&link, &stat).map_or(Obstacle::Passing, Obstacle::Size);
            Some((stat.stx_size, (stat.stx_size > end).then(obstacle)))
        };
        let (size, obstacle) = service::task::spawn_blocking(find).await.ok()??;
        cache.kernel.with_paged_file(ino, |file| file.note_seen(size));
        if obstacle.is_none() {
            cache.state().inodes.note_shrunk(ino, size);
        }
        obstacle
    }

    /// Makes one attempt. The caller holds no lock, because a truncation that waits for it would void the reply.
    pub(super) async fn correct_size(
        &mut self,
        from: Requester<'_>,
        obstacle: Obstacle,
        pages: &Range<u64>,
    ) -> Result<(), Error> {
        self.attempts += 1;
        if self.attempts > ATTEMPTS_MAX {
            tracing::error!(
                ino = from.header.nodeid,
                "a read fails, because stat(1) has not updated the file's size"
            );
            return Err(Errno::STALE.into());
        }
        if let Obstacle::Size(file) = obstacle {
            self.start_children(from, &file);
        }
        // An append drops these pages before its reply.
        let _passed = from
            .cache_unless_repeated()
            .filter(|_| self.pause.is_some())
            .map(|cache| cache.kernel.note_invalid_pages(from.header.nodeid, pages.clone()));
        let _parked = from.pending.park();
        tokio::time::sleep(Duration::from_millis(self.attempts)).await;
        Ok(())
    }

    fn start_children(&mut self, from: Requester<'_>, file: &OwnedFd) {
        if self.child.as_ref().is_none_or(JoinHandle::is_finished)
            || self.attempts.is_multiple_of(ATTEMPTS_PER_CHILD)
        {
            from.client
                .cache()
                .inspect(|cache| _ = cache.notifier().invalidate_attributes(from.header.nodeid));
            let (stat, cache) = (on_file("stat -L -c %s", file), from.client.cache().cloned());
            let ino = from.header.nodeid;
            self.child = Some(service::task::spawn_blocking(move || run_known(stat?, cache?, ino)));
        }
        if self.pause.is_some() && self.locking_child.as_ref().is_none_or(JoinHandle::is_finished) {
            let (processes, appender, ino) = (from.processes.clone(), self.appender, from.header.nodeid);
            let readers = file.try_clone().ok();
            self.locking_child = Some(service::task::spawn_blocking(move || {
                // The reader's descriptor may be on a read-only mount.
                let written = processes::find_inode(&*processes, appender, ino, Holding::ForWriting);
                let file = written.and_then(|(link, stat)| processes::pin(&link, &stat)).or(readers)?;
                let touch = format!("touch -c -a -d @{}.{:09}", MARK.seconds, MARK.nanos);
                on_file(&touch, &file)?.spawn().ok()?.wait().ok().map(drop)
            }));
        }
    }
}
