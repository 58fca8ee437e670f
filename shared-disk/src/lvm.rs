//! Keeps lvmlockd running on the host, and records its lockspaces and claims.

pub mod claims;
mod host;

use crate::daemon::{Daemon, Health, RETRY_DELAY};
use crate::error::Error;
use crate::process::Process;
use crate::requests::name_of;
use crate::state::{Space, State, feature_of};
use crate::wire::{Feature, Mode, Operation, Reply};
use crate::{prerequisites, store};
use base::NodeId;
use host::{ActiveVolumes, LVMLOCKD};
use std::time::Duration;
use tokio::time::sleep;

/// The file with the incarnation whose lock manager lvmlockd uses.
const INCARNATION: &str = "lvm-incarnation";
const START_POLL: Duration = Duration::from_millis(100);

/// Runs until lvmlockd exits.
pub async fn serve(daemon: &Daemon) -> Result<(), Error> {
    if store::load::<u64>(INCARNATION)? != daemon.host.incarnation {
        shut_down(daemon).await?;
        store::save(INCARNATION, &daemon.host.incarnation)?;
    }
    let found = Process::find(LVMLOCKD);
    let is_new = found.is_none();
    let process = match found {
        Some(process) => process,
        None => start(daemon).await?,
    };
    let become_ready = async {
        while !host::is_listening() {
            sleep(START_POLL).await;
        }
        let arguments = ["vgchange", "--lockstart", "--lockopt", "auto"];
        if is_new && let Err(error) = prerequisites::run("lvm", &arguments).await {
            tracing::warn!("cannot start the shared volume groups: {error}");
        }
        daemon.worker(Feature::Lvm).health.send_replace(Health::Ready);
        sweep_orphans(daemon).await
    };
    tokio::select! {
        () = process.exited() => Err(Error::Program(LVMLOCKD, "it has exited".into())),
        result = become_ready => result,
    }
}

fn spaces(state: &State) -> Vec<String> {
    state.spaces_of(Feature::Lvm).map(|(name, _)| name.clone()).collect()
}

async fn start(daemon: &Daemon) -> Result<Process, Error> {
    check_alone()?;
    let node = daemon.context.node;
    let abandoned = daemon.update(|state| {
        spaces(state).iter().for_each(|name| claims::abandon(state, node, name));
        sweep(state, node)?;
        host::publish(state, node)
    });
    abandoned.await?;
    host::start(&daemon.config, &daemon.context.view().cluster)
}

fn sweep(state: &mut State, node: NodeId) -> Result<(), Error> {
    if claims::has_orphans(state, node) && !host::has_commands()? {
        let active = ActiveVolumes::read()?;
        claims::sweep(state, node, |claim| active.contains(&claim.resource));
    }
    Ok(())
}

async fn sweep_orphans(daemon: &Daemon) -> Result<(), Error> {
    let node = daemon.context.node;
    loop {
        let records = daemon.config.table.watch().borrow().clone();
        let state = State::of(&records)?;
        if !claims::has_orphans(&state, node) {
            daemon.changed(&records).await;
            continue;
        }
        let (mut swept, active) = (state.clone(), ActiveVolumes::read()?);
        claims::sweep(&mut swept, node, |claim| active.contains(&claim.resource));
        if swept != state {
            daemon.update(|state| sweep(state, node)).await?;
        }
        sleep(RETRY_DELAY).await;
    }
}

pub fn check_alone() -> Result<(), Error> {
    if Process::find(LVMLOCKD).is_none() && host::is_listening() {
        Err(Error::Foreign(LVMLOCKD))
    } else {
        Ok(())
    }
}

pub fn check_unused(daemon: &Daemon) -> Result<(), Error> {
    let (state, active, has_commands) = (daemon.cached()?, ActiveVolumes::read()?, host::has_commands()?);
    let is_used = |space: &Space| {
        let mut own = space.claims.iter().filter(|claim| claim.node == daemon.host.node);
        own.any(|claim| has_commands || active.contains(&claim.resource))
    };
    state
        .spaces
        .iter()
        .find(|(_, space)| is_used(space))
        .map_or(Ok(()), |(name, _)| Err(Error::Active(name.clone())))
}

/// Ends lvmlockd and leaves its lockspaces. The claims on what is in use remain.
pub async fn shut_down(daemon: &Daemon) -> Result<(), Error> {
    Process::kill(LVMLOCKD).await;
    let node = daemon.context.node;
    let left = daemon.update(|state| {
        for name in spaces(state) {
            claims::abandon(state, node, &name);
            state.leave(&name, node);
        }
        sweep(state, node)
    });
    left.await
}

/// Serves libdlm in lvmlockd. Without a quorum it waits, as the lock manager does.
pub async fn handle(daemon: &Daemon, operation: &Operation) -> Result<Reply, Error> {
    loop {
        match daemon.update(|state| apply(daemon, state, operation)).await {
            Err(Error::Table(records::Error::Unavailable(_))) => sleep(RETRY_DELAY).await,
            result => return result.inspect_err(|error| tracing::warn!("lvmlockd: {error}")),
        }
    }
}

fn apply(daemon: &Daemon, state: &mut State, operation: &Operation) -> Result<Reply, Error> {
    let (node, mut reply) = (daemon.context.node, Reply::default());
    let is_valid = |name: &str| feature_of(name) == Feature::Lvm && !name.contains('/');
    match operation {
        Operation::Join(name) if is_valid(name) => {
            if let Some(problem) = daemon.fencing().problem() {
                return Err(Error::Missing(Feature::Lvm.name(), vec![problem.to_string()]));
            }
            state.join(name, &daemon.host)?;
        }
        Operation::Leave(name) if is_valid(name) => {
            claims::abandon(state, node, name);
            state.leave(name, node);
        }
        Operation::Claim(request) if is_valid(&request.space) => {
            reply.obstacle =
                claims::set(state, node, request)?.map(|other| name_of(&daemon.context.view(), other.0));
            let resource = &request.resource;
            // An adopted volume is free as soon as its deactivation returns.
            if request.mode() == Mode::Unlocked
                && claims::is_volume(resource)
                && claims::has_orphans(state, node)
            {
                let is_active = ActiveVolumes::read()?.contains(resource);
                claims::sweep(state, node, |claim| is_active || claim.resource != *resource);
            }
        }
        _ => return Err(Error::UnknownRequest),
    }
    host::publish(state, node).map(|()| reply)
}
