//! The file operations that a store needs, within one directory. The simulator's implementation loses unsynced data.
//!
//! Invariant of every implementation: a file's bytes survive a crash after [`Disk::sync`], and names after [`Disk::sync_dir`].
//! Before that, any part may be lost.

use bytes::Bytes;
use rustix::fs::{FlockOperation, flock};
use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// A directory of files.
pub trait Disk {
    /// Lists the file names.
    ///
    /// # Errors
    /// Any I/O error.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Reads a whole file.
    ///
    /// # Errors
    /// Any I/O error, including a missing file.
    fn read(&self, name: &str) -> io::Result<Bytes>;

    /// Reads `length` bytes at `offset`, or fewer at the end of the file.
    ///
    /// # Errors
    /// Any I/O error.
    fn read_at(&self, name: &str, offset: u64, length: usize) -> io::Result<Bytes>;

    /// Creates an empty file, replacing any existing one.
    ///
    /// # Errors
    /// Any I/O error.
    fn create(&mut self, name: &str) -> io::Result<()>;

    /// Appends bytes to a file.
    ///
    /// # Errors
    /// Any I/O error; some of the bytes may have been written.
    fn append(&mut self, name: &str, bytes: &[u8]) -> io::Result<()>;

    /// Overwrites existing bytes of a file.
    ///
    /// # Errors
    /// Any I/O error.
    fn overwrite(&mut self, name: &str, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Truncates a file to `length` bytes.
    ///
    /// # Errors
    /// Any I/O error.
    fn truncate(&mut self, name: &str, length: u64) -> io::Result<()>;

    /// Makes a file's bytes durable.
    ///
    /// # Errors
    /// Any I/O error. The unsynced bytes may stay readable although no later sync stores them, unless they are overwritten.
    fn sync(&mut self, name: &str) -> io::Result<()>;

    /// Renames a file, replacing any file named `to`.
    ///
    /// # Errors
    /// Any I/O error.
    fn rename(&mut self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file.
    ///
    /// # Errors
    /// Any I/O error.
    fn remove(&mut self, name: &str) -> io::Result<()>;

    /// Makes the directory entries durable.
    ///
    /// # Errors
    /// Any I/O error.
    fn sync_dir(&mut self) -> io::Result<()>;
}

/// A real directory, locked exclusively with `flock`.
#[derive(Debug)]
pub struct Directory {
    path: PathBuf,
    handle: File,
    open: BTreeMap<String, File>,
}

impl Directory {
    /// Opens and locks the directory at `path`, creating it if necessary.
    ///
    /// # Errors
    /// Any I/O error; `WouldBlock` if another process holds the lock.
    pub fn at(path: &Path) -> io::Result<Directory> {
        std::fs::create_dir_all(path)?;
        let handle = File::open(path)?;
        flock(&handle, FlockOperation::NonBlockingLockExclusive)?;
        Ok(Directory { path: path.to_owned(), handle, open: BTreeMap::new() })
    }

    /// The directory's path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    fn file(&mut self, name: &str) -> io::Result<&mut File> {
        if !self.open.contains_key(name) {
            let file = OpenOptions::new().append(true).open(self.path.join(name))?;
            self.open.insert(name.to_owned(), file);
        }
        self.open.get_mut(name).ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl Disk for Directory {
    fn list(&self) -> io::Result<Vec<String>> {
        let names = std::fs::read_dir(&self.path)?;
        names.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    }

    fn read(&self, name: &str) -> io::Result<Bytes> {
        let mut bytes = Vec::new();
        File::open(self.path.join(name))?.read_to_end(&mut bytes)?;
        Ok(bytes.into())
    }

    fn read_at(&self, name: &str, offset: u64, length: usize) -> io::Result<Bytes> {
        let file = File::open(self.path.join(name))?;
        let rest = file.metadata()?.len().saturating_sub(offset);
        let mut bytes = vec![0; length.min(usize::try_from(rest).unwrap_or(usize::MAX))];
        file.read_exact_at(&mut bytes, offset)?;
        Ok(bytes.into())
    }

    fn create(&mut self, name: &str) -> io::Result<()> {
        let file = OpenOptions::new().create(true).append(true).open(self.path.join(name))?;
        file.set_len(0)?;
        self.open.insert(name.to_owned(), file);
        Ok(())
    }

    fn append(&mut self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.file(name)?.write_all(bytes)
    }

    fn overwrite(&mut self, name: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        // Linux ignores the offset on a descriptor with O_APPEND, such as the one used for syncing. Open that
        // descriptor before writing through another, so that it sees write-back errors.
        self.file(name)?;
        OpenOptions::new().write(true).open(self.path.join(name))?.write_all_at(bytes, offset)
    }

    fn truncate(&mut self, name: &str, length: u64) -> io::Result<()> {
        self.file(name)?.set_len(length)
    }

    fn sync(&mut self, name: &str) -> io::Result<()> {
        self.file(name)?.sync_data()
    }

    fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        self.open.remove(from);
        self.open.remove(to);
        std::fs::rename(self.path.join(from), self.path.join(to))
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        self.open.remove(name);
        std::fs::remove_file(self.path.join(name))
    }

    fn sync_dir(&mut self) -> io::Result<()> {
        self.handle.sync_all()
    }
}
