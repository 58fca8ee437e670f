//! The write queue of a Unix stream socket. Frames are written at once where possible, otherwise by a background task.
//!
//! Invariant: frames leave whole and in order. Senders bound the queue: the core counts a client's unread bytes, and stream
//! windows limit what goes to `ssi-init`.

use crate::sys::stream::LocalStream;
use base::Rope;
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use tokio::sync::Notify;

/// Directly written bytes are reported in batches of this size.
const REPORT_EVERY_BYTES: usize = 256 << 10;

#[derive(Debug, Default)]
struct WriteQueue {
    waiting: Rope,
    unreported: usize,
    closing: bool,
    broken: bool,
}

impl WriteQueue {
    /// Writes queued bytes once. True if something was written, false if the queue is empty.
    fn write(&mut self, stream: &LocalStream) -> io::Result<bool> {
        if self.waiting.is_empty() {
            return Ok(false);
        }
        let n = stream.try_write(&self.waiting.slices())?;
        self.waiting.advance(n);
        self.unreported += n;
        Ok(true)
    }
}

/// The sending half of a socket.
#[derive(Debug)]
pub struct Outbox {
    stream: Arc<LocalStream>,
    queue: Mutex<WriteQueue>,
    work: Notify,
    closed: Notify,
}

impl Outbox {
    /// The queue for `stream`; the caller must drive `run`.
    pub fn new(stream: Arc<LocalStream>) -> Outbox {
        Outbox { stream, queue: Mutex::default(), work: Notify::new(), closed: Notify::new() }
    }

    /// Sends whole frames, from any thread; never waits.
    pub fn send(&self, frames: Rope) {
        let mut queue = self.queue.lock();
        if queue.closing || queue.broken {
            return;
        }
        let is_first = queue.waiting.is_empty();
        queue.waiting.append(frames);
        // Most often the socket has room: no other task need be woken.
        while is_first && matches!(queue.write(&self.stream), Ok(true)) {}
        if !queue.waiting.is_empty() || queue.unreported >= REPORT_EVERY_BYTES {
            self.work.notify_one();
        }
    }

    /// Stops accepting frames; `run` ends after writing the queued ones.
    pub fn close(&self) {
        self.queue.lock().closing = true;
        self.work.notify_one();
        self.closed.notify_one();
    }

    /// Ends when [`Outbox::close`] is called.
    pub async fn closed(&self) {
        self.closed.notified().await;
    }

    /// Writes queued frames until the outbox is closed, reporting the bytes written to the callback.
    ///
    /// # Errors
    /// The other end is gone.
    pub async fn run(&self, mut told: impl FnMut(usize)) -> io::Result<()> {
        loop {
            if self.queue.lock().broken {
                return Ok(());
            }
            self.work.notified().await;
            loop {
                let written = self.queue.lock().write(&self.stream);
                match written {
                    Ok(true) => {}
                    Ok(false) => break,
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.stream.writable().await?,
                    Err(error) => {
                        self.queue.lock().broken = true;
                        return Err(error);
                    }
                }
                told(self.take_unreported());
            }
            told(self.take_unreported());
            if self.queue.lock().closing {
                self.queue.lock().broken = true;
                return Ok(());
            }
        }
    }

    fn take_unreported(&self) -> usize {
        std::mem::take(&mut self.queue.lock().unreported)
    }
}
