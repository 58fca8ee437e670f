//! The operations whose order makes a save safe against a crash. Tests simulate a crash or a failure at each of them.

#[cfg(test)]
mod sim;

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

#[cfg(test)]
use sim::observe;

#[cfg(not(test))]
fn observe(_synced: Option<&File>) -> io::Result<()> {
    Ok(())
}

pub fn write(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    file.write_all_at(bytes, offset).and_then(|()| observe(None))
}

pub fn sync(file: &File) -> io::Result<()> {
    file.sync_data().and_then(|()| observe(Some(file)))
}

pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    std::fs::rename(from, to).and_then(|()| observe(None))
}

/// Makes the name of a file durable.
pub fn sync_name(path: &Path) -> io::Result<()> {
    let directory = File::open(path.parent().unwrap_or(path))?;
    directory.sync_all().and_then(|()| observe(Some(&directory)))
}
