//! The membership oracle: membership's safety invariants, checked after every step.

/// Defines `Oracle` for the types of crate `$membership`.
#[macro_export]
macro_rules! membership_oracle {
    ($membership:ident) => {
        use std::collections::{BTreeMap, BTreeSet};
        use $membership::{Node, Table, TableUpdate, Transition, View};

        /// The global history against which nodes are checked.
        #[derive(Default)]
        pub struct Oracle {
            masters: BTreeMap<u64, u32>,
            /// Each transition, by number, as first published.
            steps: BTreeMap<u64, Transition>,
            views: BTreeMap<u64, View>,
            dead: BTreeSet<(u32, u64)>,
            /// The incarnations that went DOWN, in order.
            pub ends: Vec<(u32, u64)>,
            /// Invariant violations; a run passes if this stays empty.
            pub faults: Vec<String>,
            pub checks: u64,
        }

        impl Oracle {
            /// Checks that a term has one master, and that at most one node holds the Raft lease.
            pub fn master(&mut self, node: u32, term: u64, sure: &[u32]) {
                self.checks += 1;
                let master = *self.masters.entry(term).or_insert(node);
                if master != node {
                    self.faults.push(format!("term {term} has the masters {master} and {node}"));
                }
                if sure.len() > 1 {
                    self.faults
                        .push(format!("node {node} is master of term {term}, and sure of it are {sure:?}"));
                }
            }

            /// Checks that a node publishes the same transitions as all others, in order and without gaps. Returns the
            /// incarnations that just ended.
            pub fn published(&mut self, node: u32, before: &Table, update: &TableUpdate) -> Vec<(u32, u64)> {
                self.checks += 1;
                let mut table = before.clone();
                let mut ended = Vec::new();
                for step in &update.steps {
                    let known = self.steps.entry(step.number).or_insert_with(|| step.clone());
                    if known != step {
                        self.faults.push(format!("node {node}: transition {known:?} is also {step:?}"));
                    }
                }
                let epoch = table.view().epoch;
                if !table.take(update) {
                    self.faults.push(format!("node {node} publishes nothing new at {epoch}: {update:?}"));
                }
                if update.view.is_none()
                    && table.view().epoch != update.steps.last().map_or(0, |step| step.number)
                {
                    self.faults.push(format!("node {node} has a hole behind {epoch}: {update:?}"));
                }
                let first = if update.view.is_some() { table.view().epoch } else { epoch + 1 };
                for number in first..=table.view().epoch {
                    let Some(view) = table.view_at(number) else { continue };
                    ended.extend(self.learn(node, &view));
                }
                ended
            }

            /// Records a view, and returns the incarnations that it ends.
            fn learn(&mut self, node: u32, view: &View) -> Vec<(u32, u64)> {
                if let Some(known) = self.views.get(&view.epoch) {
                    if known != view {
                        self.faults.push(format!("node {node}: view {known:?} is also {view:?}"));
                    }
                    return Vec::new();
                }
                let newest = self.views.last_key_value().map(|(_, view)| view);
                let mut ended = Vec::new();
                for row in &view.nodes {
                    let incarnation = (row.id, row.incarnation);
                    let before = newest.and_then(|view| view.node(row.node_id()));
                    let lived =
                        before.is_some_and(|before| before.is_alive() && before.incarnation == incarnation.1);
                    if lived && !row.is_alive() {
                        ended.push(incarnation);
                    }
                    if row.is_alive() && self.dead.contains(&incarnation) {
                        self.faults.push(format!(
                            "epoch {}: life {} of node {} is back",
                            view.epoch, incarnation.1, row.id
                        ));
                    }
                }
                self.views.insert(view.epoch, view.clone());
                self.dead.extend(&ended);
                self.ends.extend(&ended);
                ended
            }

            /// Checks that a lease holder is not DOWN.
            pub fn leased(&mut self, node: u32, incarnation: u64) {
                self.checks += 1;
                if self.dead.contains(&(node, incarnation)) {
                    self.faults.push(format!("node {node} has a lease in life {incarnation}, which is DOWN"));
                }
            }

            /// The newest epoch that any node has published.
            pub fn epoch(&self) -> u64 {
                self.views.last_key_value().map_or(0, |(&epoch, _)| epoch)
            }

            /// The number of transitions that ended an incarnation of one of `nodes`.
            pub fn steps_that_end(&self, nodes: &[u32]) -> usize {
                let ends = |step: &&Transition| {
                    step.changes.iter().any(|change| {
                        nodes.contains(&change.node)
                            && change.before.as_ref().is_some_and(Node::is_alive)
                            && change.after.as_ref().is_some_and(|row| !row.is_alive())
                    })
                };
                self.steps.values().filter(ends).count()
            }
        }
    };
}
