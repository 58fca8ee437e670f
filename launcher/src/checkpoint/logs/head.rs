//! The old content at the start of a log, and its removal. The message here is stored: its tags never change.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

const TAIL_BYTES: u64 = 64;
/// The old content stays if more than this has followed it, all of which would have to be moved.
const MOVED_BYTES_MAX: u64 = 64 << 20;

#[derive(Clone, PartialEq, prost::Message)]
pub struct Head {
    #[prost(uint64, tag = "1")]
    pub size: u64,
    /// Its last bytes, by which it is recognised.
    #[prost(bytes = "vec", tag = "2")]
    pub tail: Vec<u8>,
}

impl Head {
    fn read(file: &File, size: u64) -> io::Result<Head> {
        let mut tail = vec![0; size.min(TAIL_BYTES) as usize];
        file.read_exact_at(&mut tail, size.saturating_sub(TAIL_BYTES)).map(|()| Head { size, tail })
    }

    /// All that a log has now.
    pub fn of(log: &Path) -> io::Result<Head> {
        let file = File::open(log)?;
        Head::read(&file, file.metadata()?.len())
    }

    /// Removes it, if the log still has it. The log keeps its inode, because another job may be appending to it.
    /// Meanwhile the rest is in `NAME.ssi-copy`, which a crash leaves for the user.
    pub fn cut_from(&self, log: &Path) -> io::Result<()> {
        let log = log.canonicalize()?;
        let file = File::options().read(true).append(true).custom_flags(libc::O_NONBLOCK).open(&log)?;
        let found = file.metadata()?;
        let is_intact = Head::read(&file, self.size).is_ok_and(|now| now == *self);
        if !is_intact || found.len() > self.size.saturating_add(MOVED_BYTES_MAX) {
            return Ok(());
        }
        let path = PathBuf::from(OsString::from_iter([log.as_os_str(), ".ssi-copy".as_ref()]));
        let copy = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
        let copied = append_durably(&file, self.size, &copy).and_then(|()| sync_name(&path));
        let may_cut = copied.is_ok() && file.metadata().is_ok_and(|now| now.len() == found.len());
        if may_cut && file.set_len(0).and_then(|()| append_durably(&copy, 0, &file)).is_err() {
            // The disk may have filled up meanwhile, so the copy takes the log's place.
            return std::fs::rename(&path, &log).and_then(|()| sync_name(&log));
        }
        std::fs::remove_file(&path).and(copied)
    }
}

fn append_durably(mut from: &File, offset: u64, to: &File) -> io::Result<()> {
    from.seek(SeekFrom::Start(offset))?;
    let mut writer = io::BufWriter::with_capacity(1 << 20, to);
    io::copy(&mut from, &mut writer)?;
    writer.into_inner()?.sync_all()
}

/// Makes the name of a file durable.
pub fn sync_name(path: &Path) -> io::Result<()> {
    File::open(path.with_file_name("."))?.sync_all()
}
