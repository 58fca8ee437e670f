//! Reads from `/proc/TID/syscall` which system call a thread is in. A request does not say why it was sent.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A thread that has sent a request usually only needs the processor back, to go to sleep.
const YIELDS_MAX: u32 = 8;
/// Far more processor time than the kernel needs between sending a request and sleeping, in ticks of 10 ms.
const TICKS_MAX: u64 = 10;

/// What a thread is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThreadCall {
    /// It sleeps in this system call.
    Known {
        /// The call's number, in the thread's own architecture.
        number: libc::c_long,
        /// Its argument registers.
        arguments: [u64; 6],
    },
    /// It sleeps outside any system call, as in a page fault.
    Outside,
    /// It is not asleep. From a [`CallReader`] this means that it does not wait for the request, as with read-ahead.
    Running,
    /// It has ended, or is in another pid namespace.
    Gone,
    /// The kernel does not tell, as when tracing is forbidden. The thread may be in any call.
    Unknown,
}

impl ThreadCall {
    /// Looks once at the thread with this directory of procfs.
    pub fn sample(task: &Path) -> ThreadCall {
        match std::fs::read_to_string(task.join("syscall")) {
            Ok(text) => ThreadCall::parse(&text),
            Err(error) => ThreadCall::of_error(task, &error),
        }
    }

    /// Parses the text of a `syscall` file.
    pub fn parse(text: &str) -> ThreadCall {
        let mut words = text.split_ascii_whitespace();
        let number = match words.next().map(|word| (word, word.parse())) {
            Some(("running", _)) => return ThreadCall::Running,
            Some((_, Ok(..0))) => return ThreadCall::Outside,
            Some((_, Ok(number))) => number,
            _ => return ThreadCall::Unknown,
        };
        let arguments = words.map_while(|word| u64::from_str_radix(word.strip_prefix("0x")?, 16).ok());
        match Vec::from_iter(arguments).first_chunk() {
            Some(&arguments) => ThreadCall::Known { number, arguments },
            None => ThreadCall::Unknown,
        }
    }

    /// Whether this is a pwritev2(2) with that `RWF_` flag. A request shows neither `RWF_APPEND` nor `RWF_NOAPPEND`.
    pub fn has_write_flag(self, flag: libc::c_int) -> bool {
        matches!(self, ThreadCall::Known { number: libc::SYS_pwritev2, arguments: [.., flags] }
            if flags & flag as u64 != 0)
    }

    fn of_error(task: &Path, error: &io::Error) -> ThreadCall {
        // A kernel without this file fails with ENOENT too.
        let is_gone = error.raw_os_error() == Some(libc::ESRCH)
            || error.kind() == ErrorKind::NotFound && !task.exists();
        if is_gone { ThreadCall::Gone } else { ThreadCall::Unknown }
    }
}

/// Finds the call in which a thread waits for a request's reply.
///
/// The call shows only once the thread has gone to sleep, which can take any time on a busy machine. So the wait is
/// bounded by the processor time that the thread uses, and not by a clock.
#[derive(Debug)]
pub struct CallReader {
    task: PathBuf,
    thread: u32,
    yields: u32,
    first_ticks: Option<u64>,
}

impl CallReader {
    /// The pause between two calls of [`CallReader::poll`].
    pub const RETRY_DELAY: Duration = Duration::from_millis(1);

    /// For a thread of the pid namespace of `procfs`.
    pub fn new(procfs: &Path, thread: u32) -> CallReader {
        CallReader { task: procfs.join(thread.to_string()), thread, yields: 0, first_ticks: None }
    }

    /// `None` while the thread may still be on its way to sleep.
    pub fn poll(&mut self) -> Option<ThreadCall> {
        loop {
            match ThreadCall::sample(&self.task) {
                ThreadCall::Running if self.yields < YIELDS_MAX => self.yields += 1,
                ThreadCall::Running => break,
                call => return Some(call),
            }
            std::thread::yield_now();
        }
        match self.ticks() {
            Ok(ticks) => {
                (ticks >= *self.first_ticks.get_or_insert(ticks) + TICKS_MAX).then_some(ThreadCall::Running)
            }
            Err(error) => Some(ThreadCall::of_error(&self.task, &error)),
        }
    }

    /// As [`CallReader::poll`], but blocks.
    pub fn wait(mut self) -> ThreadCall {
        loop {
            match self.poll() {
                Some(call) => return call,
                None => std::thread::park_timeout(CallReader::RETRY_DELAY),
            }
        }
    }

    /// The thread's own processor time. The `stat` file outside `task` has that of the whole process.
    fn ticks(&self) -> io::Result<u64> {
        /// The fields between the name, which may hold any bytes, and the user time.
        const SKIPPED_FIELDS: usize = 11;
        let stat = std::fs::read(self.task.join(format!("task/{}/stat", self.thread)))?;
        let fields = String::from_utf8_lossy(stat.rsplit(|byte| *byte == b')').next().unwrap_or_default());
        let mut times = fields.split_ascii_whitespace().skip(SKIPPED_FIELDS).map(str::parse::<u64>);
        match (times.next(), times.next()) {
            (Some(Ok(user)), Some(Ok(system))) => Ok(user + system),
            _ => Err(ErrorKind::InvalidData.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
    use std::sync::mpsc;

    #[test]
    fn each_state_has_its_own_answer() {
        let known = ThreadCall::Known { number: 257, arguments: [1, 2, 0xa, 4, 5, 6] };
        assert_eq!(ThreadCall::parse("257 0x1 0x2 0xa 0x4 0x5 0x6 0x7ffc 0x7f00\n"), known);
        let others = ["-1 0x7ffc 0x7f00\n", "running\n", "257 0x1\n", ""].map(ThreadCall::parse);
        assert_eq!(
            others,
            [ThreadCall::Outside, ThreadCall::Running, ThreadCall::Unknown, ThreadCall::Unknown]
        );
        assert_eq!(CallReader::new("/proc".as_ref(), u32::MAX).wait(), ThreadCall::Gone);
        assert_eq!(ThreadCall::sample("/proc/sys".as_ref()), ThreadCall::Unknown);
    }

    #[test]
    fn a_thread_that_goes_on_working_does_not_wait() {
        let (is_over, (sender, receiver)) = (AtomicBool::new(false), mpsc::channel());
        let call = std::thread::scope(|scope| {
            scope.spawn(|| {
                sender.send(rustix::thread::gettid().as_raw_pid().cast_unsigned()).unwrap();
                while !is_over.load(Relaxed) {
                    std::hint::spin_loop();
                }
            });
            let thread = receiver.recv().unwrap();
            // It may sleep for a moment before its loop, as in a page fault.
            let mut calls = (0..100).map(|_| CallReader::new("/proc".as_ref(), thread).wait());
            let call = calls.find(|call| *call == ThreadCall::Running);
            is_over.store(true, Relaxed);
            call
        });
        assert_eq!(call, Some(ThreadCall::Running));
    }

    proptest::proptest! {
        #[test]
        fn no_text_makes_it_panic(text in "(-?[0-9]{1,22}|running|0x[0-9a-f]{0,18}| |\n){0,20}") {
            let _ = ThreadCall::parse(&text);
        }
    }
}
