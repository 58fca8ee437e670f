//! Creates a cluster or joins one, by filling a new state directory, and checks the machine.

pub mod bootstrap;
pub(crate) mod doctor;
mod timeouts;

pub use timeouts::TimeoutFlags;

use crate::Error;
use crate::config::{NodeConfig, StateDir};
use crate::error::SetupError;
use membership::Timeouts;
use membership::token::Token;
use std::net::SocketAddr;
use std::time::Duration;

/// Creates a new cluster in `state` with this machine as its only node: the key, the configuration and the first membership view.
///
/// # Errors
/// Bad values, a state directory that holds a node already, a file that cannot be written.
pub fn create(state: &StateDir, config: &NodeConfig, timeouts: Timeouts) -> Result<(), Error> {
    config.check()?;
    create_state_dir(state)?;
    let key = fabric::ClusterKey::generate()?;
    crate::setup::bootstrap::first_table(state, config, timeouts)?;
    state.store(config)?;
    // The key comes last: a local cluster's other nodes wait for it, and then expect the rest to exist.
    state.store_key(&key)
}

/// Creates the state directory, which must not hold a node yet.
///
/// # Errors
/// It holds one, or cannot be created.
pub fn create_state_dir(state: &StateDir) -> Result<(), Error> {
    if state.config_file().exists() {
        return Err(SetupError::AlreadyNode { file: state.config_file() }.into());
    }
    crate::durable::create_dir_all(&state.0)?;
    // Write an empty list of stores: only a node that has one may create new filesystem stores.
    crate::durable::write(&state.stores_file(), b"", 0o644)
}

/// Joins the cluster that the node at `seed` is a member of, and writes the state directory. `config.id` is set
/// by the cluster.
///
/// # Errors
/// Wrong key, no such cluster, a name in use, no answer within `limit`.
pub fn become_member(
    state: &StateDir,
    config: NodeConfig,
    seed: SocketAddr,
    key: &fabric::ClusterKey,
    limit: Duration,
) -> Result<u32, Error> {
    config.check()?;
    create_state_dir(state)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(Error::step("start a runtime"))?;
    let config = runtime.block_on(crate::setup::bootstrap::join(state, config, seed, key, limit))?;
    store_member(state, &config, key)
}

/// Writes the state directory of a node that has been in the table since the cluster's first view.
pub(crate) fn become_founder(
    state: &StateDir,
    config: &NodeConfig,
    view: &membership::View,
    key: &fabric::ClusterKey,
) -> Result<u32, Error> {
    create_state_dir(state)?;
    membership::persist_joined(&state.0, view)?;
    store_member(state, config, key)
}

/// Completes the state directory of a machine that has joined, and returns its number.
fn store_member(state: &StateDir, config: &NodeConfig, key: &fabric::ClusterKey) -> Result<u32, Error> {
    config.check()?;
    if membership::saved_table(&state.0)?.view().mds == config.id {
        lustre_like_fs::forbid_new_metadata_store(&state.stores_file())?;
    }
    state.store_key(key)?;
    state.store(config)?;
    Ok(config.id)
}

/// As [`become_member`], with a join token in place of address and key.
pub(crate) fn join_with_token(
    state: &StateDir,
    config: NodeConfig,
    properties: Vec<membership::Property>,
    token: &Token,
    limit: Duration,
) -> Result<u32, Error> {
    config.check()?;
    create_state_dir(state)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(Error::step("start a runtime"))?;
    let entered = runtime
        .block_on(crate::setup::bootstrap::join_with_properties(state, config, properties, token, limit));
    let (config, key) = entered?;
    store_member(state, &config, &key)
}
