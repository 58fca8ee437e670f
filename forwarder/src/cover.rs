//! Makes a [cover](pm::cover): a FUSE mount whose server has gone, after giving the kernel its root's attributes for good.
//!
//! So the directory can be looked at and mounted on, but entering or listing it, or using a name in it, fails with
//! ENOTCONN, even for root.

use crate::sys;
use fuse::{Attr, Filesystem, Operation, Request, Session};
use rustix::io::Errno;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const KIND: &str = "fuse.ssi-cover";
const FOR_GOOD: Duration = Duration::from_secs(u32::MAX as u64);

struct EmptyRoot;

impl Filesystem for EmptyRoot {
    fn handle(&self, Request { operation, reply, .. }: Request) {
        let mode = libc::S_IFDIR | u32::from(pm::cover::MODE);
        match operation {
            Operation::GetAttr { .. } => {
                reply.attr(&Attr { ino: fuse::ROOT_ID, mode, nlink: 2, ..Attr::default() }, FOR_GOOD)
            }
            _ => reply.error(Errno::NOTCONN),
        }
    }
}

/// Covers `path` in the calling thread's mount namespace. Blocks.
pub fn mount(path: &Path, source: &str) -> io::Result<()> {
    let options = fuse::MountOptions {
        allow_other: true,
        default_permissions: false,
        nosuid: true,
        nodev: true,
        noexec: true,
        max_read: None,
    };
    let device = fuse::mount_as(KIND, path, source, options).map_err(io::Error::other)?;
    let session =
        Session::adopt(device, None, Arc::new(EmptyRoot), Default::default()).map_err(io::Error::other)?;
    let stop = session.stopper();
    std::thread::scope(|scope| {
        std::thread::Builder::new().spawn_scoped(scope, move || session.run(1))?;
        // This asks for the time of birth too, so the kernel learns that it need not ask for that.
        let look = || {
            rustix::fs::statx(
                rustix::fs::CWD,
                path,
                rustix::fs::AtFlags::empty(),
                rustix::fs::StatxFlags::ALL,
            )
        };
        let looked = sys::in_isolation(|| look().map(drop));
        stop.stop();
        Ok(looked?)
    })
}
