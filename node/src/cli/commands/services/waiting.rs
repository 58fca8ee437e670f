//! Waits until a change of services has taken effect.

use super::list;
use crate::cli::commands::CommandResult;
use crate::client::jobs::printable;
use crate::client::services::cached;
use crate::client::services::progress::{Progress, summary};
use crate::error::ServicesError;
use crate::{note, say};
use admin::SocketPaths;
use clap::Args;
use keepalive::wire::ServiceStatus;

/// The option of commands that wait.
#[derive(Clone, Copy, Debug, Default, Args)]
pub struct Wait {
    /// Return once the change is recorded, without waiting for its effect.
    #[arg(long)]
    no_wait: bool,
}

impl Wait {
    /// Waits until none of these services is starting or stopping, and prints their states. Fails if one cannot run.
    pub fn until_settled(self, sockets: &SocketPaths, names: &[String]) -> CommandResult {
        if self.no_wait || names.is_empty() {
            return Ok(0);
        }
        let mut progress = Progress::new();
        let services = loop {
            let services = list(sockets, names)?.services;
            match services.iter().find(|service| service.state().is_transient()) {
                Some(service) => progress.pause(service),
                None => break services,
            }
        };
        let failed = services.iter().find(|service| service.state().is_problem());
        let others = services.iter().filter(|service| Some(*service) != failed);
        others.map(summary).try_for_each(|line| say!("{line}"))?;
        let Some(failed) = failed else { return Ok(0) };
        let (name, state, reason) = (failed.name.clone(), failed.state().name(), printable(&failed.reason));
        Err(ServicesError::NotRunning { name, state, reason }.into())
    }
}

/// Waits until the services that can leave a drained node have stopped there, and names the others.
pub fn await_drain(sockets: &SocketPaths, node: u32) {
    let mut progress = Progress::new();
    // A daemon of an older release has no services.
    while let Ok(mut services) = cached(sockets) {
        services.retain(|service| {
            service.instances.iter().any(|instance| instance.is_live && instance.node == node)
        });
        let is_stopping =
            |service: &&ServiceStatus| service.state() == keepalive::wire::ServiceState::Stopping;
        match services.iter().find(is_stopping).filter(|_| !progress.is_overdue(&services)) {
            Some(service) => progress.pause(service),
            None => {
                let why = "it stays until it ends or another node can take it";
                return services.iter().for_each(|service| note!("{}; {why}", summary(service)));
            }
        }
    }
}
