//! Serves sync(2) and syncfs(2) in the node view. The kernel does not pass them to FUSE, so the seccomp filter traps them:
//! the forwarders sync other nodes' disks, the data daemon syncs the cluster's filesystem, and then the kernel makes the
//! call for the local filesystems.
//!
//! The daemons run outside the filter, so their own calls are never trapped.

mod caller;

use super::forwarded_syncs;
use crate::mounts::ssi_mounts;
use base::codec::ServiceHello;
use base::{FrameReader, encode_frame};
use lustre_like_fs::local::{self, Call, Request, Response, SyncMount};
use pm::daemon::{CallHandler, TrappedCall};
use pm::sys::notify::Response as Verdict;
use rustix::fs::{AtFlags, CWD, StatxFlags};
use rustix::io::Errno;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::time::sleep;

/// The pause before a data daemon that is restarting is called again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How often a slow call checks whether its caller has been killed.
const CALLER_CHECK: Duration = Duration::from_secs(1);

struct SyncCalls {
    data_socket: PathBuf,
    /// The root of the view's procfs.
    procfs: OwnedFd,
}

/// Serves the two calls on the current runtime, and passes all others to `others`.
pub(super) fn handler(data_socket: PathBuf, procfs: OwnedFd, others: CallHandler) -> CallHandler {
    let (calls, runtime) = (Arc::new(SyncCalls { data_socket, procfs }), tokio::runtime::Handle::current());
    Box::new(move |trapped| match pm::filter::is_sync(trapped.call.nr) {
        true => drop(runtime.spawn(calls.clone().serve(trapped))),
        false => others(trapped),
    })
}

impl SyncCalls {
    async fn serve(self: Arc<Self>, trapped: TrappedCall) {
        let is_syncfs = libc::c_long::from(trapped.call.nr) == libc::SYS_syncfs;
        // The kernel takes the lower half of the argument, as an int.
        let (thread, number) = (trapped.call.pid, trapped.call.args[0] as i32);
        let descriptor = is_syncfs.then(|| format!("/proc/{thread}/fd/{number}"));
        let (calls, caller) = (self.clone(), PathBuf::from(format!("/proc/{}", trapped.call.pid)));
        let (sender, is_concerned) = tokio::sync::oneshot::channel();
        // Not in the runtime's pool, for which the daemon waits at its end: another node's disk may hang.
        let _ = std::thread::Builder::new().spawn(move || {
            let is_lent = match &descriptor {
                Some(link) => forwarded_syncs::sync_one(&caller, Path::new(link)),
                None => {
                    forwarded_syncs::sync_all(&caller);
                    Ok(false)
                }
            };
            sender.send(is_lent.map(|is_lent| {
                is_lent
                    || calls.concerns_cluster(descriptor.as_deref())
                    || caller::is_on_overlay(thread, number)
            }))
        });
        let verdict = match is_concerned.await {
            Ok(Ok(true)) => None,
            Ok(Ok(false)) => Some(Verdict::Continue),
            Ok(Err(errno @ (Errno::NOSPC | Errno::DQUOT))) => Some(Verdict::Errno(errno.raw_os_error())),
            Err(_) if !is_syncfs => None,
            Ok(Err(_)) | Err(_) => Some(Verdict::Errno(libc::EIO)),
        };
        if let Some(verdict) = verdict {
            trapped.respond(verdict);
            return;
        }
        let caller = is_syncfs.then(|| caller::identify(thread, number)).flatten();
        let request = SyncMount { reports_to: is_syncfs.then_some(trapped.call.id), caller };
        let caller_gone = async {
            while trapped.is_waiting() {
                sleep(CALLER_CHECK).await;
            }
        };
        let response = tokio::select! {
            response = self.sync(request) => response,
            () = caller_gone => {
                trapped.respond(Verdict::Errno(libc::EINTR));
                return;
            }
        };
        let has_failed = !response.error.is_empty();
        if has_failed {
            tracing::error!(error = %response.error, "a program's sync of the cluster's filesystem failed");
        }
        // sync(2) has no way to report an error.
        trapped.respond(match response.errno {
            _ if !(has_failed && is_syncfs) => Verdict::Continue,
            errno @ (libc::ENOSPC | libc::EDQUOT) => Verdict::Errno(errno),
            _ => Verdict::Errno(libc::EIO),
        });
    }

    /// Whether the `descriptor`, a link in procfs, may lie on the cluster's filesystem; true without one. This sends no
    /// request to any filesystem's server.
    fn concerns_cluster(&self, descriptor: Option<&str>) -> bool {
        let mounts = ssi_mounts(Path::new(&format!("/proc/self/fd/{}/1", self.procfs.as_raw_fd())));
        let stat = |link| rustix::fs::statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::empty());
        match descriptor.map(stat) {
            Some(Ok(stat)) => {
                let device = format!("{}:{}", stat.stx_dev_major, stat.stx_dev_minor);
                mounts.is_empty() || mounts.iter().any(|mount| mount.device == device)
            }
            // The descriptor is not open, which the kernel will report.
            Some(Err(Errno::NOENT)) => false,
            None | Some(Err(_)) => true,
        }
    }

    /// Waits for the data daemon across its restarts, as any other use of the filesystem does.
    async fn sync(&self, request: SyncMount) -> Response {
        loop {
            match self.call(request).await {
                Ok(Some(response)) if response.errno != Errno::RESTART.raw_os_error() => return response,
                _ => sleep(RETRY_PAUSE).await,
            }
        }
    }

    async fn call(&self, request: SyncMount) -> io::Result<Option<Response>> {
        let mut stream = UnixStream::connect(&self.data_socket).await?;
        let hello = encode_frame(&ServiceHello { service: local::SERVICE.into(), version: 1 });
        stream.write_all(&hello).await?;
        stream.write_all(&encode_frame(&Request { call: Some(Call::SyncMount(request)) })).await?;
        service::local::next_frame(&mut stream, &mut FrameReader::default()).await
    }
}
