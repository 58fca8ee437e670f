//! The files that outlive a daemon and its incarnation, but not a boot.

use crate::error::Error;
use prost::Message;
use std::fs::{self, DirBuilder};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};

const DIRECTORY: &str = "/run/ssi-shared-disk";

pub fn path(name: &str) -> PathBuf {
    Path::new(DIRECTORY).join(name)
}

/// Reserves the machine's shared disks for the node with this state directory.
pub fn reserve(state_dir: &Path) -> Result<(), Error> {
    DirBuilder::new().recursive(true).mode(0o700).create(DIRECTORY).map_err(Error::file(DIRECTORY))?;
    let (link, own) = (path("node"), state_dir.canonicalize()?);
    match fs::read_link(&link) {
        Ok(owner) if owner == own => Ok(()),
        Ok(owner) => Err(Error::OtherNode(owner)),
        Err(_) => symlink(own, &link).map_err(Error::file(&link)),
    }
}

/// A file's message; the default if there is none.
pub fn load<M: Message + Default>(name: &str) -> Result<M, Error> {
    match fs::read(path(name)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(M::default()),
        bytes => Ok(M::decode(&*bytes.map_err(Error::file(path(name)))?)?),
    }
}

pub fn save(name: &str, message: &impl Message) -> Result<(), Error> {
    let new = path(name).with_extension("new");
    fs::write(&new, message.encode_to_vec())
        .and_then(|()| fs::rename(&new, path(name)))
        .map_err(Error::file(&new))
}

/// The names in a directory; none if it does not exist.
pub fn names(directory: impl AsRef<Path>) -> Result<Vec<String>, Error> {
    match fs::read_dir(&directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries
            .and_then(|entries| {
                entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into())).collect()
            })
            .map_err(Error::file(directory)),
    }
}
