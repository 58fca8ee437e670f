//! Eager futures: the calling thread polls a future once, and the runtime takes it over when it is woken. A request thus leaves
//! from the thread that made it, and no runtime thread is woken only to wait for the reply.
//!
//! Invariant: the future has one owner at a time: the first poll, `EagerTask::rest`, or the runtime.

use parking_lot::Mutex;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::task::{Context, Wake, Waker};

/// The unfinished future.
type BoxedFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

struct EagerTask<S> {
    rest: Mutex<Option<BoxedFuture>>,
    woken: AtomicBool,
    spawn: S,
}

/// Polls `work` once on this thread. If it is pending, passes it to `spawn` when it is woken. Timers need an entered runtime.
pub(crate) fn spawn_eagerly(
    work: impl Future<Output = ()> + Send + 'static,
    spawn: impl Fn(BoxedFuture) + Send + Sync + 'static,
) {
    let mut work: BoxedFuture = Box::pin(work);
    let begun = Arc::new(EagerTask { rest: Mutex::new(None), woken: AtomicBool::new(false), spawn });
    let waker = Waker::from(begun.clone());
    if work.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() {
        *begun.rest.lock() = Some(work);
        // A wake-up that came before the future was stored had nothing to resume, so resume it now.
        if begun.woken.load(SeqCst) {
            begun.resume();
        }
    }
}

impl<S: Fn(BoxedFuture)> EagerTask<S> {
    fn resume(&self) {
        let rest = self.rest.lock().take();
        if let Some(rest) = rest {
            (self.spawn)(rest);
        }
    }
}

impl<S: Fn(BoxedFuture) + Send + Sync + 'static> Wake for EagerTask<S> {
    fn wake(self: Arc<Self>) {
        self.woken.store(true, SeqCst);
        self.resume();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::channel;
    use std::time::Duration;
    use tokio::sync::oneshot;

    /// Eagerly awaits a value that is sent before, during or after the first poll.
    fn await_value(say: impl FnOnce(oneshot::Sender<u8>)) -> u8 {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let (word, told) = oneshot::channel();
        let (heard, hearing) = channel();
        let handle = runtime.handle().clone();
        let work = async move { heard.send(told.await.unwrap()).unwrap() };
        spawn_eagerly(work, move |rest| drop(handle.spawn(rest)));
        say(word);
        hearing.recv_timeout(Duration::from_secs(10)).unwrap()
    }

    #[test]
    fn what_is_woken_goes_on_whoever_wakes_it_and_when() {
        assert_eq!(await_value(|word| word.send(1).unwrap()), 1);
        assert_eq!(await_value(|word| drop(std::thread::spawn(|| word.send(2).unwrap()))), 2);
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let (heard, hearing) = channel();
        // This future wakes itself during its first poll.
        let work = async move {
            tokio::task::yield_now().await;
            heard.send(3).unwrap();
        };
        let handle = runtime.handle().clone();
        spawn_eagerly(work, move |rest| drop(handle.spawn(rest)));
        assert_eq!(hearing.recv_timeout(Duration::from_secs(10)), Ok(3));
    }
}
