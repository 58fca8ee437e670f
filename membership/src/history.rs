//! The newest membership view and the transitions that led to it, shared within a daemon.
//!
//! Invariant: a reader of [`TransitionStream`] gets every transition after its starting point, once and in order, or an error if they
//! are no longer kept.

use crate::table::{Table, TableUpdate};
use crate::transition::Transition;
use crate::wire::View;
use base::Epoch;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;

#[doc(hidden)]
pub use crate::compat::history::*;

/// Why there is no next transition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HistoryError {
    /// The requested transition is no longer kept. Restart from the current view.
    #[error("transitions before {oldest} are no longer kept; restart from the current membership view")]
    TooOld {
        /// The oldest transition that is still kept.
        oldest: u64,
    },
    /// Membership of this node has ended.
    #[error("membership of this node has ended: there are no more transitions")]
    Ended,
}

/// The newest view and its recent transitions. Clones share them.
#[derive(Clone)]
pub struct History {
    shared: Arc<HistoryState>,
}

struct HistoryState {
    table: Mutex<Table>,
    out: watch::Sender<Arc<View>>,
    views: watch::Receiver<Arc<View>>,
}

impl History {
    /// A history that begins with `table`.
    pub fn new(table: Table) -> History {
        let (out, views) = watch::channel(Arc::new(table.view().clone()));
        History { shared: Arc::new(HistoryState { table: Mutex::new(table), out, views }) }
    }

    fn table_locked(&self) -> MutexGuard<'_, Table> {
        self.shared.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies an update, and returns the new view if there is one.
    pub fn take(&self, update: &TableUpdate) -> Option<Arc<View>> {
        let mut table = self.table_locked();
        if !table.take(update) {
            return None;
        }
        let view = Arc::new(table.view().clone());
        drop(table);
        self.shared.out.send_replace(view.clone());
        Some(view)
    }

    /// A copy of the current table.
    pub fn table(&self) -> Table {
        self.table_locked().clone()
    }

    /// The update for a reader that has everything up to epoch `after`.
    pub fn feed(&self, after: u64) -> TableUpdate {
        self.table_locked().feed(after)
    }

    /// The newest view.
    pub fn view(&self) -> Arc<View> {
        self.shared.views.borrow().clone()
    }

    /// Watches the newest view.
    pub fn watch(&self) -> watch::Receiver<Arc<View>> {
        self.shared.views.clone()
    }

    /// True while another clone or a watcher of this history exists.
    pub(crate) fn is_watched(&self) -> bool {
        Arc::strong_count(&self.shared) > 1 || self.shared.out.receiver_count() > 1
    }

    /// Streams every transition later than `after`.
    pub fn transitions(&self, after: Epoch) -> TransitionStream {
        TransitionStream {
            history: self.clone(),
            views: self.watch(),
            after: after.0,
            view: None,
            ended: None,
        }
    }

    /// Transition `number` and the resulting view, which is derived from `before` if possible.
    fn step(
        &self,
        number: u64,
        before: Option<View>,
    ) -> Result<Option<(Arc<Transition>, View)>, HistoryError> {
        let table = self.table_locked();
        if number > table.view().epoch {
            return Ok(None);
        }
        let missed = HistoryError::TooOld { oldest: table.oldest() };
        let step = table.transition(number).cloned().ok_or(missed)?;
        if let Some(mut view) = before
            && view.advance(&step)
        {
            return Ok(Some((step, view)));
        }
        let view = table.view_at(number).ok_or(missed)?;
        Ok(Some((step, view)))
    }
}

/// A stream of transitions from a starting epoch.
pub struct TransitionStream {
    history: History,
    views: watch::Receiver<Arc<View>>,
    after: u64,
    view: Option<View>,
    ended: Option<watch::Receiver<bool>>,
}

impl TransitionStream {
    /// Makes the stream end with [`HistoryError::Ended`] once `ended` is true.
    #[must_use]
    pub fn until(mut self, ended: watch::Receiver<bool>) -> TransitionStream {
        self.ended = Some(ended);
        self
    }

    /// Waits for the next transition, and returns it with the resulting view. Cancel safe.
    ///
    /// # Errors
    /// [`HistoryError::TooOld`] if it is no longer kept (at most [`HISTORY_MAX`](crate::table::HISTORY_MAX) are);
    /// [`HistoryError::Ended`].
    pub async fn next(&mut self) -> Result<Arc<(Transition, View)>, HistoryError> {
        loop {
            // Mark the view as seen before checking, so that any later change wakes this task.
            self.views.borrow_and_update();
            let number = self.after.saturating_add(1);
            if let Some((step, view)) = self.history.step(number, self.view.clone())? {
                self.after = number;
                self.view = Some(view.clone());
                return Ok(Arc::new((Transition::clone(&step), view)));
            }
            self.wait().await?;
        }
    }

    /// The number of the last transition returned.
    pub fn seen(&self) -> Epoch {
        Epoch(self.after)
    }

    async fn wait(&mut self) -> Result<(), HistoryError> {
        let Some(ended) = &mut self.ended else {
            return self.views.changed().await.map_err(|_| HistoryError::Ended);
        };
        tokio::select! {
            changed = self.views.changed() => changed.map_err(|_| HistoryError::Ended),
            _ = ended.wait_for(|ended| *ended) => Err(HistoryError::Ended),
        }
    }
}
