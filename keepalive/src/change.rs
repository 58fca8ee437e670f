//! Turns a user's request into a transaction, or refuses it. It is pure.
//!
//! Invariant: every change of definitions also writes the settings, so that two which are valid alone cannot form a cycle together.

use crate::definition::InvalidDefinition;
use crate::model::{DEFAULT_LEVEL, Entry, Service, create_service};
use crate::quota;
use crate::situation::{Fate, Situation};
use crate::wire::{Action, Configure, Control, Define, Move};
use base::NodeId;
use records::Transaction;
use std::collections::{BTreeMap, BTreeSet};

/// Who asks.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    pub uid: u32,
    pub gid: u32,
    pub is_administrator: bool,
}

impl Caller {
    pub fn owns(self, entry: &Entry) -> bool {
        self.is_administrator || entry.service.uid == self.uid
    }
}

/// Why a request changes nothing.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("service {0:?}: {1}")]
    Invalid(String, InvalidDefinition),
    #[error("there is no service {0:?}; `ssi service list` shows them")]
    Unknown(String),
    #[error("service {0} exists; remove it first, or change it with `ssi service apply`")]
    Exists(String),
    #[error("service {0} is being removed")]
    Removed(String),
    #[error("service {0} belongs to another user")]
    NotOwner(String),
    #[error("only the administrator may {0}")]
    NotAdministrator(&'static str),
    #[error(
        "ordinary users may not define services; the administrator allows it with `ssi service config --allow-users true`"
    )]
    UsersNotAllowed,
    #[error("service {0} comes after {1}, which does not exist; add that first")]
    UnknownDependency(String, String),
    #[error("service {0} cannot come after {1}, which runs on a schedule")]
    ScheduledDependency(String, String),
    #[error("the order of services has a cycle: {0}")]
    Cycle(String),
    #[error("service {1} comes after {0}; remove or change it first")]
    Needed(String, String),
    #[error(transparent)]
    Address(#[from] address::InUse),
    #[error("services {1} and {2} cannot both have volume {0}")]
    SharedVolume(volume::Name, String, String),
    #[error("there is no node {0}")]
    UnknownNode(u32),
    #[error(transparent)]
    Quota(#[from] quota::Exceeded),
    #[error("service {0} cannot move: {1}")]
    CannotMove(String, String),
    #[error("service {0} is not in run level {1}; `ssi runlevel` switches to another")]
    OtherLevel(String, String),
    #[error("no service has the run level {0:?}; the levels are {1}")]
    UnknownLevel(String, String),
}

/// The service of this name, if the caller may manage it.
pub fn owned<'a>(situation: &Situation<'a>, caller: Caller, name: &str) -> Result<&'a Entry, Refusal> {
    let entry = situation.state.entries.get(name).ok_or_else(|| Refusal::Unknown(name.into()))?;
    if caller.owns(entry) { Ok(entry) } else { Err(Refusal::NotOwner(name.into())) }
}

pub fn define(
    situation: &Situation<'_>,
    caller: Caller,
    request: &Define,
    now: u64,
) -> Result<Transaction, Refusal> {
    let (state, mut transaction) = (situation.state, Transaction::default());
    if !caller.is_administrator && !state.settings.allow_users {
        return Err(Refusal::UsersNotAllowed);
    }
    let mut addresses = state.addresses.clone();
    for (name, definition) in &request.services {
        definition.validate(name).map_err(|why| Refusal::Invalid(name.clone(), why))?;
        let program = &definition.program;
        let is_privileged = program.user.is_some()
            || program.address.is_some()
            || definition.fenced
            || !definition.levels.is_empty();
        if is_privileged && !caller.is_administrator {
            return Err(Refusal::NotAdministrator("use --user, --address, --fenced and --level"));
        }
        if !program.volumes.is_empty() && !caller.is_administrator {
            return Err(Refusal::NotAdministrator("use --volume"));
        }
        if let Some(node) = definition.nodes.iter().find(|node| situation.view.node(NodeId(**node)).is_none())
        {
            return Err(Refusal::UnknownNode(*node));
        }
        match program.cidr() {
            Some(cidr) => addresses.assign(&mut transaction, name, cidr)?,
            None => addresses.release(&mut transaction, name),
        }
        let entry = state.entries.get(name);
        let awaits_fencing =
            entry.is_some_and(|entry| !situation.with_fate(entry, Fate::Unfenced).is_empty());
        match entry.map(|entry| &entry.service) {
            // The new service inherits the instance, and with it the wait.
            Some(service) if service.is_removed && awaits_fencing && service.uid == caller.uid => {
                service.update(&mut transaction, |service| {
                    (service.is_removed, service.definition) = (false, definition.clone());
                    service.generation += 1;
                    service.handled_until = service.handled_until.max(now);
                });
            }
            Some(service) if service.is_removed => return Err(Refusal::Removed(name.clone())),
            Some(_) if !request.may_replace => return Err(Refusal::Exists(name.clone())),
            Some(service) if service.uid != caller.uid => return Err(Refusal::NotOwner(name.clone())),
            Some(service) if service.definition == *definition => service.require(&mut transaction),
            Some(service) => service.update(&mut transaction, |service| {
                if service.definition.program != definition.program {
                    service.generation += 1;
                    service.handled_until = service.handled_until.max(now);
                }
                service.definition = definition.clone();
            }),
            None => {
                let (definition, Caller { uid, gid, .. }) = (definition.clone(), caller);
                let service = Service {
                    definition,
                    uid,
                    gid,
                    handled_until: now,
                    is_unprivileged: !caller.is_administrator,
                    ..Service::default()
                };
                create_service(&mut transaction, name, &service);
            }
        }
    }
    quota::check(situation, caller, request)?;
    check_together(situation, request)?;
    state.settings.update(&mut transaction, |_| ());
    Ok(transaction)
}

/// Checks the new definitions together with the existing ones.
fn check_together(situation: &Situation<'_>, request: &Define) -> Result<(), Refusal> {
    let entries = situation.state.entries.values().filter(|entry| !entry.service.is_removed);
    let mut all: BTreeMap<_, _> =
        entries.map(|entry| (entry.name.as_str(), &entry.service.definition)).collect();
    all.extend(request.services.iter().map(|(name, definition)| (name.as_str(), definition)));
    for (name, definition) in &request.services {
        for other in &definition.after {
            match all.get(other.as_str()) {
                None => return Err(Refusal::UnknownDependency(name.clone(), other.clone())),
                Some(found) if found.program.cron.is_some() => {
                    return Err(Refusal::ScheduledDependency(name.clone(), other.clone()));
                }
                Some(_) => {}
            }
        }
    }
    let mut owners = BTreeMap::new();
    for (name, definition) in &all {
        for (_, volume) in definition.program.mounts() {
            if let Some(other) = owners.insert(volume.clone(), *name) {
                return Err(Refusal::SharedVolume(volume, other.into(), (*name).into()));
            }
        }
    }
    let order = all.iter().map(|(name, definition)| (*name, &definition.after[..])).collect();
    let mut cleared = BTreeSet::new();
    request.services.keys().try_for_each(|name| check_order(&order, name, &mut Vec::new(), &mut cleared))
}

/// Searches depth-first for a cycle. No cycle is reachable from the services in `cleared`.
fn check_order<'a>(
    order: &BTreeMap<&'a str, &'a [String]>,
    name: &'a str,
    path: &mut Vec<&'a str>,
    cleared: &mut BTreeSet<&'a str>,
) -> Result<(), Refusal> {
    if let Some(start) = path.iter().position(|earlier| *earlier == name) {
        return Err(Refusal::Cycle([&path[start..], &[name]].concat().join(" after ")));
    }
    if !cleared.contains(name) {
        path.push(name);
        for other in order.get(name).copied().unwrap_or_default() {
            check_order(order, other, path, cleared)?;
        }
        path.pop();
        cleared.insert(name);
    }
    Ok(())
}

pub fn control(
    situation: &Situation<'_>,
    caller: Caller,
    request: &Control,
    now: u64,
) -> Result<Transaction, Refusal> {
    let (action, mut transaction) = (request.action(), Transaction::default());
    let names: BTreeSet<&String> = request.names.iter().collect();
    for name in &names {
        let entry = owned(situation, caller, name)?;
        if action == Action::Remove {
            let stays = |other: &&Entry| !other.service.is_removed && !names.contains(&other.name);
            if let Some(dependent) = situation.dependents(entry).find(stays) {
                return Err(Refusal::Needed(entry.name.clone(), dependent.name.clone()));
            }
        } else if entry.service.is_removed {
            return Err(Refusal::Removed(entry.name.clone()));
        } else if action != Action::Stop && !entry.service.is_stopped && !situation.is_in_level(entry) {
            return Err(Refusal::OtherLevel(entry.name.clone(), situation.state.settings.level.clone()));
        }
        entry.service.update(&mut transaction, |service| {
            if service.is_stopped {
                service.handled_until = service.handled_until.max(now);
            }
            service.is_stopped = action == Action::Stop;
            service.is_removed = action == Action::Remove;
            service.generation += u64::from(action == Action::Restart);
        });
    }
    if action == Action::Remove {
        situation.state.settings.update(&mut transaction, |_| ());
    }
    Ok(transaction)
}

pub fn relocate(situation: &Situation<'_>, caller: Caller, request: &Move) -> Result<Transaction, Refusal> {
    let entry = owned(situation, caller, &request.name)?;
    let refuse = |why: String| Refusal::CannotMove(entry.name.clone(), why);
    if entry.service.definition.program.cron.is_some() {
        return Err(refuse("each scheduled run is placed anew".into()));
    }
    let mut live = situation.with_fate(entry, Fate::Live);
    live.retain(|instance| request.from.is_none_or(|node| node == instance.node));
    let instance = match (&live[..], request.from) {
        ([instance], _) => instance,
        ([], Some(node)) => return Err(refuse(format!("it does not run on {}", situation.node_name(node)))),
        ([], None) => return Err(refuse("it is not running".into())),
        _ => return Err(refuse("it runs on several nodes; choose one with --from".into())),
    };
    let mut transaction = Transaction::default();
    if request.to == Some(instance.node) && instance.target.is_none() {
        return Ok(transaction);
    }
    let target =
        situation.free_nodes(entry).into_iter().find(|node| request.to.is_none_or(|to| to == node.0));
    let why_not = || match request.to.and_then(|to| situation.view.node(NodeId(to))) {
        None => "no other node can take it".into(),
        Some(node) if entry.service.definition.allows(node.node_id()) => {
            crate::status::obstacle(situation, entry, node)
        }
        Some(node) => format!("{} is not among its nodes", node.name),
    };
    let NodeId(target) = target.ok_or_else(|| refuse(why_not()))?;
    instance.update(&mut transaction, |instance| instance.target = Some(target));
    Ok(transaction)
}

pub fn configure(
    situation: &Situation<'_>,
    caller: Caller,
    request: &Configure,
) -> Result<Transaction, Refusal> {
    if !caller.is_administrator {
        return Err(Refusal::NotAdministrator("change the run level and the settings of services"));
    }
    if let Some(level) = &request.level {
        let levels = situation.state.entries.values().flat_map(|entry| &entry.service.definition.levels);
        let levels: BTreeSet<&str> = levels.map(String::as_str).chain([DEFAULT_LEVEL]).collect();
        if !levels.contains(level.as_str()) {
            return Err(Refusal::UnknownLevel(level.clone(), Vec::from_iter(levels).join(", ")));
        }
    }
    let mut transaction = Transaction::default();
    situation.state.settings.update(&mut transaction, |settings| {
        settings.level = request.level.clone().unwrap_or_else(|| settings.level.clone());
        settings.allow_users = request.allow_users.unwrap_or(settings.allow_users);
    });
    Ok(transaction)
}
