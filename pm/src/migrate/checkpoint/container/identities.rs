//! Keeps the device and inode numbers of the files in the private directories.
//!
//! Programs such as `cp -a` and `tar` remember those pairs, and would take one file for another if a resume dealt them
//! out anew. A tmpfs counts its inodes upwards, so the files are created in their old order, and each gap is filled
//! with files that are dropped at once. The hooks of [`crate::image::hooks::device`] keep the device numbers.

use super::manifest::{PrivateInode, StoredFile};
use super::namespaces::PRIVATE_DIRECTORIES;
use crate::image::files::as_path;
use crate::image::process::shown;
use crate::image::{Error, ErrorContext};
use crate::wire::loans::ObjectId;
use crate::wire::migration::DeviceMap;
use rustix::fs::{self, Dev, Mode, OFlags};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// A resume needs some microseconds for each file that was ever created.
const INODE_MAX: u64 = 100_000_000;

/// The present device numbers of the private directories.
#[derive(Default)]
pub struct PrivateDevices(Vec<Dev>);

impl PrivateDevices {
    pub fn read() -> Result<PrivateDevices, Error> {
        let devices =
            PRIVATE_DIRECTORIES.iter().map(|directory| fs::stat(*directory).map(|found| found.st_dev));
        devices.collect::<Result<_, _>>().map(PrivateDevices).context("inspect /tmp and /dev/shm")
    }

    pub fn number_of(&self, object: ObjectId) -> Option<PrivateInode> {
        let directory = self.0.iter().position(|device| *device == object.device)? as u32;
        Some(PrivateInode { directory, inode: object.number })
    }

    /// The numbers that a process with this map sees.
    pub fn seen(&self, map: &DeviceMap) -> Vec<Dev> {
        self.0.iter().map(|own| map.seen(*own)).collect()
    }

    /// The map with which a process sees those numbers again.
    pub fn map_to(&self, seen: &[Dev]) -> DeviceMap {
        DeviceMap { seen: self.0.iter().copied().zip(seen.iter().copied()).collect() }
    }
}

pub fn obstacle(files: &[StoredFile]) -> Option<String> {
    let number = files.iter().flat_map(|file| file.number).find(|number| number.inode > INODE_MAX)?;
    Some(format!(
        "it has created more than {INODE_MAX} files in {}",
        PRIVATE_DIRECTORIES[number.directory as usize]
    ))
}

/// Uses up the inode numbers of a directory until `last`, and at least one.
fn skip_until(directory: &Path, last: u64) -> io::Result<()> {
    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    while fs::fstat(fs::open(directory, flags, Mode::empty())?)?.st_ino < last {}
    Ok(())
}

/// Has `create` make a file at `path` that gets the number `inode`.
fn create_numbered(path: &Path, inode: u64, create: impl Fn(&Path) -> io::Result<()>) -> io::Result<()> {
    loop {
        create(path)?;
        let made = path.symlink_metadata()?;
        match inode.checked_sub(made.ino()) {
            None => return Err(io::Error::other("its inode number is in use")),
            Some(0) => return Ok(()),
            Some(lacking) => {
                if made.is_dir() {
                    std::fs::remove_dir(path)?
                } else {
                    std::fs::remove_file(path)?
                }
                if lacking > 1 {
                    skip_until(path.parent().unwrap_or(path), inode - 1)?;
                }
            }
        }
    }
}

/// Has `create` make the named files with their old numbers, in the empty private directories, and puts each at its
/// first path. The numbers of removed files are left unused.
pub fn restore(
    files: &[StoredFile],
    create: impl Fn(&StoredFile, &Path) -> io::Result<()>,
) -> Result<(), Error> {
    let directory_of =
        |number: PrivateInode| PRIVATE_DIRECTORIES.get(number.directory as usize).map(Path::new);
    let is_root = |file: &StoredFile| PRIVATE_DIRECTORIES.iter().any(|root| file.paths == [root.as_bytes()]);
    let place = |file: &'_ StoredFile| Some((file.number?.inode, directory_of(file.number?)?));
    let staged =
        |inode: u64, directory: &Path| -> PathBuf { directory.join(format!(".ssi-restored-{inode}")) };
    let placed = Vec::from_iter(
        files.iter().filter(|file| !is_root(file)).filter_map(|file| Some((place(file)?, file))),
    );
    let mut by_number = placed.clone();
    by_number.sort_by_key(|(place, _)| *place);
    for ((inode, directory), file) in by_number {
        match file.paths.is_empty() {
            true => skip_until(directory, inode),
            false => create_numbered(&staged(inode, directory), inode, |path| create(file, path)),
        }
        .context(format!("restore a file in {}", directory.display()))?;
    }
    for ((inode, directory), file) in placed {
        if let Some(path) = file.paths.first() {
            std::fs::rename(staged(inode, directory), as_path(path))
                .context(format!("restore {}", shown(path)))?;
        }
    }
    Ok(())
}
