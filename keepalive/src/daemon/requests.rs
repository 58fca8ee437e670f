//! Serves the commands, and other nodes' requests for logs.

use super::Daemon;
use crate::change::{self, Caller, Refusal};
use crate::model::{Entry, State};
use crate::runner::log;
use crate::schedule;
use crate::situation::{Fate, Situation};
use crate::status::{redact, status};
use crate::wire::{HALT_SERVICE, List, LogRequest, Operation, Reply, Request, SERVICE};
use base::NodeId;
use pm::rights::{Right, Rights};
use records::Transaction;
use service::Duplicate;
use service::local::{Access, Connection, is_administrator};
use service::numbers::SERVICE_LOGS;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How long a change is tried again while others get in before it.
const CONFLICT_BUDGET: Duration = Duration::from_secs(10);
/// After this time the command goes on, and reports the services that do not stop.
const OFFER_TIMEOUT: Duration = Duration::from_secs(5);
const LOG_TIMEOUT: Duration = Duration::from_secs(10);
/// Services stay off the node for this long after `ssi node stop` has gone, because a stopping node kills that command too.
const LEAVE_LINGER: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error(transparent)]
    Table(#[from] records::Error),
    #[error(transparent)]
    Peer(#[from] service::rpc::Error),
    #[error("this process has given up cluster rights (ssi cap), which a service would regain")]
    Confined,
    #[error("this node has no quorum")]
    NoLease,
    #[error("this node's ssid does not know the request; upgrade it")]
    Unknown,
}

pub fn serve(daemon: &Arc<Daemon>) -> Result<(), Duplicate> {
    for (name, halts_all) in [(SERVICE, false), (HALT_SERVICE, true)] {
        let local = daemon.clone();
        let serve = move |connection| converse(local.clone(), connection, halts_all);
        daemon.context.local.register(name, Access::Cluster, serve)?;
    }
    let remote = daemon.clone();
    daemon.context.serve(SERVICE_LOGS, move |_, request: LogRequest| {
        let names =
            remote.state().entries.get(&request.name).map(|entry| log::names(&entry.name, entry.service.id));
        let directory = remote.directory();
        let read = move || names.map(|names| log::read(&directory, &names)).unwrap_or_default();
        async move { service::task::spawn_blocking(read).await.unwrap_or_default() }
    })
}

async fn converse(daemon: Arc<Daemon>, mut connection: Connection, halts_all: bool) {
    let peer = connection.peer;
    let caller = Caller { uid: peer.uid(), gid: peer.gid(), is_administrator: is_administrator(peer.uid()) };
    let rights = Rights::of(peer.pid().unwrap_or(0).cast_unsigned());
    let is_confined = !rights.is_some_and(|rights| rights.include(Right::Migrate));
    let mut is_leaving = false;
    while let Some(Request { operation }) = connection.receive().await {
        if matches!(operation, Some(Operation::Leave(()))) && caller.is_administrator && !is_leaving {
            is_leaving = true;
            daemon.halting.fetch_add(halts_all.into(), Ordering::SeqCst);
            daemon.leaving.send_modify(|count| *count += 1);
            await_offer(&daemon, halts_all).await;
        }
        let result = match operation {
            Some(Operation::Define(_)) if is_confined => Err(Error::Confined),
            Some(operation) => handle(&daemon, caller, operation).await,
            None => Err(Error::Unknown),
        };
        let reply = result.unwrap_or_else(|error| Reply { error: error.to_string(), ..Reply::default() });
        if connection.send(&reply).await.is_err() {
            break;
        }
    }
    if is_leaving {
        tokio::time::sleep(LEAVE_LINGER).await;
        daemon.halting.fetch_sub(halts_all.into(), Ordering::SeqCst);
        daemon.leaving.send_modify(|count| *count -= 1);
    }
}

/// Waits until the table says that this node is leaving, so that no service is placed on it after the reply.
async fn await_offer(daemon: &Daemon, halts_all: bool) {
    let (context, start) = (&daemon.context, Instant::now());
    let mut records = daemon.config.table.watch();
    while daemon.config.enforces_lease && context.lease.is_held() && start.elapsed() < OFFER_TIMEOUT {
        records.mark_unchanged();
        let state = daemon.state();
        let offer = state.offer(context.node, context.incarnation.0);
        if state.entries.is_empty()
            || offer.is_some_and(|own| own.is_leaving && (own.halts_all || !halts_all))
        {
            return;
        }
        let _ = tokio::time::timeout(super::RETRY_INTERVAL, records.changed()).await;
    }
}

async fn handle(daemon: &Daemon, caller: Caller, operation: Operation) -> Result<Reply, Error> {
    match operation {
        Operation::List(List { names, is_cached }) => {
            let state = if is_cached { daemon.state() } else { daemon.current_state().await? };
            Ok(list(daemon, &state, caller, |_, entry| names.is_empty() || names.contains(&entry.name)))
        }
        Operation::Define(request) => {
            commit(daemon, |now| change::define(now, caller, &request, schedule::now())).await
        }
        Operation::Control(request) => {
            commit(daemon, |now| change::control(now, caller, &request, schedule::now())).await
        }
        Operation::Move(request) => commit(daemon, |now| change::relocate(now, caller, &request)).await,
        Operation::Configure(request) => commit(daemon, |now| change::configure(now, caller, &request)).await,
        Operation::Log(request) => {
            let (state, view) = (daemon.state(), daemon.context.view());
            change::owned(&Situation::new(&state, &view), caller, &request.name)?;
            let log = daemon.context.call(NodeId(request.node), SERVICE_LOGS, &request, LOG_TIMEOUT).await?;
            Ok(Reply { log, ..Reply::default() })
        }
        Operation::Leave(()) if !caller.is_administrator => {
            Err(Refusal::NotAdministrator("stop a node").into())
        }
        Operation::Leave(()) => {
            let is_here = |situation: &Situation<'_>, entry: &Entry| {
                let mut own =
                    entry.instances.iter().filter(|instance| instance.node == daemon.context.node.0);
                own.any(|instance| situation.fate(entry, instance) == Fate::Live)
            };
            let reply = list(daemon, &daemon.state(), caller, is_here);
            if reply.services.is_empty() || daemon.context.lease.is_held() {
                let unwritten = std::mem::take(&mut *daemon.unwritten.lock());
                Ok(Reply { log: unwritten.join("\n").into_bytes(), ..reply })
            } else {
                Err(Error::NoLease)
            }
        }
    }
}

fn list(
    daemon: &Daemon,
    state: &State,
    caller: Caller,
    is_listed: impl Fn(&Situation<'_>, &Entry) -> bool,
) -> Reply {
    let (view, mut services) = (daemon.context.view(), Vec::new());
    let situation = Situation::new(state, &view);
    for entry in state.entries.values().filter(|entry| is_listed(&situation, entry)) {
        let mut status = status(&situation, entry, schedule::now(), schedule::next_due);
        if caller.owns(entry) {
            status.definition = Some(entry.service.definition.clone());
        } else {
            redact(&mut status);
            // Everybody may list the shares.
            let definition = &entry.service.definition;
            status.definition = definition.program.shares().map(|_| definition.clone());
        }
        services.push(status);
    }
    Reply { services, settings: crate::Settings::clone(&state.settings), ..Reply::default() }
}

/// Commits a change, and works it out anew after each conflict.
async fn commit(
    daemon: &Daemon,
    change: impl Fn(&Situation<'_>) -> Result<Transaction, Refusal>,
) -> Result<Reply, Error> {
    let start = Instant::now();
    loop {
        let state = daemon.current_state().await?;
        let transaction = change(&Situation::new(&state, &daemon.context.view()))?;
        match daemon.config.table.commit(transaction).await {
            Err(records::Error::Refused(records::Refusal::Conflict)) if start.elapsed() < CONFLICT_BUDGET => {
            }
            result => return Ok(result.map(|()| Reply::default())?),
        }
    }
}
