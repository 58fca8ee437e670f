//! Our own messages on standard error, which may be full, closed or hung. One that cannot be written is dropped.

use std::io::{self, Write};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

/// How long a message is waited for, so that it keeps its place among the ranks' lines.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

struct Message {
    text: Vec<u8>,
    done: Sender<()>,
}

static UNWRITTEN: AtomicUsize = AtomicUsize::new(0);
/// Leads to the thread that writes, because `poll` cannot tell that a file hangs. `None` if that could not be started.
static WRITER: LazyLock<Option<Sender<Message>>> = LazyLock::new(|| {
    let (sender, messages) = channel::<Message>();
    let work = move || {
        // This includes the SIGPIPE or SIGXFSZ of a failed write.
        pm::sys::signal::block_all();
        for Message { text, done } in messages {
            let _ = io::stderr().write_all(&text);
            UNWRITTEN.fetch_sub(1, Ordering::Relaxed);
            let _ = done.send(());
        }
    };
    std::thread::Builder::new().spawn(work).ok().map(|_| sender)
});

/// Writes `text` behind all earlier messages. It waits only briefly, and not at all while one of those is stuck.
pub fn write(text: Vec<u8>) {
    let Some(writer) = &*WRITER else {
        let _ = io::stderr().write_all(&text);
        return;
    };
    let (done, written) = channel();
    let is_next = UNWRITTEN.fetch_add(1, Ordering::Relaxed) == 0;
    if writer.send(Message { text, done }).is_ok() && is_next {
        let _ = written.recv_timeout(WRITE_TIMEOUT);
    }
}

/// Writes a line without holding up the caller's work.
pub fn say(line: &str) {
    write(format!("{line}\n").into_bytes());
}

/// Writes a line however long that takes, for a process that has nothing left to do.
pub fn say_last(line: &str) {
    let _ = io::stderr().write_all(format!("{line}\n").as_bytes());
}
