//! The lock manager of a node: its part in the locks of the cluster, and the socket on which the programs of the node ask it.

use crate::admin::server::listen;
use crate::config::StateDir;
use crate::error::Error;
use dlm::node::Config;
use dlm::server::{Book, Keeping};
use dlm::{Handle, server};
use fabric::Endpoint;
use std::collections::BTreeSet;
use std::time::Duration;

/// Tokens and trees that a node keeps for users to come.
const IDLE_MAX: usize = 65_536;
/// So long after a node was declared DOWN nothing of it is on its way to shared storage any more: its processes have stood still since before.
const LEASE: Duration = Duration::from_secs(1);

/// Starts it, for as long as the daemon lives.
///
/// # Errors
/// The socket cannot be opened, or a thread cannot be started.
pub fn start(
    state: &StateDir,
    endpoint: &Endpoint,
    membership: &membership::Handle,
) -> Result<Handle, Error> {
    let seed = getrandom::u64().map_err(Error::said)?;
    let config = Config {
        node: membership.local().node_id(),
        life: dlm::life(membership.local()),
        table: dlm::Config { seed, ..Default::default() },
        tokens_idle_max: IDLE_MAX,
        trees_idle_max: IDLE_MAX,
        // Whoever guards storage with a lock says so himself, by its lockspace (`Lockspace::guarding`).
        guarded: BTreeSet::new(),
        lease: LEASE,
        remaster: dlm::node::Remaster::default(),
    };
    let locks = Handle::start(config, endpoint.clone()).map_err(Error::said)?;
    let (mut book, left) = Book::open(&state.lock_book(), membership.local().incarnation)
        .map_err(Error::step("open the lock manager's state directory"))?;
    locks.resume(&mut book, &left);
    tokio::spawn(locks.clone().follow(membership.clone()));
    let listener = listen(&state.lock_socket()).map_err(Error::step("open the lock manager's socket"))?;
    let keeping = Keeping { book, left, seed: getrandom::u64().map_err(Error::said)? };
    tokio::spawn(server::run_keeping(listener, locks.clone(), keeping));
    Ok(locks)
}
