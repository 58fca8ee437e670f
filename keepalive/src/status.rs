//! Explains the state of each service.

use crate::model::{Entry, Instance, Phase, Stored, UNWRITTEN};
use crate::schedule::{self, Calendar};
use crate::situation::{Fate, Situation};
use crate::wire::{InstanceStatus, ServiceState, ServiceStatus};
use base::NodeId;
use membership::{Node, NodeState};

/// The status of a service, without its definition. `now` is in seconds since 1970.
pub fn status<'a>(
    situation: &Situation<'a>,
    entry: &'a Entry,
    now: u64,
    calendar: Calendar,
) -> ServiceStatus {
    let (mut state, mut reason) = explain(situation, entry);
    if let Some(awaited) = situation.awaited(entry).filter(|_| state == ServiceState::Blocked)
        && is_on_its_way(situation, awaited)
    {
        state = ServiceState::Starting;
    }
    if let Some(cron) =
        entry.service.definition.program.cron.as_ref().filter(|_| state == ServiceState::Scheduled)
    {
        let next = calendar(cron, now.max(entry.service.handled_until));
        reason = format!("next run at {}", next.map_or_else(|| "no time".into(), schedule::format));
        let skipped = crate::plan::missed(&entry.service, now, calendar).or(entry.service.skipped_at);
        reason.extend(skipped.map(|due| format!("; the run at {} was skipped", schedule::format(due))));
        reason.extend(
            entry
                .instances
                .last()
                .map(|last| format!("; last run: {}", row(situation, entry, last).report.message)),
        );
    }
    let is_in_this_run = |due: &u64| entry.instances.last().is_some_and(|last| last.report.since < *due);
    if let Some(due) =
        entry.service.skipped_at.filter(is_in_this_run).filter(|_| state == ServiceState::Running)
    {
        reason = format!("the run at {} was skipped, because this one goes on", schedule::format(due));
    }
    if state == ServiceState::Stopped {
        let mut messages = entry.instances.iter().map(|instance| &instance.report.message);
        reason.extend(messages.find(|message| message.starts_with(UNWRITTEN)).map(|why| format!("; {why}")));
    }
    let instances: Vec<_> = entry.instances.iter().map(|instance| row(situation, entry, instance)).collect();
    let running = instances.iter().filter(|row| row.is_live && row.report.phase() == Phase::Running).count();
    let is_idle = !situation.is_wanted(entry) || state == ServiceState::Scheduled;
    ServiceStatus {
        name: entry.name.clone(),
        uid: entry.service.uid,
        state: state.into(),
        reason,
        running: running as u32,
        desired: if is_idle { 0 } else { situation.desired(entry) as u32 },
        instances,
        definition: None,
    }
}

/// Removes the runner's messages, which name the program, its directory and its user.
pub fn redact(status: &mut ServiceStatus) {
    for instance in status.instances.iter_mut().filter(|instance| !instance.report.message.is_empty()) {
        let message = std::mem::take(&mut instance.report.message);
        status.reason = status.reason.replace(&message, "its owner sees the details");
    }
}

/// True if the service, or the end of the chain of services that it waits for, is starting or moving.
fn is_on_its_way(situation: &Situation<'_>, name: &str) -> bool {
    let mut next = situation.state.entries.get(name);
    while let Some(entry) = next.filter(|entry| situation.is_wanted(entry)) {
        if explain(situation, entry).0.is_transient() {
            return true;
        }
        next = situation.awaited(entry).and_then(|name| situation.state.entries.get(name));
    }
    false
}

fn row(situation: &Situation<'_>, entry: &Entry, instance: &Instance) -> InstanceStatus {
    let (fate, mut report) = (situation.fate(entry, instance), instance.report.clone());
    if matches!(fate, Fate::Lost | Fate::Unfenced) {
        report.set_phase(Phase::Ended);
        (report.pid, report.message) = (0, "lost with its node".into());
    }
    let node_name = situation.node_name(instance.node);
    InstanceStatus { node: instance.node, node_name, is_live: fate == Fate::Live, report }
}

fn explain<'a>(situation: &Situation<'a>, entry: &'a Entry) -> (ServiceState, String) {
    use ServiceState::{Blocked, Failing, Running, Scheduled, Starting, Stopped, Stopping};
    let (service, live) = (&entry.service, situation.with_fate(entry, Fate::Live));
    let at = |instance: &Instance| situation.node_name(instance.node);
    let is_failing = |instance: &&&Stored<Instance>| {
        let report = &instance.report;
        report.phase() == Phase::Backoff || report.phase() != Phase::Running && report.failures > 1
    };
    if let Some(instance) = situation.outgoing(entry).first() {
        let first = situation.dependents(entry).find(|other| !situation.outgoing(other).is_empty());
        return match first.filter(|_| !instance.must_stop) {
            Some(first) => (Stopping, format!("{} must stop first", first.name)),
            None if instance.report.is_stuck && situation.is_wanted(entry) => {
                (Failing, format!("on {}: {}", at(instance), instance.report.message))
            }
            None => (Stopping, format!("waiting for it to end on {}", at(instance))),
        };
    }
    if let Some(instance) = situation.with_fate(entry, Fate::Unfenced).first() {
        return (Blocked, format!("{} is DOWN, but not yet FENCED", at(instance)));
    }
    if service.is_removed {
        return (Stopping, "it is being removed".into());
    }
    if service.is_stopped {
        return (Stopped, format!("stopped by command; `ssi service start {}` starts it", entry.name));
    }
    if !situation.is_wanted(entry) {
        return (Stopped, format!("not in run level {}", situation.state.settings.level));
    }
    if let Some(instance) = live.iter().find(is_failing) {
        let message = Some(instance.report.message.as_str()).filter(|message| !message.is_empty());
        return (
            Failing,
            format!("on {}: {}", at(instance), message.unwrap_or("it has failed on another node")),
        );
    }
    if let Some(instance) = live.iter().find(|instance| instance.report.phase() != Phase::Running) {
        let message = &instance.report.message;
        let why = if message.is_empty() { String::new() } else { format!(": {message}") };
        return (Starting, format!("not yet ready on {}{why}", at(instance)));
    }
    if situation.missing(entry) == 0 && !live.is_empty() {
        return (Running, String::new());
    }
    // An earlier release may have accepted the schedule.
    if let Some(Err(why)) = service.definition.program.cron.as_deref().map(schedule::check) {
        return (Blocked, format!("its schedule must be corrected: {why}"));
    }
    if let Some(name) = situation.awaited(entry) {
        let what =
            if situation.state.entries.contains_key(name) { "is not running" } else { "does not exist" };
        return (Blocked, format!("it comes after {name}, which {what}"));
    }
    if let Some(other) = situation.displaced(entry) {
        let state = if situation.with_fate(other, Fate::Live).is_empty() { Blocked } else { Starting };
        return (state, format!("{}, of another run level, must stop first", other.name));
    }
    let is_allowed = |node: &&Node| service.definition.allows(node.node_id());
    if !situation.free_nodes(entry).is_empty() {
        let is_cron = service.definition.program.cron.is_some();
        return if is_cron { (Scheduled, String::new()) } else { (Starting, "being placed".into()) };
    }
    if let Some(node) = situation.newcomers().find(is_allowed) {
        return (
            Starting,
            format!("waiting for {} to accept services; an older release never does", node.name),
        );
    }
    let obstacles: Vec<_> =
        situation.view.nodes.iter().filter(is_allowed).map(|node| obstacle(situation, entry, node)).collect();
    let obstacles = if obstacles.is_empty() { "its nodes were removed".into() } else { summarize(obstacles) };
    (Blocked, format!("no node can take it: {obstacles}"))
}

/// Why an allowed node is not free.
pub fn obstacle(situation: &Situation<'_>, entry: &Entry, node: &Node) -> String {
    let why = match situation.state.offer(NodeId(node.id), node.incarnation) {
        _ if node.state() != NodeState::Up => format!("is {}", format!("{:?}", node.state()).to_uppercase()),
        _ if node.drained => "is drained".into(),
        None => "does not accept services yet".into(),
        Some(offer) if offer.is_leaving || situation.is_halted => "is stopping".into(),
        Some(_) if situation.is_too_old(entry, node.node_id()) => "has a release without --type".into(),
        Some(_) => "already runs it".into(),
    };
    format!("{} {why}", node.name)
}

fn summarize(mut parts: Vec<String>) -> String {
    const SHOWN_MAX: usize = 5;
    if parts.len() > SHOWN_MAX {
        let more = parts.split_off(SHOWN_MAX).len();
        parts.push(format!("and {more} more"));
    }
    parts.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::change::{self, Caller};
    use crate::model::{Service, State};
    use crate::wire::Define;
    use crate::{Definition, Program};

    #[test]
    fn a_stored_schedule_that_is_now_refused_blocks_its_service() {
        let (mut records, view) = (records::Records::default(), membership::View::default());
        let program = Program { cron: Some("0 9 15W * *".into()), ..Program::new(vec!["x".into()]) };
        let request =
            Define { services: [("a".into(), Definition::new(program))].into(), may_replace: false };
        let root = Caller { uid: 0, gid: 0, is_administrator: true };
        let defined = change::define(&Situation::new(&State::decode(&records), &view), root, &request, 0);
        records.commit(&defined.unwrap()).unwrap();
        let mut state = State::decode(&records);
        let of =
            |state: &State| status(&Situation::new(state, &view), &state.entries["a"], 0, schedule::next_due);
        assert!(of(&state).reason.starts_with("no node can take it"));
        let mut transaction = records::Transaction::default();
        let loosen = |service: &mut Service| service.definition.program.cron = Some("0 9 15W5 * *".into());
        state.entries["a"].service.update(&mut transaction, loosen);
        records.commit(&transaction).unwrap();
        state = State::decode(&records);
        assert_eq!(of(&state).state(), ServiceState::Blocked);
        assert!(of(&state).reason.starts_with("its schedule must be corrected"));
    }
}
