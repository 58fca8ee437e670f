//! A service's output on one node: the current file, and the one before it.

use crate::model::RecordId;
use parking_lot::{Condvar, Mutex};
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::Duration;

const FILE_BYTES_MAX: u64 = 1 << 20;
/// A write that takes longer is left to the background, and so are all further ones until the disk has caught up.
const WRITE_TIMEOUT: Duration = Duration::from_millis(500);
const BACKLOG_BYTES_MAX: usize = 1 << 20;

/// The names of a service's log files, oldest first. The id keeps them from a later service of the same name.
pub fn names(service: &str, id: RecordId) -> [String; 2] {
    let current = format!("{service}.{}.log", id.0);
    [format!("{current}.1"), current]
}

/// Both files together.
pub fn read(directory: &Path, names: &[String; 2]) -> Vec<u8> {
    names.each_ref().map(|name| fs::read(directory.join(name)).unwrap_or_default()).concat()
}

struct Files {
    path: PathBuf,
    file: Option<File>,
    /// The bytes that could not be written since the last write that succeeded.
    lost: usize,
}

fn note_line(text: &str) -> String {
    format!("{} ssi: {text}\n", crate::schedule::format(crate::schedule::now()))
}

impl Files {
    /// Errors lose the output, because a full disk must not stop the service. The log then says how much is missing.
    fn write(&mut self, bytes: &[u8]) {
        if self.lost > 0 {
            let note =
                note_line(&format!("{} bytes of output are lost: the disk was full or hung", self.lost));
            if self.append(format!("\n{note}").as_bytes()) {
                self.lost = 0;
            }
        }
        if !self.append(bytes) {
            self.lost += bytes.len();
        }
    }

    fn append(&mut self, bytes: &[u8]) -> bool {
        let open = || {
            DirBuilder::new().recursive(true).mode(0o700).create(self.path.parent()?).ok()?;
            File::options().append(true).create(true).open(&self.path).ok()
        };
        let Some(mut file) = self.file.take().or_else(open) else { return false };
        let is_written = file.write_all(bytes).is_ok();
        if file.metadata().is_ok_and(|file| file.len() < FILE_BYTES_MAX) {
            self.file = Some(file);
        } else {
            let _ = fs::rename(&self.path, self.path.with_extension("log.1"));
        }
        is_written
    }
}

/// Writes on a thread of its own, so that a disk that hangs does not stop the supervision.
pub struct Log {
    chunks: mpsc::Sender<Vec<u8>>,
    backlog: Arc<(Mutex<Backlog>, Condvar)>,
}

#[derive(Default)]
struct Backlog {
    /// The number of bytes that the thread has yet to write.
    queued: usize,
    /// The bytes that found no room after those. All output is dropped until the thread has caught up, so that there
    /// is one gap.
    dropped: usize,
}

impl Log {
    pub fn new(path: PathBuf) -> io::Result<Log> {
        let (chunks, queued) = mpsc::channel();
        let log = Log { chunks, backlog: Arc::default() };
        let (backlog, mut files) = (log.backlog.clone(), Files { path, file: None, lost: 0 });
        super::sys::spawn_isolated(move || {
            for chunk in queued {
                files.write(&chunk);
                let mut left = backlog.0.lock();
                left.queued -= chunk.len();
                let dropped = if left.queued == 0 { std::mem::take(&mut left.dropped) } else { 0 };
                drop(left);
                backlog.1.notify_one();
                if dropped > 0 {
                    files.lost += dropped;
                    files.write(&[]);
                }
            }
        })?;
        Ok(log)
    }

    pub fn write(&mut self, bytes: &[u8]) {
        let mut backlog = self.backlog.0.lock();
        if backlog.queued >= BACKLOG_BYTES_MAX || backlog.dropped > 0 {
            backlog.dropped += bytes.len();
        } else if self.chunks.send(bytes.into()).is_ok() {
            backlog.queued += bytes.len();
            if backlog.queued == bytes.len() {
                self.backlog.1.wait_while_for(&mut backlog, |backlog| backlog.queued > 0, WRITE_TIMEOUT);
            }
        }
    }

    /// Writes a line of the runner's own.
    pub fn note(&mut self, text: &str) {
        self.write(note_line(text).as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_keeps_its_end_within_two_files() {
        let (directory, names) = (tempfile::tempdir().unwrap(), names("a.b", RecordId(7)));
        let mut log = Files { path: directory.path().join(&names[1]), file: None, lost: 0 };
        (0..40).for_each(|block| log.write(&[block; 64 << 10]));
        let kept = read(directory.path(), &names);
        assert_eq!((kept.len(), kept[0], kept[kept.len() - 1]), (24 << 16, 16, 39));
    }

    #[test]
    fn output_that_a_disk_refuses_is_counted() {
        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let full = File::options().write(true).open("/dev/full").unwrap();
        let mut log = Files { path: path.to_path_buf(), file: Some(full), lost: 0 };
        log.write(b"gone\n");
        log.file = None;
        log.write(b"kept\n");
        let text = fs::read_to_string(&path).unwrap();
        assert!(text.contains("ssi: 5 bytes of output are lost") && text.ends_with("\nkept\n"), "{text}");
    }

    #[test]
    fn output_beyond_the_backlog_is_counted() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("hangs.log");
        // Opening a FIFO hangs until it has a reader.
        rustix::fs::mkfifoat(rustix::fs::CWD, &path, rustix::fs::Mode::RWXU).unwrap();
        let mut log = Log::new(path.clone()).unwrap();
        log.write(&vec![b'a'; BACKLOG_BYTES_MAX]);
        log.write(b"gone\n");
        drop(log);
        let text = fs::read_to_string(&path).unwrap();
        assert!(text[BACKLOG_BYTES_MAX..].contains("ssi: 5 bytes of output are lost"));
    }
}
