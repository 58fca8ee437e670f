//! Reads and dispatches notices: in `dlm_dispatch`, on the callback thread, or on a thread that awaits a completion.
//!
//! Invariant: one thread at a time reads the socket. If there is a callback thread, only it runs callbacks.

use crate::space::{LockspaceState, OpenLockspace};
use dlm::client::wire::Notice;
use libc::c_int;
use parking_lot::MutexGuard;
use rustix::event::{PollFd, PollFlags, poll};
use std::sync::Arc;

/// The result of polling for a notice.
enum FetchResult {
    One(Notice),
    /// No notice is pending.
    Nothing,
    /// The connection is gone.
    End,
}

impl OpenLockspace {
    /// Reads one notice. With `wait`, blocks until there is one.
    fn fetch(&self, wait: bool) -> FetchResult {
        let mut notices = self.notices.lock();
        loop {
            match notices.poll() {
                Ok(Some(notice)) => return FetchResult::One(notice),
                Ok(None) if !wait => return FetchResult::Nothing,
                Ok(None) => {
                    let mut readable = [PollFd::new(&self.pollable, PollFlags::IN)];
                    match poll(&mut readable, None) {
                        Ok(_) | Err(rustix::io::Errno::INTR) => {}
                        Err(_) => return FetchResult::End,
                    }
                }
                Err(_) => return FetchResult::End,
            }
        }
    }

    /// Makes this thread the only reader of the notice socket. Returns false if another thread is reading.
    fn begin_reading(&self) -> bool {
        !std::mem::replace(&mut self.state.lock().is_reading, true)
    }

    /// Lets another thread read the notice socket.
    pub(crate) fn end_reading(&self, mut state: MutexGuard<'_, LockspaceState>) {
        state.is_reading = false;
        drop(state);
        self.changed.notify_all();
    }

    /// Reads and delivers one notice. Returns false if there was none.
    ///
    /// # Errors
    /// ENOTCONN: the lock manager is gone.
    fn dispatch_one(&self, wait: bool) -> Result<bool, c_int> {
        match self.fetch(wait) {
            FetchResult::One(notice) => {
                // `deliver` ends this thread's exclusive use of the notice socket, after it has recorded which call completed.
                self.deliver(notice);
                Ok(true)
            }
            FetchResult::Nothing => {
                self.end_reading(self.state.lock());
                Ok(false)
            }
            FetchResult::End => {
                self.end_reading(self.state.lock());
                self.fail_pending();
                Err(libc::ENOTCONN)
            }
        }
    }

    /// Implements `dlm_dispatch`: delivers all pending notices.
    ///
    /// # Errors
    /// ENOTCONN: the lock manager is gone.
    pub(crate) fn dispatch(&self) -> Result<(), c_int> {
        loop {
            // If another thread is reading the notice socket, that thread delivers the pending notices.
            if !self.begin_reading() || !self.dispatch_one(false)? {
                return Ok(());
            }
        }
    }

    /// Blocks until an awaited call has completed.
    pub(crate) fn wait_for(&self, tag: u64) {
        let me = std::thread::current().id();
        let mut state = self.state.lock();
        while !state.completed.remove(&tag) {
            let is_read = state.is_reading || state.completing.contains(&tag);
            let is_others = is_read || state.thread.is_some_and(|thread| thread != me);
            if is_others {
                self.changed.wait(&mut state);
                continue;
            }
            state.is_reading = true;
            drop(state);
            // On a disconnect all pending calls are marked as completed, which ends this loop.
            let _ = self.dispatch_one(true);
            state = self.state.lock();
        }
        let is_nobodys = state.thread.is_none();
        drop(state);
        if is_nobodys {
            // Notices buffered together with the completion no longer make the descriptor readable, so deliver them now.
            let _ = self.dispatch();
        }
    }

    /// Starts the thread that runs all callbacks from now on.
    ///
    /// # Errors
    /// EEXIST if it is already running, or the error of thread creation.
    pub fn start_thread(self: &Arc<OpenLockspace>) -> Result<(), c_int> {
        let mut worker = self.worker.lock();
        if worker.is_some() {
            return Err(libc::EEXIST);
        }
        let space = Arc::clone(self);
        let body = move || {
            space.state.lock().thread = Some(std::thread::current().id());
            while space.become_reader() && space.dispatch_one(true).is_ok() {}
        };
        let started = std::thread::Builder::new().name("dlm".into()).spawn(body);
        let started = started.map_err(|error| error.raw_os_error().unwrap_or(libc::EAGAIN))?;
        self.state.lock().thread = Some(started.thread().id());
        *worker = Some(started);
        Ok(())
    }

    /// Waits until this thread is the only reader of the notice socket. Returns false if the connection is gone.
    fn become_reader(&self) -> bool {
        let mut state = self.state.lock();
        while state.is_reading && !state.is_broken {
            self.changed.wait(&mut state);
        }
        state.is_reading = true;
        !state.is_broken
    }
}
