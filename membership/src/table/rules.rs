//! The operations on the cluster table: one function each, on the draft of the next view.
//!
//! Invariants: node ids increase and are never reused; names are unique; a DOWN incarnation never returns, only a later one of
//! the same node. After a refusal the draft must be discarded.

use crate::command::{DaemonRun, FenceReport, NodeIncarnation, TokenJoin};
use crate::observers::timings::{DIRECT_MAX, DIRECT_MAX_RANGE};
use crate::quota::ProcessLimits;
use crate::ranges::{IdRangeTable, RangeGrant};
use crate::token::{MachineId, Ticket, TicketId, Tickets, TokenError};
use crate::transition::shortened;
use crate::wire::{FenceResult, Node, NodeState, Property, View};
use base::NodeId;
use base::limits::NODES_MAX;
use prost::Message as _;

#[doc(hidden)]
pub use crate::compat::table_rules::*;

/// The desired number of voters in a new cluster.
pub const VOTERS_WANTED: u32 = 3;
/// The maximum number of properties of a node.
pub const INFO_MAX: usize = 32;
/// The maximum size of a property's value, in bytes.
pub const INFO_BYTES_MAX: usize = 256;
/// The maximum size of a node's name, in bytes.
pub const NAME_BYTES_MAX: usize = 63;

/// The first view of a new cluster: `first` is node 1, and DOWN until its `ssid` sends a hello.
pub fn initial_view(cluster: &str, first: &Node, pid_region: u32) -> View {
    // Incarnation 1 is a placeholder that has already ended: the node may vote, and its first real incarnation is later.
    let row = Node { id: 1, state: NodeState::Down as i32, incarnation: 1, ..first.clone() };
    View {
        epoch: 1,
        cluster: cluster.into(),
        master: 1,
        nodes: vec![row],
        pid_region,
        mds: 1,
        last_id: 1,
        voters: vec![1],
        voters_wanted: VOTERS_WANTED,
        era: 1,
        direct_max: DIRECT_MAX,
        tickets: Tickets::default(),
        // The metadata server allocates object ids from range 0.
        ranges: IdRangeTable { pids: Vec::new(), objects: vec![RangeGrant { number: 0, node: 1 }] },
        quotas: ProcessLimits::default(),
        timeouts: None,
    }
}

/// Adds a machine to the table, DOWN until it sends a hello. A known name keeps its id, and the record of how its last
/// incarnation ended: one that was fenced, or left, need not be fenced again while the machine joins.
///
/// # Errors
/// The reason for the refusal, for the user.
pub fn join(view: &mut View, wanted: &Node) -> Result<NodeId, String> {
    check_row(wanted)?;
    if let Some(other) =
        view.nodes.iter().find(|n| n.name != wanted.name && n.is_alive() && clashes(n, wanted))
    {
        return Err(format!(
            "node {} ({}) already has the address {}",
            other.id, other.name, other.control_address
        ));
    }
    if let Some(known) = view.nodes.iter_mut().find(|node| node.name == wanted.name) {
        if known.is_alive() {
            return Err(format!("the name {} is in use by node {}, which is alive", known.name, known.id));
        }
        *known = Node {
            id: known.id,
            state: known.state,
            incarnation: known.incarnation,
            left: known.left,
            harmless_ms: known.harmless_ms,
            drained: known.drained,
            info: known.info.clone(),
            fencing: known.fencing.clone(),
            ..wanted.clone()
        };
        return Ok(known.node_id());
    }
    let highest = view.nodes.iter().map(|node| node.id).max().unwrap_or(0).max(view.last_id);
    let id = NodeId(highest + 1);
    if id > view.regions().node_max() || view.nodes.len() >= NODES_MAX {
        let most = view.regions().node_max().0.min(NODES_MAX as u32);
        return Err(format!(
            "the cluster is full: with home regions of {} pids it has at most {most} nodes",
            view.pid_region
        ));
    }
    let home = view.regions().home(id);
    if view.ranges.touches(&home) {
        return Err(format!(
            "the pids of node {id} ({}-{}) were given to other nodes as spare blocks: the cluster is full until they give them back",
            home.start,
            home.end - 1
        ));
    }
    view.last_id = id.0;
    let row =
        Node { id: id.0, state: NodeState::Down as i32, incarnation: 0, fencing: None, ..wanted.clone() };
    view.nodes.push(row);
    Ok(id)
}

/// Adds a ticket at `now` (seconds since 1970).
///
/// # Errors
/// The reason for the refusal.
pub fn add_ticket(view: &mut View, ticket: &Ticket, now: u64) -> Result<TicketId, String> {
    let ticket = Ticket { used: Vec::new(), ..ticket.clone() };
    let id = ticket.ticket_id().ok_or("a ticket id must have 16 bytes")?;
    view.tickets.add(ticket, now).map_err(|error| error.to_string())?;
    Ok(id)
}

/// Revokes a ticket, used or not.
///
/// # Errors
/// The reason for the refusal.
pub fn revoke(view: &mut View, id: &[u8]) -> Result<TicketId, String> {
    let id = TicketId::read(id).ok_or("a ticket id must have 16 bytes")?;
    if view.tickets.revoke(id) { Ok(id) } else { Err(TokenError::Unknown(id).to_string()) }
}

/// Adds a machine that has a ticket, and spends one use. A machine that already joined with this ticket gets its existing node
/// id.
///
/// # Errors
/// The reason for the refusal, for the user.
pub fn join_with_ticket(view: &mut View, enter: &TokenJoin, now: u64) -> Result<NodeId, String> {
    let id = TicketId::read(&enter.ticket).ok_or("a ticket id must have 16 bytes")?;
    let machine: MachineId =
        enter.machine.as_slice().try_into().map_err(|_| "a machine id must have 16 bytes")?;
    let wanted = Node::decode(enter.row.as_slice()).map_err(|error| format!("its row: {error}"))?;
    match view.tickets.admits(id, &machine, now).map_err(|error| error.to_string())? {
        Some(node) if view.node(NodeId(node)).is_some() => Ok(NodeId(node)),
        Some(node) => Err(format!("this machine joined as node {node}, which has since been removed")),
        None => {
            let node = join(view, &wanted)?;
            view.tickets.spend(id, &machine, node.0).map_err(|error| error.to_string())?;
            view.tickets.forget_expired(now);
            Ok(node)
        }
    }
}

/// Permanently removes a node from the table.
///
/// # Errors
/// The reason for the refusal.
pub fn remove(view: &mut View, id: NodeId) -> Result<(), String> {
    let node = view.node(id).ok_or_else(|| format!("there is no node {id}"))?;
    if node.is_alive() {
        return Err(format!(
            "node {id} ({}) is {:?}: only a node that is DOWN can be removed",
            node.name,
            node.state()
        ));
    }
    if view.voters.contains(&id.0) {
        return Err(format!(
            "node {id} ({}) is a voter: replace it first (`ssi cluster voters --replace`)",
            node.name
        ));
    }
    view.nodes.retain(|node| node.id != id.0);
    Ok(())
}

/// Ends an incarnation at its own request. Does nothing if it has already ended.
pub fn leave(view: &mut View, incarnation: NodeIncarnation) {
    let row =
        view.nodes.iter_mut().find(|row| row.id == incarnation.node && row.incarnation == incarnation.life);
    if let Some(row) = row.filter(|row| row.is_alive()) {
        (row.state, row.left) = (NodeState::Down as i32, true);
    }
}

/// Records the result of fencing a DOWN incarnation, and marks it FENCED on success. A repeated failure changes nothing.
pub fn fenced(view: &mut View, fenced: &FenceReport, at_ms: u64) {
    let incarnation = fenced.life.unwrap_or_default();
    let down = |row: &&mut Node| {
        row.id == incarnation.node && row.incarnation == incarnation.life && row.state() == NodeState::Down
    };
    let Some(row) = view.nodes.iter_mut().find(down) else { return };
    let FenceReport { done, by, status, said, .. } = fenced.clone();
    let (by, said) = (shortened(&by).to_owned(), shortened(&said).to_owned());
    let result = FenceResult { life: incarnation.life, at_ms, done, by, status, said };
    let known = row.fencing.as_ref().is_some_and(|known| FenceResult { at_ms, ..known.clone() } == result);
    if !known {
        row.fencing = Some(result);
    }
    if done {
        row.state = NodeState::Fenced as i32;
    }
}

/// The row of a node's new incarnation: UP, and otherwise as its hello describes it.
pub fn row_after_hello(row: &Node, hello: &Node) -> Node {
    Node {
        id: row.id,
        name: row.name.clone(),
        state: NodeState::Up as i32,
        drained: row.drained,
        info: row.info.clone(),
        fencing: row.fencing.clone(),
        left: false,
        ..hello.clone()
    }
}

/// Starts a later incarnation of a node whose previous one has ended.
///
/// # Errors
/// The reason for the refusal.
pub fn start_incarnation(view: &mut View, hello: &Node) -> Result<(), String> {
    check_row(hello)?;
    let row = view.nodes.iter_mut().find(|row| row.id == hello.id);
    let row = row.ok_or_else(|| format!("there is no node {}", hello.id))?;
    if !row.is_alive() && hello.incarnation > row.incarnation {
        *row = row_after_hello(row, hello);
    }
    Ok(())
}

/// Sets the state of each listed incarnation that is in one of the states `from`.
pub fn set_states(view: &mut View, incarnations: &[NodeIncarnation], from: &[NodeState], to: NodeState) {
    for row in &mut view.nodes {
        let named = incarnations
            .iter()
            .any(|incarnation| incarnation.node == row.id && incarnation.life == row.incarnation);
        if named && from.contains(&row.state()) {
            row.state = to as i32;
        }
    }
}

/// Records the current `ssid` run of each listed incarnation that is alive.
pub fn set_runs(view: &mut View, runs: &[DaemonRun]) {
    for row in view.nodes.iter_mut().filter(|row| row.is_alive()) {
        let is_its = |run: &&DaemonRun| run.life.node == row.id && run.life.life == row.incarnation;
        if let Some(run) = runs.iter().find(is_its) {
            (row.daemon, row.lock_version) = (run.daemon, run.lock_version);
        }
    }
}

/// Describes a fencing result, for operators.
pub fn describe_fence_result(fenced: &FenceReport) -> String {
    let FenceReport { by, said, status, .. } = fenced;
    let status = status.map_or_else(String::new, |status| format!(", exit code {status}"));
    if said.is_empty() { format!("by {by}{status}") } else { format!("by {by}{status}: {said}") }
}

/// Renames a node.
///
/// # Errors
/// The reason for the refusal.
pub fn rename(view: &mut View, id: NodeId, name: &str) -> Result<(), String> {
    check_name(name)?;
    if let Some(other) = view.nodes.iter().find(|row| row.name == name && row.id != id.0) {
        return Err(format!("the name {name} is in use by node {}", other.id));
    }
    row(view, id)?.name = name.to_owned();
    Ok(())
}

/// Drains or undrains a node.
///
/// # Errors
/// There is no such node.
pub fn drain(view: &mut View, id: NodeId, drained: bool) -> Result<(), String> {
    row(view, id)?.drained = drained;
    Ok(())
}

/// Sets a node's property. An empty value removes the key.
///
/// # Errors
/// The reason for the refusal.
pub fn set_property(view: &mut View, id: NodeId, property: &Property) -> Result<(), String> {
    let Property { key, value } = property;
    if key.is_empty() || key.len() > NAME_BYTES_MAX || value.len() > INFO_BYTES_MAX {
        return Err(format!(
            "a property needs a key of 1 to {NAME_BYTES_MAX} bytes and a value of at most {INFO_BYTES_MAX}"
        ));
    }
    let info = &mut row(view, id)?.info;
    info.retain(|known| known.key != *key);
    if !value.is_empty() {
        if info.len() >= INFO_MAX {
            return Err(format!("node {id} already has the maximum of {INFO_MAX} properties"));
        }
        info.push(property.clone());
        info.sort_by(|one, other| one.key.cmp(&other.key));
    }
    Ok(())
}

/// Sets the desired number of voters.
///
/// # Errors
/// The number is not 1, 3, 5 or 7.
pub fn want_voters(view: &mut View, wanted: u32) -> Result<(), String> {
    if ![1, 3, 5, 7].contains(&wanted) {
        return Err(format!("{wanted} voters: the count must be 1, 3, 5 or 7"));
    }
    view.voters_wanted = wanted;
    Ok(())
}

/// Sets the largest cluster size that uses direct mode.
///
/// # Errors
/// The size is out of range.
pub fn set_direct_max(view: &mut View, most: u32) -> Result<(), String> {
    if !DIRECT_MAX_RANGE.contains(&most) {
        let (least, largest) = (DIRECT_MAX_RANGE.start(), DIRECT_MAX_RANGE.end());
        return Err(format!("{most} directly monitored nodes: the count must be {least} to {largest}"));
    }
    view.direct_max = most;
    Ok(())
}

fn row(view: &mut View, id: NodeId) -> Result<&mut Node, String> {
    view.nodes.iter_mut().find(|row| row.id == id.0).ok_or_else(|| format!("there is no node {id}"))
}

fn clashes(one: &Node, other: &Node) -> bool {
    one.control_address == other.control_address || one.data_address == other.data_address
}

/// Validates the row that a machine requests.
///
/// # Errors
/// A description of what is wrong with it.
pub fn check_row(row: &Node) -> Result<(), String> {
    check_name(&row.name)?;
    if row.control_addr().is_none() || row.data_addr().is_none() {
        return Err(format!("{:?} or {:?} is not a valid ip:port", row.control_address, row.data_address));
    }
    if row.cpus == 0 {
        return Err("a node needs at least one core".into());
    }
    Ok(())
}

fn check_name(name: &str) -> Result<(), String> {
    let letters = name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
    if name.is_empty() || name.len() > NAME_BYTES_MAX || !letters || name.starts_with('-') {
        return Err(format!(
            "invalid node name {name:?}: use letters, digits, '.', '_', '-', at most {NAME_BYTES_MAX}"
        ));
    }
    if name.chars().all(|c| c.is_ascii_digit()) {
        return Err(format!("invalid node name {name:?}: it would be read as a node number"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(name: &str, port: u16) -> Node {
        Node {
            name: name.into(),
            control_address: format!("127.0.0.1:{port}"),
            data_address: format!("127.0.0.1:{}", port + 1),
            cpus: 2,
            ..Node::default()
        }
    }

    #[test]
    fn ids_go_up_and_are_not_used_twice() {
        let mut view = initial_view("blue", &machine("one", 10), 16_384);
        assert_eq!(join(&mut view, &machine("two", 20)), Ok(NodeId(2)));
        assert_eq!(join(&mut view, &machine("three", 30)), Ok(NodeId(3)));
        remove(&mut view, NodeId(3)).unwrap();
        assert_eq!(join(&mut view, &machine("four", 30)), Ok(NodeId(4)));
    }

    #[test]
    fn a_name_keeps_its_id_and_cannot_be_taken_from_a_live_node() {
        let mut view = initial_view("blue", &machine("one", 10), 16_384);
        join(&mut view, &machine("two", 20)).unwrap();
        assert_eq!(join(&mut view, &machine("two", 40)), Ok(NodeId(2)));
        view.nodes[1].state = NodeState::Up as i32;
        assert!(join(&mut view, &machine("two", 50)).unwrap_err().contains("in use by node 2"));
        assert!(join(&mut view, &machine("other", 40)).unwrap_err().contains("already has the address"));
        assert!(remove(&mut view, NodeId(2)).unwrap_err().contains("only a node that is DOWN"));
    }

    #[test]
    fn a_machine_that_joins_again_bears_how_its_last_life_ended() {
        let mut view = initial_view("blue", &machine("one", 10), 16_384);
        join(&mut view, &machine("two", 20)).unwrap();
        let ended = |state: NodeState, left: bool| Node {
            state: state as i32,
            incarnation: 70,
            harmless_ms: 9,
            left,
            ..view.nodes[1].clone()
        };
        for last in
            [ended(NodeState::Fenced, false), ended(NodeState::Down, true), ended(NodeState::Down, false)]
        {
            let mut view = View { nodes: vec![view.nodes[0].clone(), last.clone()], ..view.clone() };
            assert_eq!(join(&mut view, &machine("two", 40)), Ok(NodeId(2)));
            let moved = machine("two", 40);
            let (control_address, data_address) = (moved.control_address, moved.data_address);
            assert_eq!(view.nodes[1], Node { control_address, data_address, ..last });
        }
    }

    #[test]
    fn a_full_cluster_says_so() {
        let mut view = initial_view("blue", &machine("one", 10), 1 << 20);
        join(&mut view, &machine("two", 20)).unwrap();
        join(&mut view, &machine("three", 30)).unwrap();
        assert!(join(&mut view, &machine("four", 40)).unwrap_err().contains("at most 3 nodes"));
    }

    #[test]
    fn bad_rows_are_named() {
        for (name, why) in [
            ("", "invalid node name"),
            ("12", "number"),
            ("a b", "invalid node name"),
            ("-x", "invalid node name"),
        ] {
            assert!(check_row(&machine(name, 10)).unwrap_err().contains(why), "{name}");
        }
        assert!(check_row(&Node { control_address: "x".into(), ..machine("a", 1) }).is_err());
        assert!(check_row(&Node { cpus: 0, ..machine("a", 1) }).is_err());
    }
}
