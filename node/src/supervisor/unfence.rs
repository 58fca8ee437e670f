//! Registers a starting node with its storage fence devices.

use crate::config::{NodeConfig, unfencing};
use crate::error::{DaemonError, Error};
use membership::fencing::{Action, agent};

/// Runs `on` for each such device. A node whose registration fails does not start, because it could not be fenced.
pub(super) fn run(config: &NodeConfig) -> Result<(), Error> {
    for device in unfencing(&config.fence, &config.name) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(Error::step("start a runtime"))?;
        let attempt = || runtime.block_on(agent::run(&device, Action::On, &config.name)).result();
        (0..device.retries)
            .fold(attempt(), |result, _| result.or_else(|_| attempt()))
            .map_err(|why| DaemonError::Unfence { agent: device.agent.clone(), why: why.to_string() })?;
    }
    Ok(())
}
