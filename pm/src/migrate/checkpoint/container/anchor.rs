//! An *anchor* is an empty file that stands for a job's save. For as long as it exists, the cluster filesystem records
//! how to undo the job's later changes.

use crate::image::files::as_path;
use crate::sys::objects::undo_command;
use crate::sys::objects::undo_ioctl::{BUFFER_BYTES, Command, Outcome};
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// A random number other than 0, which all members of a job share from a start or resume until they end.
#[derive(Clone, Copy, Debug)]
pub struct RunId(pub u64);

/// The changes that cannot be undone.
#[derive(Debug, Default)]
pub struct Conflicts {
    /// The first ones, each with its reason.
    pub paths: Vec<(PathBuf, String)>,
    pub count: usize,
}

#[derive(Debug)]
pub enum Recovery {
    Done {
        /// Others have written to the launcher's standard output or error too, so that was not cut back.
        has_left_stream: bool,
    },
    /// Nothing has been changed.
    Refused(Conflicts),
    /// Only some changes are undone, by this recovery or by an earlier one that was interrupted.
    Overtaken(Conflicts),
}

/// A member of the job ends when it drops the anchor that it has joined last.
#[derive(Debug)]
pub struct Anchor {
    file: File,
    path: PathBuf,
}

/// Returns the result and the fields of the reply.
fn send(file: &File, command: Command, arguments: &[Vec<u8>]) -> io::Result<(i64, Vec<Vec<u8>>)> {
    let request = [format!("{}\0", command as u8).into_bytes(), arguments.join(&0), vec![0; 2]].concat();
    let mut buffer = [0; BUFFER_BYTES];
    let too_long = || io::Error::other("the paths of --keep are too many; name directories above them");
    buffer.get_mut(..request.len()).ok_or_else(too_long)?.copy_from_slice(&request);
    let result = undo_command(file, &mut buffer)?;
    Ok((
        result,
        buffer.split(|byte| *byte == 0).take_while(|field| !field.is_empty()).map(Vec::from).collect(),
    ))
}

impl RunId {
    fn send(self, file: &File, command: Command) -> io::Result<()> {
        send(file, command, &[self.0.to_string().into()]).map(drop)
    }

    /// Has the launcher's writes through this write-only file count as the job's. If others write to it too, that
    /// refuses a recovery, unless it `is_stream`.
    pub fn add_output(self, file: &File, is_stream: bool) -> io::Result<()> {
        self.send(file, if is_stream { Command::AddStream } else { Command::AddOutput })
    }
}

impl Anchor {
    /// Creates a durable anchor without members.
    pub fn create(path: PathBuf) -> io::Result<Anchor> {
        let file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
        send(&file, Command::Begin, &[]).inspect_err(|_| _ = std::fs::remove_file(&path))?;
        Ok(Anchor { file, path })
    }

    /// Opens an anchor for a recovery.
    pub fn open(path: PathBuf) -> io::Result<Anchor> {
        Ok(Anchor { file: File::open(&path)?, path })
    }

    pub fn inode(&self) -> io::Result<u64> {
        self.file.metadata().map(|found| found.ino())
    }

    pub fn join_as_launcher(&self, run: RunId) -> io::Result<()> {
        run.send(&self.file, Command::JoinAsLauncher)
    }

    /// Has the changes of the container's other processes recorded. The caller is its pid 1, and they do not run.
    pub fn join_as_container(path: PathBuf, run: RunId) -> io::Result<Anchor> {
        let file = File::options().write(true).open(&path)?;
        run.send(&file, Command::JoinAsContainer).map(|()| Anchor { file, path })
    }

    /// The conflicts that are known while the job runs. `kept` has absolute paths.
    pub fn conflicts(&self, kept: &[PathBuf]) -> io::Result<Conflicts> {
        self.survey(Command::ListConflicts, kept).map(|(_, conflicts)| conflicts)
    }

    /// Undoes the job's changes outside the `kept` paths. It fails with `WouldBlock` while the job may still write.
    pub fn recover(&self, kept: &[PathBuf]) -> io::Result<Recovery> {
        let (result, conflicts) = self.survey(Command::Recover, kept)?;
        Ok(match Outcome::try_from(result as i32).map_err(|_| io::ErrorKind::InvalidData)? {
            Outcome::Done => Recovery::Done { has_left_stream: false },
            Outcome::LeftStream => Recovery::Done { has_left_stream: true },
            Outcome::Refused => Recovery::Refused(conflicts),
            Outcome::Overtaken => Recovery::Overtaken(conflicts),
        })
    }

    fn survey(&self, command: Command, kept: &[PathBuf]) -> io::Result<(i64, Conflicts)> {
        let device = self.file.metadata()?.dev();
        let targets = kept.iter().filter(|path| path.is_symlink()).flat_map(|link| link.canonicalize());
        let kept =
            Vec::from_iter(kept.iter().cloned().chain(targets).filter_map(|path| by_inode(&path, device)));
        let (result, fields) = send(&self.file, command, &kept)?;
        let (count, pairs) = fields.split_first().ok_or(io::ErrorKind::InvalidData)?;
        let inside = self
            .path
            .ancestors()
            .skip(1)
            .take_while(|above| above.metadata().is_ok_and(|found| found.dev() == device));
        let root = inside.last().unwrap_or(Path::new("/"));
        let pair = |[path, why]: &[Vec<u8>; 2]| {
            (root.join(as_path(&path[1..])), String::from_utf8_lossy(why).into())
        };
        let count = String::from_utf8_lossy(count).parse().map_err(io::Error::other)?;
        Ok((result, Conflicts { paths: pairs.as_chunks().0.iter().map(pair).collect(), count }))
    }
}

/// A path as the inode of its last directory that exists, and the rest. `None` if that is on another filesystem.
fn by_inode(path: &Path, device: u64) -> Option<Vec<u8>> {
    let directory = path.ancestors().skip(path.is_symlink().into()).find(|above| above.is_dir())?;
    let found = directory.metadata().ok().filter(|found| found.dev() == device)?;
    let mut field = PathBuf::from(found.ino().to_string());
    field.extend(path.strip_prefix(directory).ok()?);
    Some(field.as_os_str().as_bytes().into())
}
