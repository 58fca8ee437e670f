//! Keeps what has passed a stream since the last checkpoint, so that a restarted process reads the same input again, and its
//! repeated output is not passed on twice.

use base::stream::{Offsets, repeated};
use rustix::fs::{FallocateFlags, MemfdFlags, Mode, OFlags};
use rustix::process::{Resource, getrlimit};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// A log that has grown by this much wants a checkpoint at once.
const EARLY_SAVE_BYTES: u64 = 1 << 30;
/// The window. A log forgets everything when that is full, as it is when checkpoints keep failing.
const BYTES_MAX: u64 = 4 << 30;
const LINE_BYTES_MAX: u64 = 4_096;

/// A stream of `base::stream` whose bytes are at their own offsets of a sparse file without a name. A committed
/// checkpoint is its acknowledgement, and a restarted process is a sender or receiver that goes back.
#[derive(Debug)]
pub struct ReplayLog {
    file: File,
    kept: Offsets,
    /// The position of the current process.
    cursor: u64,
    /// Set when a checkpoint should be taken early.
    pub wants_save: bool,
}

/// What to do with output of the process.
#[derive(Debug, PartialEq)]
pub enum Verdict {
    /// Pass on all but this many bytes, which are repeats.
    Skip(usize),
    /// It differs from what was passed on. Pass on this instead, which starts with the first line that differs.
    Differs(Vec<u8>),
}

impl ReplayLog {
    pub fn new(position: u64) -> io::Result<ReplayLog> {
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let file = rustix::fs::open("/var/tmp", flags, Mode::RUSR | Mode::WUSR)
            .or_else(|_| rustix::fs::memfd_create("replay", MemfdFlags::CLOEXEC))?;
        Ok(ReplayLog {
            file: file.into(),
            kept: Offsets::starting_at(position),
            cursor: position,
            wants_save: false,
        })
    }

    pub fn cursor(&self) -> u64 {
        self.cursor
    }

    /// True while the process is behind its predecessor.
    pub fn is_replaying(&self) -> bool {
        self.cursor < self.kept.end()
    }

    /// Goes back for a restarted process. False if the log does not reach that far.
    pub fn rewind(&mut self, position: u64) -> bool {
        self.cursor = position;
        self.kept.reaches(position)
    }

    pub fn forget_before(&mut self, position: u64) {
        self.kept.release(position);
        // This only frees space.
        let _ = rustix::fs::fallocate(
            &self.file,
            FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
            0,
            self.kept.start(),
        );
    }

    /// Adds bytes at the cursor, in place of all that follow it.
    pub fn append(&mut self, bytes: &[u8]) {
        // A write beyond the limit would kill this process.
        let fits =
            getrlimit(Resource::Fsize).current.is_none_or(|limit| self.cursor + bytes.len() as u64 <= limit);
        let is_kept = fits
            && bytes.len() as u64 <= self.kept.room(BYTES_MAX)
            && self.file.write_all_at(bytes, self.cursor).is_ok();
        let before = self.kept.count();
        self.kept.write_at(self.cursor, bytes.len());
        self.cursor = self.kept.end();
        self.wants_save |= self.kept.count() / EARLY_SAVE_BYTES > before / EARLY_SAVE_BYTES;
        if !is_kept {
            self.wants_save |= before > 0;
            self.forget_before(self.cursor);
        }
    }

    fn read(&self, start: u64, end: u64) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; (end - start) as usize];
        self.file.read_exact_at(&mut bytes, start).map(|()| bytes)
    }

    /// Takes up to `most` of the bytes after the cursor.
    pub fn replay(&mut self, most: usize) -> io::Result<Vec<u8>> {
        let known = repeated(self.kept.end(), self.cursor, most).map_err(io::Error::other)?;
        let bytes = self.read(self.cursor, self.cursor + known as u64)?;
        self.cursor += bytes.len() as u64;
        Ok(bytes)
    }

    /// Records output of the process.
    pub fn compare(&mut self, bytes: &[u8]) -> io::Result<Verdict> {
        let known = self.replay(bytes.len())?;
        if bytes.starts_with(&known) {
            if !self.is_replaying() {
                self.append(&bytes[known.len()..]);
            }
            return Ok(Verdict::Skip(known.len()));
        }
        let equal = known.iter().zip(bytes).take_while(|(old, new)| old == new).count();
        self.cursor -= (known.len() - equal) as u64;
        let before =
            self.read(self.cursor.saturating_sub(LINE_BYTES_MAX).max(self.kept.start()), self.cursor)?;
        let line = before.rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
        let end = self.kept.end();
        let separator: &[u8] = if self.read(end - 1, end)? == b"\n" { b"" } else { b"\n" };
        self.append(&bytes[equal..]);
        Ok(Verdict::Differs([separator, line, &bytes[equal..]].concat()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A process that copies its input is saved and lost at random. The news of a checkpoint may be lost with it.
    #[test]
    fn the_output_of_a_filter_is_exact_whenever_it_is_lost() {
        let mut prng = base::Prng::new(45);
        for _ in 0..100 {
            let source: Vec<u8> = (0..400).map(|_| prng.below(256) as u8).collect();
            let [mut input, mut output] = [0; 2].map(|at| ReplayLog::new(at).unwrap());
            let (mut unread, mut in_flight, mut sink, mut saved) = (&source[..], Vec::new(), Vec::new(), 0);
            while sink.len() < source.len() {
                let most = 1 + prng.below(30) as usize;
                match prng.below(12) {
                    0 => {
                        assert!(input.rewind(saved) && output.rewind(saved));
                        in_flight.clear();
                    }
                    1 => saved = output.cursor(),
                    2 => [&mut input, &mut output].into_iter().for_each(|log| log.forget_before(saved)),
                    3..8 if input.is_replaying() => in_flight.extend(input.replay(most).unwrap()),
                    3..8 => {
                        let new = unread.split_off(..most.min(unread.len())).unwrap();
                        input.append(new);
                        in_flight.extend(new);
                    }
                    _ => {
                        let bytes: Vec<u8> = in_flight.drain(..most.min(in_flight.len())).collect();
                        let Verdict::Skip(repeated) = output.compare(&bytes).unwrap() else { panic!() };
                        sink.extend_from_slice(&bytes[repeated..]);
                    }
                }
            }
            assert_eq!(sink, source);
        }
    }

    #[test]
    fn output_that_differs_is_passed_on_from_the_start_of_its_line() {
        let mut log = ReplayLog::new(100).unwrap();
        log.compare(b"one\ntwo at 5\nthr").unwrap();
        assert!(!log.rewind(99) && log.rewind(100));
        assert_eq!(log.compare(b"one\ntw").unwrap(), Verdict::Skip(6));
        assert_eq!(log.compare(b"o at 9\n").unwrap(), Verdict::Differs(b"\ntwo at 9\n".into()));
        assert_eq!(log.compare(b"three\n").unwrap(), Verdict::Skip(0));
    }
}
