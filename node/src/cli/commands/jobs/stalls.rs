//! Lets a job or step wait for a STALLED node that it needs. Such a node is usually back within seconds.

use super::submitted::{despite_restarts, pause};
use crate::client::view;
use crate::{Error, note};
use admin::SocketPaths;
use admin::wire::{Node, NodeState, View};
use base::NodeId;
use launcher::placement;
use std::time::{Duration, Instant};

const WAIT_MAX: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

fn stalled(table: &View) -> impl Iterator<Item = &Node> {
    table.nodes.iter().filter(|node| node.state() == NodeState::Stalled)
}

/// True if a STALLED node of `table` may be the cause of this failure to place a job.
pub fn may_explain(table: &View, error: &Error) -> bool {
    let count = stalled(table).count();
    match error {
        Error::Placement(placement::Error::TooFewNodes { wanted, available }) => {
            *wanted as usize <= available + count
        }
        Error::Placement(placement::Error::Nodes(_) | placement::Error::Daemon(_)) => count > 0,
        _ => false,
    }
}

/// The time that one command may spend on waiting.
pub struct NodeWait {
    command: &'static str,
    until: Instant,
}

impl NodeWait {
    pub fn new(command: &'static str, limit: Option<Duration>) -> NodeWait {
        NodeWait { command, until: Instant::now() + limit.unwrap_or(WAIT_MAX).min(WAIT_MAX) }
    }

    /// Waits until one of the needed nodes that are STALLED in `table` is UP or DOWN. False if there is none, or if the
    /// time is over.
    pub fn until_change(
        &self,
        sockets: &SocketPaths,
        table: &View,
        is_needed: impl Fn(NodeId) -> bool,
    ) -> Result<bool, Error> {
        let awaited = Vec::from_iter(stalled(table).filter(|node| is_needed(node.node_id())));
        if awaited.is_empty() {
            return Ok(false);
        }
        let (command, names) =
            (self.command, Vec::from_iter(awaited.iter().map(|node| &node.name[..])).join(", "));
        note!("{command}: waiting for the STALLED {names}");
        let began = Instant::now();
        while Instant::now() < self.until {
            pause(began, POLL_INTERVAL);
            let (now, _) = despite_restarts(sockets, || view(sockets))?;
            if awaited.iter().any(|node| stalled(&now).all(|still| still.id != node.id)) {
                return Ok(true);
            }
        }
        note!("{command}: still STALLED: {names}; `ssi transitions` shows why");
        Ok(false)
    }
}
