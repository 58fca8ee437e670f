//! Tells whether an output file still has what was written to it before a save.

use crate::image::files::as_path;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::Path;

const TAIL_BYTES: u64 = 4_096;

/// The end of an output file at a save.
#[derive(Clone, PartialEq, prost::Message)]
pub struct FileMark {
    #[prost(bytes = "vec", tag = "1")]
    path: Vec<u8>,
    #[prost(uint64, tag = "2")]
    size: u64,
    /// The hash of the last 4 KiB.
    #[prost(fixed64, tag = "3")]
    tail: u64,
    /// Others may append to it.
    #[prost(bool, tag = "4")]
    may_grow: bool,
}

fn tail_hash(file: &File, size: u64) -> io::Result<u64> {
    let mut tail = vec![0; size.min(TAIL_BYTES) as usize];
    file.read_exact_at(&mut tail, size.saturating_sub(TAIL_BYTES))?;
    Ok(xxhash_rust::xxh3::xxh3_64(&tail))
}

impl FileMark {
    /// Syncs the file at an absolute path, and marks its end.
    ///
    /// # Errors
    /// It cannot be read or synced.
    pub fn of(path: &Path, may_grow: bool) -> io::Result<FileMark> {
        let file = File::open(path)?;
        file.sync_data()?;
        let size = file.metadata()?.len();
        Ok(FileMark {
            path: path.as_os_str().as_bytes().into(),
            size,
            tail: tail_hash(&file, size)?,
            may_grow,
        })
    }

    /// The file.
    pub fn path(&self) -> &Path {
        as_path(&self.path)
    }

    /// True if others may append to the file.
    #[doc(hidden)]
    pub fn may_grow(&self) -> bool {
        self.may_grow
    }

    /// True if the file ends as it did, apart from what others may have appended.
    pub fn holds(&self) -> bool {
        File::open(self.path()).is_ok_and(|file| {
            (self.may_grow || file.metadata().is_ok_and(|found| found.len() == self.size))
                && tail_hash(&file, self.size).is_ok_and(|hash| hash == self.tail)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_appending_keeps_a_mark_and_only_where_it_is_allowed() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "one\n").unwrap();
        let marks = [false, true].map(|may_grow| FileMark::of(file.path(), may_grow).unwrap());
        let after =
            |text| std::fs::write(&file, text).map(|()| marks.each_ref().map(FileMark::holds)).unwrap();
        assert_eq!(
            ["one\n", "one\ntwo\n", "two\n", ""].map(after),
            [[true, true], [false, true], [false, false], [false, false]]
        );
    }
}
