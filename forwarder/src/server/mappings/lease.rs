//! One mount's right to keep the pages of a file that it has mapped as shared.

use super::lease_state::{Decision, LeaseState};
use super::watcher::Access;
use base::limits::shrinkable;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use pm::loans::FileUse;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, sleep, timeout};

const RECALLS_MAX: usize = 4;

/// The borrower's kernel cannot drop a page that it is reading. So a read waits only this long for a recall that makes
/// no progress, which is then repeated.
fn hold_time() -> Duration {
    shrinkable(Duration::from_millis(100), Duration::from_millis(1))
}

/// The mount that has the lease. The simulation has its own.
pub trait Holder: Send + Sync {
    fn write_back(&self, drops_pages: bool) -> BoxFuture<'_, ()>;
    /// Sends SIGBUS to the processes that have mapped the file.
    fn fail(&self, reason: &'static str) -> BoxFuture<'_, ()>;
}

#[derive(Debug, PartialEq, Eq)]
pub enum Admission {
    Now,
    /// Ask again.
    Later,
    Never,
}

pub struct Lease<H> {
    pub holder: H,
    state: Mutex<LeaseState>,
    /// Held during a recall or an admission.
    turn: Arc<tokio::sync::Mutex<()>>,
}

/// Keeps the pages from going out again. It must last until the access shows among the file's other users.
pub struct Turn {
    _guard: Option<OwnedMutexGuard<()>>,
}

impl<H: Holder> Lease<H> {
    pub fn new(holder: H) -> Lease<H> {
        Lease { holder, state: Mutex::default(), turn: Arc::default() }
    }

    pub fn has_pages(&self) -> bool {
        self.state.lock().has_pages()
    }

    /// True if a process may have mapped the file for reading, while the holder stores into it. The caller checks that,
    /// and calls [`Lease::note_readers`] if it is still possible.
    pub fn take_readers(&self) -> bool {
        let mut state = self.state.lock();
        state.allows(FileUse::Writes) && std::mem::take(&mut state.may_have_readers)
    }

    pub fn note_readers(&self) {
        self.state.lock().may_have_readers = true;
    }

    pub fn note_writeback(&self) {
        self.state.lock().writebacks += 1;
    }

    /// Decides on a page read for the use `own`. `others` finds how all other processes use the file.
    pub async fn admit(&self, own: FileUse, others: impl Future<Output = FileUse>) -> Admission {
        if self.state.lock().allows(own) {
            return Admission::Now;
        }
        let before = self.state.lock().writebacks;
        let Ok(turn) = timeout(hold_time(), self.turn.lock()).await else {
            let is_admitted = self.state.lock().admit_into_stuck_recall(own, before);
            return if is_admitted { Admission::Now } else { Admission::Later };
        };
        if self.state.lock().allows(own) {
            return Admission::Now;
        }
        let others = others.await;
        let decision = self.state.lock().decide(own, others, Instant::now().into_std());
        drop(turn);
        match decision {
            Decision::Admit => Admission::Now,
            Decision::Refuse => Admission::Never,
            Decision::AskAgainAfter(pause) => {
                sleep(pause).await;
                Admission::Later
            }
        }
    }

    /// Makes way for another process. `None` if the holder keeps reading pages, so that only a reader may open the file.
    pub async fn yield_to(&self, access: Access) -> Option<Turn> {
        if access == Access::HasWritten {
            self.holder.fail("another process has changed it").await;
        }
        let before = self.state.lock().writebacks;
        if access != Access::Opening {
            let _turn = self.turn.lock().await;
            if self.state.lock().allows(FileUse::Writes) {
                self.holder.write_back(false).await;
            }
            if access == Access::HasRead && self.state.lock().writebacks != before {
                self.holder.fail("another process has read it without the latest stores").await;
            }
            return Some(Turn { _guard: None });
        }
        for _ in 0..RECALLS_MAX {
            let turn = self.turn.clone().lock_owned().await;
            if self.has_pages() {
                self.recall().await;
            }
            if !self.has_pages() {
                return Some(Turn { _guard: Some(turn) });
            }
            // Lets the holder finish its reads, which would block the next recall.
            sleep(2 * hold_time()).await;
        }
        self.note_readers();
        None
    }

    async fn recall(&self) {
        self.state.lock().begin_recall();
        self.holder.write_back(true).await;
        self.state.lock().end_recall();
    }
}
