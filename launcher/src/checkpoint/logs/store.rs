//! The file `.NAME.ssi-keep`, which holds the record of the log `NAME`.
//!
//! Release 0.4 reads and appends lines to that file. So the record is one line, `#` and its bytes in hexadecimal,
//! and follows the line `/`. That release takes the root for an image that exists, and leaves the log alone. Its own
//! lines are converted when the file is read.

use super::super::directory::UNFINISHED;
use super::head::{Head, sync_name};
use super::record::{Claim, LogRecord};
use prost::Message;
use rustix::fs::{FlockOperation, flock};
use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

pub fn path_of(log: &Path) -> PathBuf {
    let name = log.file_name().unwrap_or_default();
    log.with_file_name(OsString::from_iter([".".as_ref(), name, ".ssi-keep".as_ref()]))
}

fn is_own_file(found: &Metadata) -> bool {
    found.is_file() && found.uid() == rustix::process::geteuid().as_raw()
}

/// True if the log has a record of the caller's.
pub fn is_own(log: &Path) -> bool {
    path_of(log).symlink_metadata().is_ok_and(|found| is_own_file(&found))
}

fn encode(record: &LogRecord) -> String {
    format!("/\n#{}\n", String::from_iter(record.encode_to_vec().iter().map(|byte| format!("{byte:02x}"))))
}

fn from_hex(digits: &[u8]) -> Option<Vec<u8>> {
    digits.chunks(2).map(|pair| u8::from_str_radix(str::from_utf8(pair).ok()?, 16).ok()).collect()
}

fn decode(text: &[u8]) -> LogRecord {
    let mut record = LogRecord::default();
    for line in text.split(|byte| *byte == b'\n') {
        match line {
            b"" | b"/" => {}
            // A record that cannot be read knows no old content, so none is cut off.
            [b'#', digits @ ..] => {
                record =
                    from_hex(digits).and_then(|bytes| LogRecord::decode(&bytes[..]).ok()).unwrap_or_default()
            }
            line => convert(&mut record, line),
        }
    }
    record
}

/// Applies a line of release 0.4.
fn convert(record: &mut LogRecord, line: &[u8]) {
    let head = || {
        let (size, tail) = str::from_utf8(&line[1..]).ok()?.split_once(' ')?;
        Some(Head { size: size.parse().ok()?, tail: from_hex(tail.as_bytes())? })
    };
    let path = Path::new(OsStr::from_bytes(line));
    match line[0] {
        b'/' => record.claim(
            path.parent().filter(|_| path.ends_with(UNFINISHED)).map_or(Claim::image(path), Claim::job),
        ),
        b'+' => record.keep(String::from_utf8_lossy(&line[1..]).into(), None),
        b'=' if !record.is_continued => (record.unclaimed, record.is_protected) = (head(), false),
        b'-' => record.released = head(),
        _ => {}
    }
}

/// Opens or creates the file, and excludes other updates of it.
fn lock(path: &Path) -> io::Result<File> {
    loop {
        let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
        let file = File::options()
            .read(true)
            .append(true)
            .create(true)
            .mode(0o600)
            .custom_flags(flags)
            .open(path)?;
        let opened = file.metadata()?;
        if !is_own_file(&opened) {
            return Err(io::Error::other("it belongs to another user"));
        }
        rustix::io::retry_on_intr(|| flock(&file, FlockOperation::LockExclusive))?;
        // The last holder of the lock may have replaced or removed the file.
        match path.symlink_metadata() {
            Ok(now) if now.ino() == opened.ino() => return Ok(file),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
}

/// Changes the record of a log, atomically and durably. A record that becomes empty is removed.
pub fn update<T>(log: &Path, change: impl FnOnce(&mut LogRecord) -> T) -> io::Result<T> {
    let (path, mut text) = (path_of(log), Vec::new());
    let mut locked = lock(&path)?;
    locked.read_to_end(&mut text)?;
    let before = decode(&text);
    let mut record = before.clone();
    let result = change(&mut record);
    if record == before && !text.is_empty() {
        return Ok(result);
    }
    if record == LogRecord::default() {
        return std::fs::remove_file(path).map(|()| result);
    }
    let partial = path.with_extension("ssi-part");
    // An interrupted update may have left it.
    let _ = std::fs::remove_file(&partial);
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&partial)?;
    file.write_all(encode(&record).as_bytes()).and_then(|()| file.sync_data())?;
    std::fs::rename(partial, &path).and_then(|()| sync_name(&path)).map(|()| result)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lines_of_release_0_4_keep_their_meaning() {
        let cut = |text: &str| {
            let is_saved = |claim: &Claim| *claim == Claim::job("/saved".as_ref());
            decode(text.as_bytes()).close("7", is_saved).map(|head| (head.size, head.tail))
        };
        assert_eq!(cut("/gone\n+7\n=2 610a\n"), Some((2, b"a\n".into())));
        assert_eq!(cut("-1 0a\n/gone\n+7\n=2 610a\n/gone\n"), Some((1, b"\n".into())));
        for kept in
            ["/saved/ssi-unfinished\n+7\n=2 610a", "+7\n=2 610a\n/gone", "+8\n=2 610a", "-1 0a\n+7", ""]
        {
            assert_eq!(cut(kept), None, "{kept}");
        }
    }

    #[test]
    fn a_conversion_at_any_line_changes_nothing() {
        let lines =
            ["/a", "/b/ssi-unfinished", "+7", "+", "=2 610a", "-1 0a", "=x", "-9 é", "#zz", "#0a", "?", ""];
        let mut prng = base::Prng::new(99);
        for _ in 0..2_000 {
            let [first, rest] = [(); 2].map(|()| {
                String::from_iter((0..prng.below(6)).flat_map(|_| [lines[prng.below(12) as usize], "\n"]))
            });
            let converted = encode(&decode(first.as_bytes())) + &rest;
            assert_eq!(decode(converted.as_bytes()), decode((first + &rest).as_bytes()));
        }
    }

    #[test]
    fn simultaneous_claims_are_all_kept() {
        let directory = tempfile::tempdir().unwrap();
        let log = &directory.path().join("out");
        std::thread::scope(|scope| {
            for claim in (0..8).map(|index| Claim::image(format!("/line\nbreak {index}").as_ref())) {
                scope.spawn(move || update(log, |record| record.claim(claim)).unwrap());
            }
        });
        assert_eq!(update(log, |record| record.claims.len()).unwrap(), 8);
    }
}
