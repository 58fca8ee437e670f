//! System calls that wait, off the runtime's thread.

use crate::peer::Event;
use parking_lot::Mutex;
use rustix::io::{Errno, Result};
use rustix::process::Pid;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot};

const THREADS_MAX: usize = 4_096;
const STACK_BYTES: usize = 256 << 10;
/// A signal that arrives just before the system call interrupts nothing, so it is repeated.
const INTERRUPT_INTERVAL: Duration = Duration::from_millis(2);

/// For work that waits at most for the filesystem.
pub async fn briefly<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    service::task::spawn_blocking(work).await.map_err(|_| Errno::IO)?
}

pub fn spawn_thread(work: impl FnOnce() + Send + 'static) -> Result<()> {
    static THREADS: Semaphore = Semaphore::const_new(THREADS_MAX);
    let permit = THREADS.try_acquire().map_err(|_| Errno::NOMEM)?;
    let thread = std::thread::Builder::new().name("ssi-ipc".into()).stack_size(STACK_BYTES);
    let run = move || {
        work();
        drop(permit);
    };
    thread.spawn(run).map(drop).map_err(|_| Errno::NOMEM)
}

/// Runs `work` on a thread that ends with it, so it may change its credentials.
pub async fn on_thread<T: Send + 'static>(
    cancelled: &Event,
    work: impl FnMut() -> Result<T> + Send + 'static,
) -> Result<T> {
    let (job, running) = interruptible(work);
    spawn_thread(job)?;
    running.finish(cancelled).await
}

#[derive(Default)]
struct Progress {
    thread: Option<Pid>,
    is_cancelled: bool,
}

/// The waiting side of a job. Dropping it interrupts the job.
pub struct Running<T> {
    result: oneshot::Receiver<Result<T>>,
    progress: std::sync::Weak<Mutex<Progress>>,
}

/// Makes a job for another thread. It repeats `work` after EINTR, unless it has been cancelled.
pub fn interruptible<T: Send + 'static>(
    mut work: impl FnMut() -> Result<T> + Send + 'static,
) -> (impl FnOnce() + Send + 'static, Running<T>) {
    let ((sender, result), progress) = (oneshot::channel(), Arc::new(Mutex::<Progress>::default()));
    let running = Running { result, progress: Arc::downgrade(&progress) };
    let job = move || {
        progress.lock().thread = Some(rustix::thread::gettid());
        let result = loop {
            match work() {
                Err(Errno::INTR) if !progress.lock().is_cancelled => {}
                result => break result,
            }
        };
        progress.lock().thread = None;
        drop((progress, work));
        let _ = sender.send(result);
    };
    (job, running)
}

impl<T> Running<T> {
    pub async fn finish(mut self, cancelled: &Event) -> Result<T> {
        let result = match cancelled.unless(&mut self.result).await {
            Some(result) => result,
            None => {
                self.interrupt();
                (&mut self.result).await
            }
        };
        result.map_err(|_| Errno::NOMEM)?
    }

    fn interrupt(&mut self) {
        let progress = std::mem::take(&mut self.progress);
        let signal = move || {
            let progress = progress.upgrade()?;
            let mut progress = progress.lock();
            progress.is_cancelled = true;
            progress.thread.into_iter().for_each(forwarder::extension::interrupt);
            Some(())
        };
        if signal().is_some() {
            service::task::spawn(async move {
                while signal().is_some() {
                    tokio::time::sleep(INTERRUPT_INTERVAL).await;
                }
            });
        }
    }
}

impl<T> Drop for Running<T> {
    fn drop(&mut self) {
        self.interrupt();
    }
}
