//! Which volumes this node has, and where. There is a file for each in the node view's `/run`, which ends with the incarnation. It
//! counts only while its loop device is attached.

use crate::error::step;
use crate::loop_device::LoopDevice;
use crate::{Error, Name};
use prost::Message;
use rustix::fs::{FlockOperation, flock};
use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

pub const DIRECTORY: &str = "/run/ssi/volumes";
/// Exists once the node has begun to release all its volumes.
pub const STOPPING: &str = "/run/ssi/volumes/.stopping";

#[derive(Clone, PartialEq, Message)]
pub struct Attachment {
    #[prost(message, required, tag = "1")]
    pub device: LoopDevice,
    /// The mount point; `None` for a bare device.
    #[prost(string, optional, tag = "2")]
    pub directory: Option<String>,
    #[prost(string, optional, tag = "3")]
    pub owner: Option<String>,
}

impl Attachment {
    pub fn of(name: &Name) -> Option<Attachment> {
        let bytes = fs::read(Path::new(DIRECTORY).join(name.as_str())).ok()?;
        Attachment::decode(&bytes[..]).ok().filter(|attachment| attachment.device.is_attached())
    }

    /// All of this node's, each before the one that it is mounted in.
    pub fn all() -> Vec<(Name, Attachment)> {
        let names = names_in(Path::new(DIRECTORY)).into_iter().flatten();
        let mut all: Vec<_> = names.filter_map(|name| Attachment::of(&name).map(|own| (name, own))).collect();
        all.sort_by(|(_, one), (_, other)| other.directory.cmp(&one.directory));
        all
    }
}

/// The volumes that have a file in a node's [`DIRECTORY`], whether they are still attached or not.
pub fn names_in(directory: &Path) -> std::io::Result<impl Iterator<Item = Name> + use<>> {
    Ok(fs::read_dir(directory)?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok()))
}

/// Keeps this node's other processes from attaching, resizing or releasing a volume.
pub struct LocalLock {
    name: Name,
    _file: File,
}

impl LocalLock {
    pub fn acquire(name: &Name) -> Result<LocalLock, Error> {
        let made = DirBuilder::new().recursive(true).mode(0o700).create(DIRECTORY);
        let file = made.and_then(|()| File::create(format!("{DIRECTORY}/.{name}.lock")));
        let file = file.map_err(step("create a file in /run/ssi/volumes"))?;
        flock(&file, FlockOperation::LockExclusive).map_err(step("lock a file in /run/ssi/volumes"))?;
        Ok(LocalLock { name: name.clone(), _file: file })
    }

    pub fn record(&self, attachment: &Attachment) -> Result<(), Error> {
        fs::write(Path::new(DIRECTORY).join(self.name.as_str()), attachment.encode_to_vec())
            .map_err(step("write a file in /run/ssi/volumes"))
    }

    /// An empty directory for a short mount.
    pub fn scratch_directory(&self) -> Result<PathBuf, Error> {
        let path = PathBuf::from(format!("{DIRECTORY}/.{}.mount", self.name));
        fs::create_dir_all(&path).map(|()| path).map_err(step("create a directory in /run/ssi/volumes"))
    }
}
