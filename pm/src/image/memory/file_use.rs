//! How a process uses a file, from its directory in procfs.
#![allow(missing_docs, reason = "plumbing between two crates")]

use crate::wire::loans::ObjectId;
use rustix::fs::CWD;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Each kind conflicts with at least as much as those before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum FileUse {
    #[default]
    None,
    Reads,
    /// It has a shared mapping, for reading only.
    Maps,
    /// It has the file open or mapped for writing.
    Writes,
}

impl FileUse {
    pub fn of(process: &Path, file: ObjectId) -> FileUse {
        let by_descriptor = |link: std::fs::DirEntry| {
            let object = ObjectId::cached(CWD, &link.path()).ok()?;
            match (object == file).then(|| link.metadata())?.ok()?.mode() {
                mode if mode & libc::S_IWUSR != 0 => Some(FileUse::Writes),
                mode => (mode & libc::S_IRUSR != 0).then_some(FileUse::Reads),
            }
        };
        // Descriptors come first, because one is closed after it is mapped.
        let open =
            process.join("fd").read_dir().into_iter().flatten().flatten().filter_map(by_descriptor).max();
        let mapped = shared_mappings(process).into_iter().filter(|each| each.0 == file).map(|each| each.1);
        mapped.chain(open).max().unwrap_or_default()
    }

    /// True if a shared mapping on another node and the `other` use could miss each other's writes.
    pub fn conflicts_with(self, other: FileUse) -> bool {
        self.min(other) != FileUse::None && self.max(other) == FileUse::Writes
    }
}

pub fn shared_mappings(process: &Path) -> Vec<(ObjectId, FileUse)> {
    super::shared_in(&std::fs::read(process.join("maps")).unwrap_or_default())
}
