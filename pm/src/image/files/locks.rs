//! Moves locks on the cluster filesystem without a gap.
//!
//! The source names the process and the target's mover as the *heirs* of each lock, which the lock then does not exclude. So the copy
//! takes its locks while the original has them, and whichever of the two ends releases its own. The other's heirs are cleared before
//! it runs. Only the process itself can take a POSIX lock, and on a return home it exists too late, so the mover bridges each with
//! an open file description lock.

use crate::image::memory::MemoryArea;
use crate::image::process::{Process, shown};
use crate::image::tracee::SyscallBatch;
use crate::image::{Error, ErrorContext, files};
use crate::sys::inject;
use crate::sys::objects::range_lock;
use crate::wire::process_image::{Image, Lock, LockKind};
use rustix::fs::{FlockOperation, OFlags};
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// The filesystem's `mount::locks` defines these commands. Each [`LockKind`] is the one that lists such locks.
const MIGRATION_COMMAND: u64 = 0x7551 << 48;
const SET_HEIR: u64 = 3;
const FIND_ANY: u64 = 4;
const LOCKS_MAX: u32 = 256;

fn command(file: &OwnedFd, command: u64, first: u32, second: u32) -> io::Result<libc::flock> {
    Ok(range_lock(
        file,
        libc::F_RDLCK,
        MIGRATION_COMMAND | command << 32 | u64::from(first),
        u64::from(second) + 1,
        true,
    )?)
}

/// The locks that were taken through an open file.
pub fn list(file: &OwnedFd) -> Result<Vec<Lock>, Error> {
    let mut locks = Vec::new();
    for kind in [LockKind::Flock, LockKind::OpenFile, LockKind::Posix] {
        for index in 0.. {
            let found = command(file, kind as u64, index, 0).context("list a file's locks")?;
            match i32::from(found.l_type) {
                libc::F_UNLCK => break,
                _ if index == LOCKS_MAX => {
                    return Err(Error::refused(format!("a file with more than {LOCKS_MAX} locks")));
                }
                mode => locks.push(Lock {
                    kind: kind.into(),
                    mode,
                    start: found.l_start as u64,
                    length: found.l_len as u64,
                }),
            }
        }
    }
    Ok(locks)
}

/// Tries whether a file or directory that was just opened is locked. It may hold an flock itself for a moment.
pub fn probe(file: BorrowedFd<'_>, is_file: bool) -> bool {
    if is_file && inject::has_record_lock(file).unwrap_or(true) {
        return true;
    }
    let taken = rustix::fs::flock(file, FlockOperation::NonBlockingLockExclusive);
    taken.and_then(|()| rustix::fs::flock(file, FlockOperation::Unlock)).is_err()
}

/// The flock that others have on a file that was just opened, if it has no other kind of lock.
pub fn probe_flock(file: File) -> Option<Lock> {
    if inject::has_record_lock(file.as_fd()).unwrap_or(true) || !probe(file.as_fd(), false) {
        return None;
    }
    let is_shared = rustix::fs::flock(&file, FlockOperation::NonBlockingLockShared).is_ok();
    let mode = if is_shared { libc::F_RDLCK } else { libc::F_WRLCK };
    Some(Lock { kind: LockKind::Flock.into(), mode, ..Lock::default() })
}

/// True if `taker`, or without one any process of this node, has a lock on the file of the cluster filesystem.
pub fn is_held_here(file: &OwnedFd, taker: Option<Process>) -> bool {
    let found = command(file, FIND_ANY, taker.map_or(0, |taker| taker.0), 0);
    found.is_ok_and(|found| i32::from(found.l_type) != libc::F_UNLCK)
}

/// A mapping keeps its file's flock and OFD locks after the last close, and then they cannot be listed. `closed` has
/// the mappings of the files for which there is no descriptor.
pub fn mapping_obstacles<'a>(
    closed: impl Iterator<Item = &'a MemoryArea>,
    is_locked: impl Fn(&OwnedFd) -> bool,
) -> Vec<String> {
    let paths = BTreeSet::from_iter(closed.filter(|area| area.is_shared()).map(|area| &area.path));
    let is_locked =
        |path: &&Vec<u8>| File::open(files::as_path(path)).is_ok_and(|file| is_locked(&file.into()));
    let reason =
        |path: &Vec<u8>| format!("it has closed a file that is still mapped and locked: {}", shown(path));
    paths.into_iter().filter(is_locked).map(reason).collect()
}

/// Takes a lock for the open file description, without waiting.
pub fn take(file: &OwnedFd, lock: &Lock) -> rustix::io::Result<()> {
    match (lock.kind(), lock.mode) {
        (LockKind::Flock, libc::F_RDLCK) => rustix::fs::flock(file, FlockOperation::NonBlockingLockShared),
        (LockKind::Flock, _) => rustix::fs::flock(file, FlockOperation::NonBlockingLockExclusive),
        (_, mode) => range_lock(file, mode, lock.start, lock.length, false).map(drop),
    }
}

/// The locked files of one side of a move.
#[derive(Debug, Default)]
pub struct LockedFiles {
    files: Vec<OwnedFd>,
    bridges: Vec<OwnedFd>,
}

impl LockedFiles {
    pub fn of(process: Process, image: &Image) -> Result<LockedFiles, Error> {
        let locked = image.numbered_descriptions().filter(|(_, description)| !description.locks.is_empty());
        Ok(LockedFiles {
            files: locked.map(|(number, _)| process.descriptor(number)).collect::<Result<_, _>>()?,
            bridges: Vec::new(),
        })
    }

    /// Takes the locks on the target. `opened` has the file of each description.
    pub fn take(&mut self, image: &Image, opened: &[Option<OwnedFd>]) -> io::Result<()> {
        for (description, file) in image.descriptions.iter().zip(opened) {
            let Some(file) = file.as_ref().filter(|_| !description.locks.is_empty()) else { continue };
            let bridge = files::reopen(file, OFlags::from_bits_retain(description.flags) & OFlags::RWMODE)?;
            for lock in &description.locks {
                take(if lock.kind() == LockKind::Posix { &bridge } else { file }, lock)?;
            }
            self.files.push(file.try_clone()?);
            self.bridges.push(bridge);
        }
        Ok(())
    }

    pub fn set_heirs(&self, process: u32, mover: u32) -> Result<(), Error> {
        let mut all = self.files.iter().chain(&self.bridges);
        all.try_for_each(|file| command(file, SET_HEIR, process, mover).map(drop))
            .context("hand its locks over")
    }

    /// For the side on which the process is about to run. After an error, the locks still exclude all other processes.
    pub fn settle(&mut self) {
        self.bridges.drain(..).for_each(|bridge| _ = range_lock(&bridge, libc::F_UNLCK, 0, 0, false));
        self.files.drain(..).for_each(|file| _ = command(&file, SET_HEIR, 0, 0));
    }
}

/// Comes after the last close, which would release these locks.
///
/// Only the copy of an earlier, aborted move can get past a bridge. A committed move cannot abort, so it waits for that copy to end.
pub fn take_posix(calls: &mut SyscallBatch, image: &Image, is_committed: bool) {
    let command = if is_committed { libc::F_SETLKW } else { libc::F_SETLK };
    for (number, description) in image.numbered_descriptions() {
        for lock in description.locks.iter().filter(|lock| lock.kind() == LockKind::Posix) {
            let arguments =
                [number.into(), command as u64, calls.words(&[lock.mode as u64, lock.start, lock.length])];
            calls.must("take its locks", libc::SYS_fcntl, &arguments);
        }
    }
}
