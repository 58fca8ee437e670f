//! Keeps the device and inode numbers of the files in the private directories.
//!
//! Programs such as `cp -a` and `tar` remember those pairs, and would take one file for another if a resume dealt them
//! out anew. A tmpfs counts its inodes upwards, so the files are created in their old order, and each gap is filled
//! with files that are dropped at once. The hooks of [`crate::image::hooks::device`] keep the device numbers.

use super::malformed;
use super::manifest::{PrivateInode, StoredFile};
use super::namespaces::PRIVATE_DIRECTORIES;
use crate::image::files::as_path;
use crate::image::process::shown;
use crate::image::{Error, ErrorContext};
use crate::wire::loans::ObjectId;
use crate::wire::migration::DeviceMap;
use rustix::fs::{self, Dev, Mode, OFlags};
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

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

/// Has `create` make the files of the private directories, which are empty, with their old numbers. Each gets its first
/// path. Returns those that have none, by their indices.
pub fn restore(
    files: &[StoredFile],
    create: impl Fn(&StoredFile, &Path) -> io::Result<()>,
) -> Result<HashMap<usize, OwnedFd>, Error> {
    // Each file with its number, its index, and the name that it has until its directory exists.
    let mut staged = Vec::new();
    for (index, file) in files.iter().enumerate() {
        let Some(PrivateInode { directory, inode }) = file.number else { continue };
        let root = PRIVATE_DIRECTORIES.get(directory as usize).ok_or_else(malformed)?;
        if file.paths != [root.as_bytes()] {
            staged.push((inode, index, Path::new(root).join(format!(".ssi-restored-{inode}"))));
        }
    }
    staged.sort();
    for (inode, index, path) in &staged {
        create_numbered(path, *inode, |path| create(&files[*index], path))
            .context("restore a temporary file")?;
    }
    staged.sort_by_key(|(_, index, _)| *index);
    let mut removed = HashMap::new();
    for (_, index, path) in staged {
        match files[index].paths.first() {
            Some(own) => std::fs::rename(path, as_path(own)).context(format!("restore {}", shown(own)))?,
            None => {
                let file = File::open(&path).and_then(|file| std::fs::remove_file(path).map(|()| file));
                removed.insert(index, file.context("restore a removed file")?.into());
            }
        }
    }
    Ok(removed)
}
