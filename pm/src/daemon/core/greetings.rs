//! Which nodes this daemon greets. A greeting asks a node for all that an earlier daemon here may have known.
//!
//! In a large cluster that would connect every pair of nodes. So a node there greets only once it is admitted, and its first daemon
//! ever greets nobody: none of its pids runs elsewhere, and no other node has a task here.
//!
//! Invariant: a daemon either greets a node, which then sends its location report, or knows that this report would be empty.

use crate::daemon::ProcessControl;
use crate::wire::peer::RequestBody;
use base::NodeId;
use membership::View;
use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub(in crate::daemon) struct Greetings {
    /// The cluster is large, and all its daemons do without needless messages.
    pub is_sparse: bool,
    /// `None` until this incarnation is in the view.
    is_first_run: Option<bool>,
    ungreeted: BTreeSet<NodeId>,
}

impl Greetings {
    pub fn take_view(&mut self, view: &View, arrived: Vec<NodeId>) {
        self.is_sparse = view.is_large() && view.supports_scaling();
        self.ungreeted.extend(arrived);
    }

    pub fn admit(&mut self, is_first_run: bool) {
        self.is_first_run = Some(is_first_run);
    }

    pub fn must_wait(&self) -> bool {
        self.is_sparse && self.is_first_run.is_none()
    }

    pub fn is_newcomer(&self) -> bool {
        self.is_sparse && self.is_first_run == Some(true)
    }
}

impl ProcessControl {
    /// Greets the nodes that have arrived, and sends the location reports that are due.
    pub(in crate::daemon) fn greet(&mut self) {
        self.routes_version += 1;
        if self.greetings.must_wait() {
            return;
        }
        let here = self.config.node;
        for node in std::mem::take(&mut self.greetings.ungreeted) {
            if node == here || !self.routes.nodes.is_alive(node) {
                continue;
            }
            match self.greetings.is_newcomer() {
                true => self.routes.directory.assume_report(here, node, &self.routes.nodes),
                false => self.post(node, RequestBody::Greet(())),
            }
        }
        if self.settled {
            self.send_reports();
            self.open();
        }
    }
}
