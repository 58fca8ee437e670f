//! Gathers the objects that wait for the same work into pages.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::JoinSet;

/// A page that is not full waits this long for more.
const GATHER: Duration = Duration::from_millis(20);

pub struct PageQueue<T> {
    waiting: Mutex<VecDeque<T>>,
    arrived: Notify,
}

impl<T> Default for PageQueue<T> {
    fn default() -> Self {
        PageQueue { waiting: Mutex::default(), arrived: Notify::new() }
    }
}

impl<T> PageQueue<T> {
    pub fn push(&self, item: T) {
        self.waiting.lock().push_back(item);
        self.arrived.notify_one();
    }

    /// Runs the `work` of each page as a task. The tasks end when this is dropped, because a deposed leader's call
    /// could destroy a copy that is needed again.
    pub async fn serve<F>(&self, page_max: impl Fn() -> usize, work: impl Fn(Vec<T>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let mut running = JoinSet::new();
        loop {
            while self.waiting.lock().is_empty() {
                self.arrived.notified().await;
            }
            let most = page_max();
            if self.waiting.lock().len() < most {
                tokio::time::sleep(GATHER).await;
            }
            while let Some(ended) = running.try_join_next() {
                if let Err(Ok(panic)) = ended.map_err(|error| error.try_into_panic()) {
                    std::panic::resume_unwind(panic);
                }
            }
            let mut waiting = self.waiting.lock();
            let count = waiting.len().min(most);
            running.spawn(work(waiting.drain(..count).collect()));
        }
    }
}
