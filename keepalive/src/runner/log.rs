//! A service's output on one node: the current file, and the one before it.

use crate::model::RecordId;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

const FILE_BYTES_MAX: u64 = 1 << 20;

/// The names of a service's log files, oldest first. The id keeps them from a later service of the same name.
pub fn names(service: &str, id: RecordId) -> [String; 2] {
    let current = format!("{service}.{}.log", id.0);
    [format!("{current}.1"), current]
}

/// Both files together.
pub fn read(directory: &Path, names: &[String; 2]) -> Vec<u8> {
    names.each_ref().map(|name| fs::read(directory.join(name)).unwrap_or_default()).concat()
}

pub struct Log {
    path: PathBuf,
    file: Option<File>,
}

impl Log {
    pub fn new(path: PathBuf) -> Log {
        Log { path, file: None }
    }

    /// Errors lose the output: a full disk must not stop the service.
    pub fn write(&mut self, bytes: &[u8]) {
        let open = || File::options().append(true).create(true).open(&self.path).ok();
        let Some(mut file) = self.file.take().or_else(open) else { return };
        let _ = file.write_all(bytes);
        if file.metadata().is_ok_and(|file| file.len() < FILE_BYTES_MAX) {
            self.file = Some(file);
        } else {
            let _ = fs::rename(&self.path, self.path.with_extension("log.1"));
        }
    }

    /// Writes a line of the runner's own.
    pub fn note(&mut self, text: &str) {
        self.write(format!("{} ssi: {text}\n", crate::schedule::format(crate::schedule::now())).as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_keeps_its_end_within_two_files() {
        let (directory, names) = (tempfile::tempdir().unwrap(), names("a.b", RecordId(7)));
        let mut log = Log::new(directory.path().join(&names[1]));
        (0..40).for_each(|block| log.write(&[block; 64 << 10]));
        let kept = read(directory.path(), &names);
        assert_eq!((kept.len(), kept[0], kept[kept.len() - 1]), (24 << 16, 16, 39));
    }
}
