//! Converts the cluster table and its transitions to admin protocol messages.

use admin::api::state_of;
use admin::wire::{
    ApiNodeState, Change, ChangeCause, FenceResult, IdRange, Node, NodeState, Property, Transition,
    UserLimit, UserShare, View,
};
use base::PidBlock;
use membership::ChangeKind;
use membership::ranges::{RangeGrant, object_ids};

pub fn view(view: &membership::View) -> View {
    let mut nodes: Vec<Node> = view.nodes.iter().map(node).collect();
    nodes.iter_mut().for_each(|node| node.voter = view.voters.contains(&node.id));
    let range = |grant: &RangeGrant, ids: std::ops::Range<u64>| IdRange {
        node: grant.node,
        first: ids.start,
        last: ids.end.saturating_sub(1),
    };
    let pids = |grant: &RangeGrant| {
        let ids = PidBlock(grant.number).ids();
        range(grant, ids.start.into()..ids.end.into())
    };
    View {
        pid_blocks: view.ranges.pids.iter().map(pids).collect(),
        pid_blocks_free: view.pid_blocks_free(),
        object_ranges: view
            .ranges
            .objects
            .iter()
            .map(|grant| range(grant, object_ids(grant.number)))
            .collect(),
        epoch: view.epoch,
        cluster: view.cluster.clone(),
        master: view.master,
        nodes,
        pid_region: view.pid_region,
        voters_wanted: view.voters_wanted,
        mds: view.mds,
        direct_max: view.direct_max(),
        lease_ms: view.timeouts().lease_ms,
        failure_timeout_ms: view.timeouts().failure_ms,
        io_timeout_ms: view.timeouts().io_ms,
        unconfirmed: Vec::new(),
        watched: view.is_watched(),
        user_limits: view.quotas.limits().map(|(uid, processes)| user_limit(view, uid, processes)).collect(),
    }
}

/// The ids of the nodes whose state in the cluster table may be out of date, because there is no quorum to update it.
pub fn unconfirmed(view: &View, local: &membership::Node, status: &membership::Status) -> Vec<u32> {
    let recent = membership::Timings::default().down_after;
    let is_confirmed = |row: &Node| match row.id == local.id {
        true => row.incarnation == local.incarnation,
        false => status.nodes.iter().any(|peer| {
            peer.node.0 == row.id && peer.linked && peer.heartbeat_age.is_some_and(|age| age < recent)
        }),
    };
    let alive = view.nodes.iter().filter(|row| row.state() < admin::wire::NodeState::Down);
    alive.filter(|row| !status.quorum && !is_confirmed(row)).map(|row| row.id).collect()
}

fn user_limit(view: &membership::View, uid: u32, processes: u32) -> UserLimit {
    let shares = view.quotas.shares(uid).map(|(node, processes)| UserShare { node: node.0, processes });
    UserLimit { uid, processes, shares: shares.collect() }
}

/// Converts a node's row in the cluster table to its admin protocol message. The caller sets `voter`.
fn node(row: &membership::Node) -> Node {
    let property = |p: &membership::Property| Property { key: p.key.clone(), value: p.value.clone() };
    Node {
        id: row.id,
        name: row.name.clone(),
        control_address: row.control_address.clone(),
        data_address: row.data_address.clone(),
        arch: row.arch.clone(),
        cpus: row.cpus,
        memory_bytes: row.memory_bytes,
        speed: row.speed,
        state: state(row.state()) as i32,
        incarnation: row.incarnation,
        draining: row.drained,
        voter: false,
        info: row.info.iter().map(property).collect(),
        fencing: row.fencing.as_ref().map(fence_result),
        harmless_ms: row.harmless_ms,
    }
}

fn fence_result(result: &membership::FenceResult) -> FenceResult {
    let membership::FenceResult { life, at_ms, done, by, status, said } = result.clone();
    FenceResult { incarnation: life, at_ms, done, by, status, said }
}

fn state(state: membership::NodeState) -> NodeState {
    match state {
        membership::NodeState::Up => NodeState::Up,
        membership::NodeState::Stalled => NodeState::Stalled,
        membership::NodeState::Down => NodeState::Down,
        membership::NodeState::Fenced => NodeState::Fenced,
    }
}

pub fn transition(step: &membership::Transition) -> Transition {
    let changes = step.changes.iter().map(|change| {
        let state = |row: &Option<membership::Node>| {
            row.as_ref().map_or(ApiNodeState::None, |row| state_of(&node(row)))
        };
        Change {
            node: change.node,
            from: state(&change.before) as i32,
            to: state(&change.after) as i32,
            cause: cause(change.kind()) as i32,
            text: text(step, change),
            name: name(change),
        }
    });
    Transition { number: step.number, at_ms: step.at_ms, changes: changes.collect() }
}

/// The node's name at the time of the change.
fn name(change: &membership::NodeChange) -> String {
    let row = change.before.as_ref().or(change.after.as_ref());
    row.map_or_else(String::new, |row| row.name.clone())
}

fn cause(kind: ChangeKind) -> ChangeCause {
    match kind {
        ChangeKind::Founded | ChangeKind::Joined => ChangeCause::Joined,
        ChangeKind::Up | ChangeKind::Recovered | ChangeKind::Restarted => ChangeCause::Started,
        ChangeKind::Stalled => ChangeCause::Stalled,
        ChangeKind::Down => ChangeCause::Failed,
        ChangeKind::Fenced | ChangeKind::NotFenced => ChangeCause::Fenced,
        ChangeKind::Left => ChangeCause::Left,
        ChangeKind::Removed => ChangeCause::Removed,
        ChangeKind::Renamed => ChangeCause::Renamed,
        ChangeKind::Drained | ChangeKind::Undrained => ChangeCause::Drained,
        ChangeKind::Described => ChangeCause::Described,
        ChangeKind::Voters => ChangeCause::Voters,
        ChangeKind::Master => ChangeCause::Master,
        ChangeKind::Setting
        | ChangeKind::Invited
        | ChangeKind::Revoked
        | ChangeKind::Ranges
        | ChangeKind::Limited
        | ChangeKind::Shared => ChangeCause::Setting,
    }
}

/// Detail text that the cause alone does not give.
fn text(step: &membership::Transition, change: &membership::NodeChange) -> String {
    let said = |word: &str| match change.why.as_str() {
        "" => word.to_owned(),
        why => format!("{word}: {why}"),
    };
    match (change.kind(), &change.before, &change.after, &step.charter_after) {
        (ChangeKind::Renamed, Some(before), Some(after), _) => {
            format!("{} is now {}", before.name, after.name)
        }
        (ChangeKind::Voters, _, _, Some(charter)) => {
            let voters: Vec<String> = charter.voters.iter().map(u32::to_string).collect();
            format!("voters {}", voters.join(", "))
        }
        (ChangeKind::Setting, _, _, Some(charter)) => match change.why.as_str() {
            "timeouts" => charter.timeouts.unwrap_or_default().to_string(),
            "direct" => format!("up to {} nodes the master hears itself", charter.direct_max),
            _ => format!("voters wanted: {}", charter.voters_wanted),
        },
        (
            ChangeKind::Undrained
            | ChangeKind::Founded
            | ChangeKind::Restarted
            | ChangeKind::Invited
            | ChangeKind::Revoked
            | ChangeKind::NotFenced,
            ..,
        ) => said(change.kind().word()),
        _ => change.why.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use membership::Command;

    fn row(id: u32, name: &str, state: membership::NodeState) -> membership::Node {
        let name = name.into();
        membership::Node { id, name, state: state as i32, incarnation: 4, ..Default::default() }
    }

    fn step(before: &membership::View, after: &membership::View, kind: ChangeKind) -> Transition {
        transition(&membership::Transition::between(before, after, kind, "because", 1, 7))
    }

    fn views() -> (membership::View, membership::View) {
        let nodes = vec![row(1, "one", membership::NodeState::Up), row(2, "two", membership::NodeState::Up)];
        let before = membership::View { epoch: 4, nodes, voters: vec![1], ..Default::default() };
        let after = membership::View { epoch: 5, ..before.clone() };
        (before, after)
    }

    #[test]
    fn a_dead_node_is_told_with_its_states_and_why() {
        let (before, mut after) = views();
        after.nodes[1].state = membership::NodeState::Down as i32;
        let told = step(&before, &after, ChangeKind::Down);
        assert_eq!((told.number, told.at_ms, told.changes.len()), (5, 7, 1));
        let change = &told.changes[0];
        assert_eq!((change.node, change.from(), change.to()), (2, ApiNodeState::Up, ApiNodeState::Down));
        assert_eq!((change.cause(), change.text.as_str()), (ChangeCause::Failed, "because"));
    }

    #[test]
    fn a_drained_node_goes_from_up_to_shutdown_and_back() {
        let (before, mut after) = views();
        after.nodes[0].drained = true;
        let told = step(&before, &after, ChangeKind::Drained);
        assert_eq!(
            (told.changes[0].from(), told.changes[0].to()),
            (ApiNodeState::Up, ApiNodeState::Shutdown)
        );
        let told = step(&after, &membership::View { epoch: 5, ..before }, ChangeKind::Undrained);
        assert_eq!(
            (told.changes[0].from(), told.changes[0].to()),
            (ApiNodeState::Shutdown, ApiNodeState::Up)
        );
    }

    #[test]
    fn names_and_voters_are_told_for_people() {
        let (before, mut after) = views();
        after.nodes[0].name = "first".into();
        assert_eq!(step(&before, &after, ChangeKind::Renamed).changes[0].text, "one is now first");
        let (before, mut after) = views();
        after.voters = vec![1, 2];
        let told = step(&before, &after, ChangeKind::Voters);
        assert_eq!(told.changes[0].text, "voters 1, 2");
        assert_eq!((told.changes[0].from(), told.changes[0].to()), (ApiNodeState::None, ApiNodeState::None));
        assert_eq!(view(&after).nodes.iter().filter(|node| node.voter).count(), 2);
    }

    #[test]
    fn what_a_command_does_is_told() {
        let mut table = membership::Table::from_view(views().0);
        let drain = membership::command::Drain { node: 2, drained: true };
        let outcome = table.apply(&Command { at_ms: 9, act: Some(membership::Operation::Drain(drain)) });
        assert_eq!(outcome.refused, "");
        let told = transition(table.transition(5).unwrap());
        assert_eq!((told.changes[0].node, told.changes[0].to()), (2, ApiNodeState::Shutdown));
    }
}
