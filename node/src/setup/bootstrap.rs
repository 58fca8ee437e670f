//! Creates the cluster table of a new cluster, or joins an existing one.

use crate::config::{NodeConfig, StateDir};
use crate::error::{Error, SetupError};
use base::Incarnation;
use fabric::{ClusterKey, Endpoint};
use membership::Node;
use membership::token::Token;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

#[doc(hidden)]
pub use crate::compat::daemon_membership::*;

/// The node's row in the cluster table, from its configuration.
pub fn row(config: &NodeConfig, incarnation: Incarnation) -> Node {
    let gpus = Some(config.find_gpus().0.len()).filter(|count| *count > 0);
    let gpus =
        gpus.map(|count| membership::Property { key: batch::GPUS_PROPERTY.into(), value: count.to_string() });
    Node {
        info: Vec::from_iter(gpus),
        id: config.id,
        name: config.name.clone(),
        control_address: config.control_address().to_string(),
        data_address: config.data_address().to_string(),
        arch: std::env::consts::ARCH.into(),
        cpus: crate::protection::offered_cpus(config),
        memory_bytes: config.memory_mib << 20,
        speed: config.speed,
        state: membership::NodeState::Up as i32,
        incarnation: incarnation.0,
        lock_version: (*dlm::wire::versions().end()).into(),
        ..Node::default()
    }
}

/// Writes the first view of a new cluster: this node alone.
///
/// # Errors
/// The state directory cannot be written.
pub fn first_table(
    state: &StateDir,
    config: &NodeConfig,
    timeouts: membership::Timeouts,
) -> Result<(), Error> {
    membership::init_table_with(
        &state.0,
        &config.cluster,
        row(config, Incarnation(0)),
        config.pid_region,
        timeouts,
    )
    .map(drop)
    .map_err(Error::from)
}

/// Joins through the member at `seed`, retrying until `limit`. A refusal is final.
///
/// # Errors
/// The refusal, or the last connection error.
pub async fn join(
    state: &StateDir,
    mut config: NodeConfig,
    seed: SocketAddr,
    key: &fabric::ClusterKey,
    limit: Duration,
) -> Result<NodeConfig, Error> {
    let endpoint = Endpoint::bind(config.joining_endpoint(key)).await?;
    let until = Instant::now() + limit;
    let wanted = row(&config, Incarnation(0));
    let joined =
        membership::join(&endpoint, seed, wanted, until.saturating_duration_since(Instant::now())).await;
    endpoint.close().await;
    let (id, view) = joined.map_err(|e| SetupError::Join { seed, error: e })?;
    membership::persist_joined(&state.0, &view)?;
    config.id = id.0;
    config.pid_region = view.pid_region;
    Ok(config)
}

/// Joins with a token. Returns the configuration with the assigned node number, and the cluster key.
///
/// # Errors
/// The cluster's refusal, or the addresses that did not respond within `limit`.
pub async fn join_with_token(
    state: &StateDir,
    config: NodeConfig,
    token: &Token,
    limit: Duration,
) -> Result<(NodeConfig, ClusterKey), Error> {
    join_with_properties(state, config, Vec::new(), token, limit).await
}

/// As [`join_with_token`]. A new node has the properties `info` from its first transition.
pub(super) async fn join_with_properties(
    state: &StateDir,
    config: NodeConfig,
    info: Vec<membership::Property>,
    token: &Token,
    limit: Duration,
) -> Result<(NodeConfig, ClusterKey), Error> {
    let mut wanted = row(&config, Incarnation(0));
    wanted.info.extend(info);
    wanted.info.sort_by(|one, other| one.key.cmp(&other.key));
    let endpoint = Endpoint::bind(config.newcomer_endpoint(&token.key)).await?;
    let entered = membership::join_with_token(&endpoint, token, &wanted, limit).await;
    endpoint.close().await;
    let membership::TokenJoinResult { node, view, key } =
        entered.map_err(|error| SetupError::JoinWithToken { cluster: token.cluster.clone(), error })?;
    membership::persist_joined(&state.0, &view)?;
    Ok((NodeConfig { id: node.0, pid_region: view.pid_region, ..config }, key))
}
