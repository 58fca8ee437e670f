//! Follows nodes' membership views over one blocking connection each, so that a waiting test is woken by the change itself and
//! uses no CPU meanwhile.
//!
//! Invariant: every view that a node sends is kept, in order and with its arrival time.

use crate::{Cluster, is_long, timing};
use admin::wire::{NodeState, View};
use admin::wire::{Response, VERSION};
use base::codec::ServiceHello;
use base::{FrameReader, encode_frame};
use std::collections::HashMap;
use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

#[doc(hidden)]
pub use crate::compat::views::*;

/// The stream of one node's membership views.
pub struct ViewStream {
    /// The sending node.
    pub node: u32,
    /// The views received, with their arrival times.
    pub seen: Vec<(Instant, View)>,
    stream: UnixStream,
    reader: FrameReader,
}

/// Why no further view was received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WaitError {
    /// The wait timed out.
    Late,
    /// The daemon closed the connection, or sent something other than a view.
    Gone(String),
}

impl ViewStream {
    /// Connects to a node's admin socket and waits for its current view.
    ///
    /// # Errors
    /// The daemon does not respond.
    pub fn of(node: u32, socket: &Path, limit: Duration) -> Result<ViewStream, WaitError> {
        let gone = |error: std::io::Error| WaitError::Gone(format!("{}: {error}", socket.display()));
        let mut stream = UnixStream::connect(socket).map_err(gone)?;
        stream
            .write_all(&encode_frame(&ServiceHello { service: "views".into(), version: VERSION }))
            .map_err(gone)?;
        let mut views = ViewStream { node, seen: Vec::new(), stream, reader: FrameReader::default() };
        views.next(Instant::now() + limit)?;
        Ok(views)
    }

    /// The last view that was seen.
    pub fn last(&self) -> &View {
        &self.seen.last().expect("the first was awaited").1
    }

    /// Waits for the next view.
    ///
    /// # Errors
    /// A timeout, or the connection ended.
    pub fn next(&mut self, deadline: Instant) -> Result<&View, WaitError> {
        let mut buffer = [0; 16 << 10];
        loop {
            let answer =
                self.reader.next::<Response>().map_err(|error| WaitError::Gone(error.to_string()))?;
            if let Some(answer) = answer {
                let view = answer.view.ok_or(WaitError::Gone(answer.error))?;
                self.seen.push((Instant::now(), view));
                return Ok(self.last());
            }
            // A zero timeout would mean no timeout.
            let left = deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
            if Instant::now() >= deadline {
                return Err(WaitError::Late);
            }
            let _ = self.stream.set_read_timeout(Some(left));
            match self.stream.read(&mut buffer) {
                Ok(0) => return Err(WaitError::Gone("the daemon ended".into())),
                Ok(n) => self.reader.push(&buffer[..n]),
                Err(error)
                    if matches!(
                        error.kind(),
                        ErrorKind::WouldBlock | ErrorKind::Interrupted | ErrorKind::TimedOut
                    ) => {}
                Err(error) => return Err(WaitError::Gone(error.to_string())),
            }
        }
    }

    /// Waits for a view that satisfies the condition, and returns its arrival time.
    ///
    /// # Errors
    /// A timeout, or the connection ended.
    pub fn until(
        &mut self,
        deadline: Instant,
        condition: &dyn Fn(&View) -> bool,
    ) -> Result<Instant, WaitError> {
        if condition(self.last()) {
            return Ok(self.seen.last().expect("there is one").0);
        }
        while !condition(self.next(deadline)?) {}
        Ok(self.seen.last().expect("there is one").0)
    }

    /// The states that this node has reported for node `k`, without consecutive repeats.
    pub fn states_of(&self, k: u32) -> Vec<String> {
        let mut states: Vec<String> = self.seen.iter().map(|(_, view)| state_in(view, k)).collect();
        states.dedup();
        states
    }
}

/// Follows the membership views of several nodes.
pub struct ViewWatcher {
    /// One stream per node.
    pub nodes: Vec<ViewStream>,
}

impl ViewWatcher {
    /// Follows these nodes of a cluster.
    ///
    /// # Panics
    /// If one of them does not answer within `limit`.
    pub fn on(cluster: &Cluster, nodes: impl IntoIterator<Item = u32>, limit: Duration) -> ViewWatcher {
        let views = |k| {
            let socket = cluster.node_dir(k).join("run/admin.sock");
            let mut views = None;
            // The node's daemon may still be starting.
            crate::wait_until(&format!("node {k} tells its view"), limit, || {
                views = ViewStream::of(k, &socket, limit).ok();
                views.is_some()
            });
            views.expect("awaited")
        };
        ViewWatcher { nodes: nodes.into_iter().map(views).collect() }
    }

    /// Runs `action` and waits until all these nodes have a view that satisfies the condition. Returns the time from just before
    /// the action to the last such view. The readers start before the action.
    ///
    /// # Panics
    /// If a node has no such view within `limit`; the message lists its views.
    pub fn time(
        &mut self,
        what: &str,
        limit: Duration,
        action: impl FnOnce(),
        condition: impl Fn(&View) -> bool + Sync,
    ) -> Duration {
        let condition: &(dyn Fn(&View) -> bool + Sync) = &condition;
        let limit = timing::deadline(limit);
        let deadline = Instant::now() + limit;
        let (begin, seen) = std::thread::scope(|scope| {
            let mut waiting = Vec::new();
            for views in &mut self.nodes {
                waiting.push(scope.spawn(move || views.until(deadline, &|view| condition(view))));
            }
            let begin = Instant::now();
            action();
            let seen: Vec<_> = waiting.into_iter().map(|waiting| waiting.join().expect("no panic")).collect();
            (begin, seen)
        });
        let moment = |(outcome, views): (Result<Instant, WaitError>, &ViewStream)| {
            outcome.unwrap_or_else(|silence| {
                panic!("not within {limit:?}: {what}: node {} ({silence:?}): {}", views.node, describe(views))
            })
        };
        let last = seen.into_iter().zip(&self.nodes).map(moment).max().expect("somebody is followed");
        let took = last.saturating_duration_since(begin);
        timing::report_if_near(limit, took, what);
        took
    }

    /// Waits until all these nodes have a view that satisfies the condition.
    ///
    /// # Panics
    /// As `time`.
    pub fn wait(
        &mut self,
        what: &str,
        limit: Duration,
        condition: impl Fn(&View) -> bool + Sync,
    ) -> Duration {
        self.time(what, limit, || {}, condition)
    }

    /// Keeps only the latest view of each node.
    pub fn forget_earlier_views(&mut self) {
        for views in &mut self.nodes {
            views.seen.drain(..views.seen.len() - 1);
        }
    }

    /// Records views for `span`.
    pub fn listen(&mut self, span: Duration) {
        let deadline = Instant::now() + span;
        std::thread::scope(|scope| {
            for views in &mut self.nodes {
                scope.spawn(move || while views.next(deadline).is_ok() {});
            }
        });
    }

    /// Checks that epochs only grow on each node, and that an epoch has the same table on all nodes.
    ///
    /// # Panics
    /// If either is violated.
    pub fn check_agreement(&self) {
        let mut tables: HashMap<u64, &View> = HashMap::new();
        for views in &self.nodes {
            let epochs: Vec<u64> = views.seen.iter().map(|(_, view)| view.epoch).collect();
            assert!(epochs.is_sorted_by(|a, b| a < b), "epochs grow on node {}: {epochs:?}", views.node);
            for (_, view) in &views.seen {
                let known = tables.entry(view.epoch).or_insert(view);
                assert_eq!(*known, view, "one epoch is one table");
            }
        }
    }

    /// Reads the views that have arrived, and checks that nodes left the state UP only as `is_expected` allows. A starved node is
    /// rightly STALLED, so that state fails the check only in the long run.
    ///
    /// # Panics
    /// If a node was in another state.
    #[track_caller]
    pub fn check_troubles(&mut self, is_expected: impl Fn(u32, &str) -> bool) {
        self.listen(Duration::from_millis(20));
        let mut troubles = self.troubles();
        troubles.retain(|(node, state)| !is_expected(*node, state) && (is_long() || state != "STALLED"));
        assert_eq!(troubles, [], "nodes in unexpected states");
    }

    /// Every (node, state) other than UP in any recorded view.
    pub fn troubles(&self) -> Vec<(u32, String)> {
        let views = self.nodes.iter().flat_map(|views| &views.seen);
        let rows = views.flat_map(|(_, view)| &view.nodes).filter(|row| row.state() != NodeState::Up);
        let mut troubles: Vec<_> =
            rows.map(|row| (row.id, format!("{:?}", row.state()).to_uppercase())).collect();
        troubles.sort();
        troubles.dedup();
        troubles
    }
}

/// The state of node `k` in a view, in capitals; `unknown` if it has no such row.
pub fn state_in(view: &View, k: u32) -> String {
    let row = view.nodes.iter().find(|row| row.id == k);
    row.map_or("unknown".into(), |row| format!("{:?}", row.state()).to_uppercase())
}

/// True if node `k` is in this state.
pub fn is(view: &View, k: u32, state: NodeState) -> bool {
    view.nodes.iter().any(|row| row.id == k && row.state() == state)
}

/// True if every node is UP.
pub fn all_up(view: &View) -> bool {
    view.nodes.iter().all(|row| row.state() == NodeState::Up)
}

/// A node's recorded views on one line, for a failure message.
fn describe(views: &ViewStream) -> String {
    let view = |(_, view): &(Instant, View)| {
        let rows: Vec<String> =
            view.nodes.iter().map(|row| format!("{}:{:?}", row.id, row.state())).collect();
        format!("epoch {} master {} [{}]", view.epoch, view.master, rows.join(" "))
    };
    views.seen.iter().map(view).collect::<Vec<_>>().join("; ")
}
