//! Estimates how much a process would be slowed by reaching its node-local files and connections from another node.

use procfs_core::FromRead;
use procfs_core::process::Io;
use rustix::fs::{FileType, fstatfs};
use std::path::Path;
use std::time::Duration;

/// The assumed cost of a forwarded read or write: a round trip, and a transfer rate.
const CALL_SECONDS: f64 = 200e-6;
const BYTES_PER_SECOND: f64 = 200e6;

/// The time that a move would add to each second of the process's work. `process` is its directory in a procfs. It may block.
///
/// The kernel counts I/O for the whole process. So all of it counts while a local file or a socket is open, and otherwise what has
/// reached a local disk.
pub fn delay(process: &Path, age: Duration) -> f64 {
    let Ok(io) = Io::from_file(process.join("io")) else { return 0.0 };
    let mut descriptors = process.join("fd").read_dir().into_iter().flatten().flatten();
    let seconds = match descriptors.any(|entry| stays_behind(&entry.path()) == Ok(true)) {
        true => (io.syscr + io.syscw) as f64 * CALL_SECONDS + (io.rchar + io.wchar) as f64 / BYTES_PER_SECOND,
        false => io.write_bytes as f64 / BYTES_PER_SECOND,
    };
    seconds / age.as_secs_f64().max(1.0)
}

/// Files on FUSE, such as those of the cluster filesystem and of the home node, cost the same everywhere.
fn stays_behind(link: &Path) -> rustix::io::Result<bool> {
    const FUSE_SUPER_MAGIC: u32 = 0x6573_5546;
    let file = rustix::fs::open(
        link,
        rustix::fs::OFlags::PATH | rustix::fs::OFlags::CLOEXEC,
        rustix::fs::Mode::empty(),
    )?;
    Ok(fstatfs(&file)?.f_type as u32 != FUSE_SUPER_MAGIC
        && matches!(
            FileType::from_raw_mode(rustix::fs::fstat(&file)?.st_mode),
            FileType::RegularFile | FileType::Socket
        ))
}
