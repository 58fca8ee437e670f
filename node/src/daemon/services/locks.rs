//! Starts the node's lock manager and the socket on which it serves local programs.

use crate::config::StateDir;
use crate::error::Error;
use dlm::node::Config;
use dlm::server::{Persistence, RecoveryStore};
use dlm::{Handle, server};
use fabric::Endpoint;
use service::local::listen;
use std::collections::BTreeSet;
use std::time::Duration;

/// Limit on the unused cached locks, and on the unused lock trees, that a node keeps.
const IDLE_MAX: usize = 65_536;
/// This long after a node is declared DOWN, none of its writes to shared storage is still in flight: its processes were frozen
/// earlier.
const LEASE: Duration = Duration::from_secs(1);

/// Starts the lock manager, which runs until the daemon exits.
///
/// # Errors
/// The socket cannot be opened, or a thread cannot be started.
pub fn start(
    state: &StateDir,
    endpoint: &Endpoint,
    membership: &membership::Handle,
) -> Result<Handle, Error> {
    let seed = getrandom::u64()?;
    let config = Config {
        node: membership.local().node_id(),
        life: dlm::lock_incarnation(membership.local()),
        table: dlm::Config { seed, ..Default::default() },
        tokens_idle_max: IDLE_MAX,
        trees_idle_max: IDLE_MAX,
        // A user whose locks guard storage declares that per lockspace (`Lockspace::guarding`).
        guarded: BTreeSet::new(),
        lease: LEASE,
        remaster: dlm::node::RemasterPolicy::default(),
    };
    let locks = Handle::start(config, endpoint.clone())?;
    let (mut book, left) = RecoveryStore::open(&state.lock_book(), membership.local().incarnation)
        .map_err(Error::step("open the lock manager's state directory"))?;
    locks.resume(&mut book, &left);
    service::task::spawn(follow_or_exit(locks.clone(), membership.clone()));
    let listener = listen(&state.lock_socket()).map_err(Error::step("open the lock manager's socket"))?;
    let keeping = Persistence { book, left, seed: getrandom::u64()? };
    service::task::spawn(server::run_persistent(listener, locks.clone(), keeping));
    Ok(locks)
}

/// Exits if the lock manager cannot follow membership. The supervisor starts another `ssid`, from which clients reclaim their locks.
async fn follow_or_exit(locks: Handle, membership: membership::Handle) {
    if let Err(error) = locks.try_follow(membership).await {
        tracing::error!(%error, "the lock manager missed membership changes; restarting ssid");
        crate::daemon::log::exit(1);
    }
}
