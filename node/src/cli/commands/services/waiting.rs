//! Waits until a change of services has taken effect.

use super::list;
use crate::cli::commands::CommandResult;
use crate::client::jobs::printable;
use crate::client::services::{cached, nodes};
use crate::error::ServicesError;
use crate::{note, say};
use admin::SocketPaths;
use clap::Args;
use keepalive::client::Client;
use keepalive::wire::{Operation, ServiceStatus};
use std::time::{Duration, Instant};

const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// Progress is printed once a wait has lasted this long.
const QUIET_TIME: Duration = Duration::from_secs(2);
/// Added to the services' own timeouts before a node stops waiting for them.
const SLACK: Duration = Duration::from_secs(15);

/// The option of commands that wait.
#[derive(Clone, Copy, Debug, Default, Args)]
pub struct Wait {
    /// Return once the change is recorded, without waiting for its effect.
    #[arg(long)]
    no_wait: bool,
}

/// Paces a wait, and says what it is for.
struct Progress {
    start: Instant,
    line: String,
    changed: Instant,
    is_printed: bool,
}

impl Progress {
    fn new() -> Progress {
        Progress { start: Instant::now(), line: String::new(), changed: Instant::now(), is_printed: false }
    }

    fn pause(&mut self, awaited: &ServiceStatus) {
        let line = summary(awaited);
        if line != self.line {
            (self.line, self.changed, self.is_printed) = (line, Instant::now(), false);
        }
        if self.start.elapsed() >= QUIET_TIME && !std::mem::replace(&mut self.is_printed, true) {
            note!("{}", self.line);
        }
        #[expect(clippy::disallowed_methods, reason = "the command polls its daemon")]
        std::thread::sleep((self.start.elapsed() / 8).clamp(PAUSE_MIN, PAUSE_MAX));
    }

    /// True if nothing has happened for longer than any of these services may take to stop.
    fn is_overdue(&self, services: &[ServiceStatus]) -> bool {
        let definitions = services.iter().filter_map(|service| service.definition.as_ref());
        let longest = definitions.map(|definition| definition.program.stop_timeout_ms).max().unwrap_or(0);
        self.changed.elapsed() > Duration::from_millis(longest) + SLACK
    }
}

fn summary(service: &ServiceStatus) -> String {
    let (name, state) = (&service.name, service.state().name());
    match service.reason.as_str() {
        "" => format!("{name} is {state} on {}", nodes(service).join(", ")),
        reason => format!("{name} is {state}: {}", printable(reason)),
    }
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

/// Waits until this node's services have stopped, as far as they do. They stay off it while the connection is kept.
pub fn leave(sockets: &SocketPaths) -> Option<Client> {
    let (mut client, mut progress) = (Client::open(&sockets.admin_socket()).ok()?, Progress::new());
    // If the daemon refuses, the services are killed with the node, and start elsewhere once it is DOWN.
    while let Ok(reply) = client.call(Operation::Leave(())) {
        let Some(first) = reply.services.first() else { break };
        if progress.is_overdue(&reply.services) {
            note!("{}; stopping the node all the same", summary(first));
            break;
        }
        progress.pause(first);
    }
    Some(client)
}
