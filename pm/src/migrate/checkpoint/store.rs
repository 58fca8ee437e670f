//! Image files by their paths: who may use one, and how a new one replaces it.

use super::format::{self, Reader, Writer};
use super::manifest::Manifest;
use super::{CheckpointError, FilePolicy, disk, helper};
use crate::image::{Error, ErrorContext};
use crate::wire::{ProcessClocks, STDIN, TaskSpec};
use prost::Message;
use rustix::fs::{FileType, FlockOperation, Mode, OFlags, SeekFrom, flock};
use rustix::io::Errno;
use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// A log is rewritten when it has this much more than twice the process's memory.
const SLACK_BYTES: u64 = 4 << 20;

/// True if this absolute path is on the cluster filesystem.
pub fn is_shared(path: &Path) -> bool {
    crate::procfs::SharedPaths::own().contains(path)
}

fn own_uid() -> u32 {
    rustix::process::geteuid().as_raw()
}

fn is_private(file: &Metadata) -> bool {
    file.uid() == own_uid() && file.mode() & 0o077 == 0
}

fn is_at(file: &File, path: &Path) -> bool {
    let identity = |found: io::Result<Metadata>| found.ok().map(|found| (found.dev(), found.ino()));
    identity(file.metadata()).is_some_and(|own| Some(own) == identity(path.symlink_metadata()))
}

fn open_regular(path: &Path, flags: OFlags) -> io::Result<File> {
    if path.metadata().is_ok_and(|found| !found.is_file()) {
        return Err(io::Error::other("it is not a regular file"));
    }
    Ok(rustix::fs::open(path, flags | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR)?.into())
}

fn open_locked(path: &Path, flags: OFlags) -> io::Result<File> {
    let file = open_regular(path, flags | OFlags::RDWR | OFlags::NOFOLLOW)?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) if is_at(&file, path) => Ok(file),
        Ok(()) | Err(Errno::AGAIN) => Err(io::Error::other("another command saves to it")),
        Err(errno) => Err(errno.into()),
    }
}

/// Where a new image for `path` is written until it is whole.
fn partial_path(path: &Path) -> PathBuf {
    let name = [".".as_ref(), path.file_name().unwrap_or_default(), ".part".as_ref()];
    path.with_file_name(OsString::from_iter(name))
}

/// The current checkpoint of an image file.
#[derive(Debug)]
pub struct Checkpoint {
    pub(super) path: PathBuf,
    pub(super) reader: Reader,
    pub(super) manifest: Manifest,
}

impl Checkpoint {
    /// Opens the image at an absolute path, and verifies all but its pages.
    ///
    /// # Errors
    /// It is no whole checkpoint, or another user could have chosen the code in it.
    pub fn open(path: &Path) -> Result<Checkpoint, CheckpointError> {
        let file = open_regular(path, OFlags::RDONLY).context("open it")?;
        let found = file.metadata().context("open it")?;
        let mut reader = Reader::open(file).map_err(Error::from)?;
        let manifest = Manifest::parse(reader.manifest().map_err(Error::from)?);
        let manifest = manifest.ok_or_else(|| Error::refused("it describes no valid process"))?;
        let user = manifest.image.credentials.as_ref().map_or(0, |ids| ids.uids[1]);
        let refusal = match () {
            () if found.uid() != own_uid() => {
                format!("it belongs to user {}, who must restart it", found.uid())
            }
            () if found.mode() & 0o022 != 0 => {
                "others may have changed it; if not, run chmod 600 on it".into()
            }
            () if own_uid() == 0 && user != 0 => {
                format!("a process of user {user} would run as root; give the file to that user to restart")
            }
            () => return Ok(Checkpoint { path: path.into(), reader, manifest }),
        };
        Err(Error::refused(refusal).into())
    }

    /// Removes an image, and what an interrupted save has left of its successor.
    ///
    /// # Errors
    /// As unlink(2).
    pub fn remove(path: &Path) -> io::Result<()> {
        let _ = std::fs::remove_file(partial_path(path));
        std::fs::remove_file(path)
    }

    /// The process's pid.
    pub fn pid(&self) -> u32 {
        self.manifest.pid()
    }

    /// How much the process is known to have written to a standard output that a restart replaces.
    pub fn output_bytes(&self) -> u64 {
        self.manifest.positions.unwrap_or_default().output
    }

    /// Turns a task that inherits from the caller into the one that continues the process.
    pub fn task(&self, inherited: TaskSpec, policy: FilePolicy) -> TaskSpec {
        // Without a boot id the clocks continue from their saved values, on the same machine too.
        let clocks = Some(ProcessClocks { boot_id: String::new(), ..self.manifest.clocks.clone() });
        let argv = helper::restart_arguments(&self.path, policy);
        // Only a node of an older release, which ignores the ids, looks for this program.
        let program = "/a/release/with/checkpoints".into();
        TaskSpec { program, argv, restored_ids: self.manifest.ids(), clocks, ..inherited }
    }

    /// Advances this process's standard input past what the saved process is known to have read of its own.
    ///
    /// # Errors
    /// That is impossible, and `policy` does not say to go on.
    pub fn skip_input(&self, policy: FilePolicy) -> Result<(), CheckpointError> {
        let (input, read) = (rustix::stdio::stdin(), self.manifest.positions.unwrap_or_default().input);
        if read == 0 || !self.manifest.has_stream(STDIN) || rustix::termios::isatty(input) {
            return Ok(());
        }
        let stat = rustix::fs::fstat(input).context("inspect standard input")?;
        if FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile && stat.st_size as u64 >= read {
            rustix::fs::seek(input, SeekFrom::Start(read)).context("seek in standard input")?;
        } else if !policy.force {
            let remedy = "redirect the whole input from a file, or pipe in the rest and give --force";
            return Err(
                Error::refused(format!("it had read {read} bytes of standard input; {remedy}")).into()
            );
        }
        Ok(())
    }
}

impl From<format::FormatError> for Error {
    fn from(error: format::FormatError) -> Error {
        Error::refused(error.to_string())
    }
}

/// A locked image file that takes checkpoints.
#[derive(Debug)]
pub struct Destination {
    path: PathBuf,
    pub writer: Writer,
    /// The log is new, and not yet at `path`.
    is_partial: bool,
    /// Keeps the lock on the image that the new log will replace.
    replaced: Option<File>,
}

impl Destination {
    /// Continues the log at `path` if it is sound, of this process, and not mostly obsolete. Otherwise starts a new one.
    pub fn open(path: &Path, pid: u32, memory_bytes: u64) -> io::Result<Destination> {
        let replaced = match open_locked(path, OFlags::empty()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            opened => Some(opened?),
        };
        if let Some(file) = &replaced {
            let found = file.metadata()?;
            if found.len() > 0 && !format::has_magic(file) {
                return Err(io::Error::other(
                    "it exists and is not a checkpoint; remove it or name another file",
                ));
            }
            // Another link may be a backup, which must not change.
            if is_private(&found)
                && found.nlink() == 1
                && let Ok(mut reader) = Reader::open(file.try_clone()?)
                && is_compact(reader.len(), memory_bytes)
                && reader.manifest().ok().and_then(Manifest::parse).is_some_and(|last| last.pid() == pid)
                && let Ok(writer) = Writer::continuing(reader)
            {
                // The save that renamed it may have ended before its sync.
                disk::sync_name(path)?;
                return Ok(Destination { path: path.into(), writer, is_partial: false, replaced: None });
            }
        }
        let partial = partial_path(path);
        let file = open_locked(&partial, OFlags::CREATE)?;
        if !file.metadata().is_ok_and(|found| is_private(&found) && found.nlink() == 1) {
            return Err(io::Error::other(format!("others could read {}", partial.display())));
        }
        file.set_len(0)?;
        Ok(Destination { path: path.into(), writer: Writer::new(file), is_partial: true, replaced })
    }

    /// True if the next checkpoint can be appended without opening the file again.
    pub fn is_current(&self, memory_bytes: u64) -> bool {
        let (file, length) = (self.writer.file(), self.writer.len());
        is_compact(length, memory_bytes)
            && is_at(file, &self.path)
            && file
                .metadata()
                .is_ok_and(|found| is_private(&found) && found.nlink() == 1 && found.len() == length)
    }

    pub fn commit(&mut self, manifest: &Manifest) -> io::Result<()> {
        self.writer.set_version(super::manifest::version_of(&manifest.image));
        self.writer.commit(&manifest.encode_to_vec())?;
        if self.is_partial {
            disk::rename(&partial_path(&self.path), &self.path)?;
            (self.is_partial, self.replaced) = (false, None);
            disk::sync_name(&self.path)?;
        }
        Ok(())
    }
}

fn is_compact(log_bytes: u64, memory_bytes: u64) -> bool {
    log_bytes <= 2 * memory_bytes + SLACK_BYTES
}

impl Drop for Destination {
    fn drop(&mut self) {
        if self.is_partial {
            let _ = std::fs::remove_file(partial_path(&self.path));
        }
    }
}
