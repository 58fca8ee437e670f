//! Makes simkit's simulated disk a `Disk` of this crate's test build. simkit implements only the library build's copy of the trait.

use bytes::Bytes;
use simkit::disk::Disk as LibraryDisk;
use std::io;

pub use simkit::disk::SimDisk;

impl crate::Disk for SimDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        LibraryDisk::list(self)
    }

    fn read(&self, name: &str) -> io::Result<Bytes> {
        LibraryDisk::read(self, name)
    }

    fn read_at(&self, name: &str, offset: u64, length: usize) -> io::Result<Bytes> {
        LibraryDisk::read_at(self, name, offset, length)
    }

    fn create(&mut self, name: &str) -> io::Result<()> {
        LibraryDisk::create(self, name)
    }

    fn append(&mut self, name: &str, bytes: &[u8]) -> io::Result<()> {
        LibraryDisk::append(self, name, bytes)
    }

    fn overwrite(&mut self, name: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        LibraryDisk::overwrite(self, name, offset, bytes)
    }

    fn truncate(&mut self, name: &str, length: u64) -> io::Result<()> {
        LibraryDisk::truncate(self, name, length)
    }

    fn sync(&mut self, name: &str) -> io::Result<()> {
        LibraryDisk::sync(self, name)
    }

    fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        LibraryDisk::rename(self, from, to)
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        LibraryDisk::remove(self, name)
    }

    fn sync_dir(&mut self) -> io::Result<()> {
        LibraryDisk::sync_dir(self)
    }
}
