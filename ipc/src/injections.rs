//! Completes a program's system call with others that only the program itself can make. The forwarder does it, so that a daemon may
//! die at any moment.

use crate::blocking::spawn_thread;
use parking_lot::Mutex;
use pm::sys::ptrace::returning::{ReturningThread, SeizedThread};
use rustix::io::{Errno, Result};
use std::collections::HashSet;
use std::sync::Arc;

/// The threads that are seized and still wait for their daemon's reply.
#[derive(Default)]
pub struct Injections(Arc<Mutex<HashSet<u32>>>);

impl Injections {
    /// Returns when the daemon may reply to the thread's call. `complete` then computes its result. A restarted daemon may ask again.
    pub async fn start(
        &self,
        thread: u32,
        complete: impl FnOnce(&ReturningThread) -> Result<u64> + Send + 'static,
    ) -> Result<()> {
        let (waiting, (sender, is_seized)) = (self.0.clone(), tokio::sync::oneshot::channel());
        spawn_thread(move || {
            let mut threads = waiting.lock();
            let seized = match SeizedThread::new(thread) {
                Ok(seized) => seized,
                Err(errno) => {
                    let _ = sender.send(threads.contains(&thread).then_some(()).ok_or(errno));
                    return;
                }
            };
            threads.insert(thread);
            drop(threads);
            let _ = sender.send(Ok(()));
            let stopped = seized.stopped();
            waiting.lock().remove(&thread);
            if let Ok(tracee) = stopped {
                let result = complete(&tracee);
                let _ = tracee.finish(result);
            }
        })?;
        is_seized.await.map_err(|_| Errno::IO)?
    }
}
