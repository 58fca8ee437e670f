//! Finds the server of a forking service by its pid file.
//!
//! The path may be an ordinary user's, and the runner is root. So only a small regular file is opened, nothing of its
//! content is shown, and it can name only a process of the service.

use super::processes::{self, PROCFS};
use rustix::fs::{Mode, OFlags};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

const BYTES_MAX: u64 = 4 << 10;

/// One version of the file.
#[derive(PartialEq)]
struct Contents {
    bytes: Vec<u8>,
    changed: (i64, i64),
}

fn read(path: &Path) -> io::Result<Contents> {
    let (bytes, found) = read_small_file(path, BYTES_MAX)?;
    Ok(Contents { bytes, changed: (found.ctime(), found.ctime_nsec()) })
}

/// Reads a regular file of 1 to `bytes_max` bytes, and opens nothing else.
pub(super) fn read_small_file(path: &Path, bytes_max: u64) -> io::Result<(Vec<u8>, Metadata)> {
    let handle = File::from(rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?);
    let (found, mut bytes) = (handle.metadata()?, Vec::new());
    if !found.is_file() || !(1..=bytes_max).contains(&found.len()) {
        return Err(io::Error::other("it is empty, too large, or not a regular file"));
    }
    File::open(format!("{PROCFS}/self/fd/{}", handle.as_raw_fd()))?
        .take(bytes_max)
        .read_to_end(&mut bytes)?;
    Ok((bytes, found))
}

/// The pid on the first line. PostgreSQL and others write further lines.
fn parse(bytes: &[u8]) -> Option<Pid> {
    let line = bytes.split(|byte| *byte == b'\n').next()?;
    Pid::from_raw(str::from_utf8(line).ok()?.trim().parse().ok().filter(|pid| *pid > 0)?)
}

/// Why a pid file names no server yet.
#[derive(Debug, thiserror::Error)]
pub enum NoServer {
    #[error("its pid file cannot be read: {0}")]
    Unreadable(#[from] io::Error),
    #[error("its pid file has not been written since its start")]
    Stale,
    #[error("its pid file names no process of the service")]
    Foreign,
}

/// The pid file of one start of a service.
pub struct PidFile {
    path: PathBuf,
    /// What an earlier start has left. Its pid may now be a helper's.
    stale: Option<Contents>,
}

impl PidFile {
    /// Call this before the service is started.
    pub fn new(path: PathBuf) -> PidFile {
        PidFile { stale: read(&path).ok(), path }
    }

    /// The server, and a descriptor that is readable once it has exited. The server need not be the runner's child.
    pub fn server(&self) -> Result<(Pid, OwnedFd), NoServer> {
        let contents = read(&self.path)?;
        if self.stale.as_ref() == Some(&contents) {
            return Err(NoServer::Stale);
        }
        let pid = parse(&contents.bytes).ok_or(NoServer::Foreign)?;
        let exit = pidfd_open(pid, PidfdFlags::empty()).ok().filter(|_| processes::is_descendant(pid));
        Ok((pid, exit.ok_or(NoServer::Foreign)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::Prng;

    #[test]
    fn only_a_positive_number_on_the_first_line_is_a_pid() {
        let mut random = Prng::new(1);
        for _ in 0..1_000 {
            let pid = 1 + random.below(1 << 22) as i32;
            let rest = ["", "\n", "\r\n", " \n/data\n5432\n"][random.below(4) as usize];
            assert_eq!(parse(format!(" {pid}{rest}").as_bytes()), Pid::from_raw(pid));
            for bad in [format!("-{pid}"), format!("\n{pid}"), format!("{pid}x"), format!("0{rest}")] {
                assert_eq!(parse(bad.as_bytes()), None, "{bad:?}");
            }
        }
    }
}
