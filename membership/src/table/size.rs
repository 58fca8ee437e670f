//! Tracks a view's size across transitions, to determine its detection mode without building the view.
//!
//! Invariant: applying or undoing transitions gives the size of the view that the same steps would give.

use crate::transition::{Transition, ViewHeader};
use crate::wire::{self, Node, View};

/// The numbers that determine whether a view is in observer mode.
#[derive(Clone, Copy)]
pub(super) struct ViewSize {
    nodes: usize,
    voters: usize,
    direct_max: u32,
}

impl ViewSize {
    pub(super) fn of(view: &View) -> ViewSize {
        ViewSize { nodes: view.nodes.len(), voters: view.voters.len(), direct_max: view.direct_max }
    }

    /// True if a view of this size is in observer mode.
    pub(super) fn is_observer_mode(self) -> bool {
        wire::is_observer_mode(self.nodes, self.voters, self.direct_max)
    }

    /// Applies a transition, and returns the new size.
    pub(super) fn advance(&mut self, step: &Transition) -> ViewSize {
        let rows = step.changes.iter().map(|change| (&change.before, &change.after));
        self.go(rows, step.charter_after.as_ref())
    }

    /// Undoes a transition, and returns the new size.
    pub(super) fn retreat(&mut self, step: &Transition) -> ViewSize {
        let rows = step.changes.iter().map(|change| (&change.after, &change.before));
        self.go(rows, step.charter_before.as_ref())
    }

    fn go<'a>(
        &mut self,
        rows: impl Iterator<Item = (&'a Option<Node>, &'a Option<Node>)>,
        header: Option<&ViewHeader>,
    ) -> ViewSize {
        for (old, new) in rows {
            self.nodes = (self.nodes + usize::from(new.is_some())).saturating_sub(usize::from(old.is_some()));
        }
        if let Some(header) = header {
            (self.voters, self.direct_max) = (header.voters.len(), header.direct_max);
        }
        *self
    }
}
