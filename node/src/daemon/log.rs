//! The daemons' log. A thread writes it, so that a disk that hangs holds up no other thread for long.

use std::io::{self, Write};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

/// Beyond this backlog, lines are dropped and counted.
const BACKLOG_BYTES_MAX: usize = 1 << 20;
/// How long a thread waits for its line to be written, so that a crash rarely loses it.
const LINE_WAIT: Duration = Duration::from_millis(10);
const EXIT_WAIT: Duration = Duration::from_millis(200);

static LOG: OnceLock<Log> = OnceLock::new();

#[derive(Clone, Default)]
struct Log(Arc<(Mutex<QueuedLines>, Condvar)>);

/// The lines that wait for the writer thread.
#[derive(Default)]
struct QueuedLines {
    bytes: Vec<u8>,
    dropped_lines: u64,
    is_writing: bool,
    /// A wait for a line to be written has timed out, and the writer thread has not caught up since.
    is_behind: bool,
}

impl Log {
    fn start(output: impl Write + Send + 'static) -> io::Result<Log> {
        let log = Log::default();
        let writer = log.clone();
        std::thread::Builder::new().name("log".into()).spawn(move || writer.copy_to(output)).map(|_| log)
    }

    fn backlog(&self) -> MutexGuard<'_, QueuedLines> {
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn copy_to(&self, mut output: impl Write) {
        loop {
            let waiting = self.0.1.wait_while(self.backlog(), |backlog| backlog.bytes.is_empty());
            let mut backlog = waiting.unwrap_or_else(PoisonError::into_inner);
            let (mut bytes, dropped) =
                (std::mem::take(&mut backlog.bytes), std::mem::take(&mut backlog.dropped_lines));
            backlog.is_writing = true;
            drop(backlog);
            if dropped > 0 {
                bytes.extend(
                    format!("{dropped} lines were dropped, because the log's disk was too slow\n").bytes(),
                );
            }
            // On a full disk the lines are lost.
            let _ = output.write_all(&bytes);
            let mut backlog = self.backlog();
            (backlog.is_writing, backlog.is_behind) = (false, backlog.is_behind && !backlog.bytes.is_empty());
            self.0.1.notify_all();
        }
    }

    fn wait(&self, backlog: MutexGuard<'_, QueuedLines>, limit: Duration) {
        let is_busy = |backlog: &mut QueuedLines| backlog.is_writing || !backlog.bytes.is_empty();
        let waited = self.0.1.wait_timeout_while(backlog, limit, is_busy);
        let (mut backlog, result) = waited.unwrap_or_else(PoisonError::into_inner);
        backlog.is_behind |= result.timed_out();
    }
}

impl Write for Log {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut backlog = self.backlog();
        if backlog.bytes.len() < BACKLOG_BYTES_MAX {
            backlog.bytes.extend_from_slice(line);
        } else {
            backlog.dropped_lines += 1;
        }
        self.0.1.notify_all();
        if !backlog.is_behind {
            self.wait(backlog, LINE_WAIT);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Logs to standard error through a thread.
pub(super) fn start() -> io::Result<()> {
    let log = Log::start(io::stderr())?;
    let log = LOG.get_or_init(|| log);
    super::log_to(move || log.clone());
    Ok(())
}

/// Gives the last lines a moment to be written.
pub(super) fn flush() {
    LOG.get().into_iter().for_each(|log| log.wait(log.backlog(), EXIT_WAIT));
}

pub(super) fn exit(code: i32) -> ! {
    flush();
    std::process::exit(code)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead, BufReader};

    #[test]
    fn a_blocked_output_holds_up_no_writer_and_every_line_is_written_or_counted() {
        let (reader, output) = io::pipe().unwrap();
        let mut log = Log::start(output).unwrap();
        let line = "x".repeat(999) + "\n";
        (0..4_000).for_each(|_| log.write_all(line.as_bytes()).unwrap());
        let (mut lines, mut written, mut dropped) = (BufReader::new(reader).lines(), 0, 0);
        while written + dropped < 4_000 {
            match lines.next().unwrap().unwrap().split_once(" lines were dropped") {
                Some((count, _)) => dropped += count.parse::<u32>().unwrap(),
                None => written += 1,
            }
        }
        assert!(written >= 1_000 && dropped >= 1_000 && written + dropped == 4_000, "{written}, {dropped}");
    }
}
