//! Keeps the links `fd/N`, `cwd`, `root` and `exe` from leading to another file than the one that their process has.
//!
//! The kernel's own links lead to the open file, whatever their text is. Ours are symbolic links, and their text may
//! name another file by now, or none, which an open would then create. So a reader that follows a link is treated
//! differently from one that only reads its text.

use super::SharedPaths;
use super::binding::BoundInode;
use super::files::FILES;
use super::inode::ProcInode;
use super::snapshot::{parse_fd, read_file};
use super::tree::ProcTree;
use crate::wire::loans::ObjectId;
use bytes::Bytes;
use fuse::{CallReader, Errno, Header, ThreadCall};
use rustix::fd::BorrowedFd;
use rustix::fs::AtFlags;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use tokio::sync::Semaphore;

/// Followed by the name of a link, the name of the path that leads to the link's file on every node. That is empty if
/// there is none.
pub(super) const FOLLOW: &str = "follow=";
/// The most threads that may wait for the shared filesystem, which can hang.
static LOOKUPS: Semaphore = Semaphore::const_new(256);

#[cfg(target_arch = "x86_64")]
const READS_TEXT: [libc::c_long; 2] = [libc::SYS_readlink, libc::SYS_readlinkat];
#[cfg(not(target_arch = "x86_64"))]
const READS_TEXT: [libc::c_long; 1] = [libc::SYS_readlinkat];

impl ProcTree {
    /// True if the request comes from the lookup of a path. FUSE does not tell that from readlink(2).
    pub(super) async fn is_following(&self, header: &Header) -> bool {
        let mut reader = CallReader::new(&self.local.path(), header.pid);
        loop {
            match reader.poll() {
                Some(ThreadCall::Known { number, .. }) => return !READS_TEXT.contains(&number),
                Some(call) => return call != ThreadCall::Unknown,
                None => tokio::time::sleep(CallReader::RETRY_DELAY).await,
            }
        }
    }

    /// Where the link of a foreign process leads this reader, given its text.
    pub(super) async fn follow(
        &self,
        link: BoundInode,
        text: Bytes,
        header: &Header,
    ) -> Result<Bytes, Errno> {
        let name = match link.node {
            ProcInode::Fd { fd, .. } => format!("fd/{}", fd.number),
            ProcInode::ProcessLink { file, .. } => FILES[usize::from(file)].name.to_owned(),
            _ => return Ok(text),
        };
        if !text.starts_with(b"/") || !self.is_following(header).await {
            return Ok(text);
        }
        if !self.local.shared_paths().contains(as_path(&text)) {
            // All nodes have the same programs, and pidof(1) finds processes by them.
            return if name == "exe" { Ok(text) } else { Err(Errno::NOENT) };
        }
        match self.foreign.file(link, format!("{FOLLOW}{name}"), header).await {
            // A node of release 0.4 or older offers only the text.
            Err(Errno::NOENT) => Ok(text),
            Ok(path) if path.is_empty() => Err(Errno::NOENT),
            path => path,
        }
    }
}

fn as_path(text: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(text))
}

/// The answer to [`FOLLOW`], for a reader with this uid and gid.
pub(super) fn verified_path(
    procfs: BorrowedFd<'_>,
    pid: u32,
    link: &str,
    (uid, gid): (u32, u32),
) -> Result<Vec<u8>, Errno> {
    let is_descriptor = link.strip_prefix("fd/").is_some_and(|fd| parse_fd(fd.as_bytes()).is_some());
    if !is_descriptor && !FILES.iter().any(|file| file.link && file.name == link) {
        return Err(Errno::NOENT);
    }
    let text = match read_file(procfs, pid, link, uid, gid) {
        Ok(text) if SharedPaths::of_view(procfs).contains(as_path(&text)) => text,
        Ok(_) | Err(Errno::NOENT) => return Ok(Vec::new()),
        Err(errno) => return Err(errno),
    };
    let _permit = LOOKUPS.try_acquire().map_err(|_| Errno::IO)?;
    let held = ObjectId::cached(procfs, format!("{pid}/{link}").as_ref());
    let named = rustix::fs::statat(procfs, [b"1/root", &text[..]].concat(), AtFlags::SYMLINK_NOFOLLOW);
    let named = named.map(|named| ObjectId { device: named.st_dev, number: named.st_ino });
    Ok(if held.is_ok() && held == named { text } else { Vec::new() })
}
