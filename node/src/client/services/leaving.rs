//! Stops the services of nodes that are about to stop.

use super::cached;
use super::progress::{Progress, summary};
use crate::note;
use admin::SocketPaths;
use keepalive::client::{Client, Error};
use keepalive::wire::{Operation, ServiceStatus};
use std::time::{Duration, Instant};

/// Without a quorum a node's services are frozen, but an election may be under way.
const TIMEOUT_WITHOUT_QUORUM: Duration = Duration::from_secs(5);

/// Keeps services off the nodes until it is dropped.
pub struct Departure {
    /// A sentence for each volume that a service could not write out.
    pub losses: Vec<String>,
    _connections: Vec<Client>,
}

/// The services with processes on the node of `sockets`.
fn local_services(sockets: &SocketPaths) -> Vec<ServiceStatus> {
    let mut services = cached(sockets).unwrap_or_default();
    let local = services.first().and_then(|_| crate::client::view(sockets).ok()).map(|(_, local)| local);
    services.retain(|service| service.instances.iter().any(|own| own.is_live && Some(own.node) == local));
    services
}

/// Waits until the services of these nodes have stopped there, and warns of those that do not. They are killed with
/// their node, and start elsewhere once it is DOWN.
pub fn leave(nodes: &[SocketPaths]) -> Departure {
    let open = |sockets| Some((sockets, Client::open(&SocketPaths::admin_socket(sockets)).ok()?));
    let (mut clients, mut losses): (Vec<_>, _) = (nodes.iter().filter_map(open).collect(), Vec::new());
    let (mut progress, mut answered) = (Progress::new(), Instant::now());
    loop {
        // A service may move to a node that has not been asked yet, so every round asks them all.
        let (mut stopping, mut stuck) = (Vec::new(), Vec::new());
        clients.retain_mut(|(sockets, client)| {
            match client.call(Operation::Leave(())) {
                Ok(reply) => {
                    losses.extend(String::from_utf8_lossy(&reply.log).lines().map(str::to_owned));
                    stopping.extend(reply.services);
                }
                Err(Error::Refused(why)) => {
                    stuck.extend(local_services(sockets).into_iter().map(|service| (service, why.clone())));
                }
                Err(error) => {
                    note!("ssi: warning: services may be killed without being asked to stop: {error}");
                    return false;
                }
            }
            true
        });
        answered = if stuck.is_empty() { Instant::now() } else { answered };
        let awaited = stopping.first().filter(|_| !progress.is_overdue(&stopping));
        let frozen = stuck.first().filter(|_| answered.elapsed() < TIMEOUT_WITHOUT_QUORUM);
        if let Some(service) = awaited.or(frozen.map(|(service, _)| service)) {
            progress.pause(service);
            continue;
        }
        for service in &stopping {
            note!("ssi: warning: {}; stopping the node all the same", summary(service));
        }
        for (service, why) in &stuck {
            note!("ssi: warning: service {} is killed without being asked to stop: {why}", service.name);
        }
        return Departure { losses, _connections: clients.into_iter().map(|(_, client)| client).collect() };
    }
}
