//! Files and directories that survive a power cut.

use crate::error::Error;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Replaces a file atomically; the new content is on disk when this returns.
pub fn write(path: &Path, bytes: &[u8], mode: u32) -> Result<(), Error> {
    let draft = path.with_extension("new");
    let replace = || {
        // A draft left by a crash may have another mode.
        let _ = fs::remove_file(&draft);
        let mut file = File::options().write(true).create_new(true).mode(mode).open(&draft)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&draft, path)?;
        sync_parent(path)
    };
    replace().map_err(|source| Error::File { path: path.into(), source })
}

/// Creates a directory and its missing parents; their entries are on disk when this returns.
pub fn create_dir_all(dir: &Path) -> Result<(), Error> {
    let missing: Vec<&Path> = dir.ancestors().take_while(|dir| !dir.exists()).collect();
    fs::create_dir_all(dir)
        .and_then(|()| missing.into_iter().try_for_each(sync_parent))
        .map_err(|source| Error::File { path: dir.into(), source })
}

fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}
