//! Lets a job that does not fit without a STALLED node wait for it. Such a node is usually back within seconds.

use crate::client::view;
use crate::{Error, note};
use admin::SocketPaths;
use admin::wire::{NodeState, View};
use launcher::placement;
use std::time::{Duration, Instant};

const WAIT_MAX: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

fn stalled_names(table: &View) -> Vec<&str> {
    let stalled = table.nodes.iter().filter(|node| node.state() == NodeState::Stalled);
    stalled.map(|node| node.name.as_str()).collect()
}

/// Waits until other nodes are STALLED than in `table`, with which a placement has failed. Returns that `error` if
/// waiting cannot help, or if the placement `began` too long ago.
pub fn outwait(sockets: &SocketPaths, table: &View, error: Error, began: Instant) -> Result<(), Error> {
    use placement::Error::{Daemon, Nodes, TooFewNodes};
    let stalled = stalled_names(table);
    if stalled.is_empty() || !matches!(error, Error::Placement(Nodes(_) | Daemon(_) | TooFewNodes { .. })) {
        return Err(error);
    }
    note!("ssirun: {error}; waiting for the STALLED {}", stalled.join(", "));
    while began.elapsed() < WAIT_MAX {
        std::thread::sleep(POLL_INTERVAL);
        if stalled_names(&view(sockets)?.0) != stalled {
            return Ok(());
        }
    }
    note!(
        "ssirun: gave up after {} s; `ssi transitions` shows why, or choose other nodes",
        WAIT_MAX.as_secs()
    );
    Err(error)
}
