//! Calls on a process group or on all processes: kill(-G), kill(0), kill(-1), and the priorities of a group or user.
//!
//! ```text
//!  find the members   the group id's origin --shadows in the group--> their runners --...
//!  then in parallel   each of these nodes: its ssi-init signals its members, but no shadow
//! ```
//!
//! No table lists a group's nodes: a remote member has a shadow (a remote task's stand-in on its home node), whose group the kernel knows.
//! Only the descendants of an exited task have none, so if no member is found, every node is queried.
//!
//! Invariant: a process is in one group on one node, and each such pair is signalled once, so each member gets a signal once.

use super::forward::{Backoff, ForwardedCall, UNKNOWN};
use crate::daemon::rpc::raw;
use crate::daemon::runtime::RuntimeState;
use crate::init::Procfs;
use crate::wire::Signal;
use crate::wire::call::{Call, CallId, CallKind, CallResult};
use crate::wire::group::{GroupMember, GroupMembers, GroupQuery};
use crate::wire::peer::RequestBody;
use base::NodeId;
use futures_util::future::join_all;
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};

/// The pseudo group id for all processes of a node.
const ALL_PROCESSES: u32 = 1;

/// A process group on one node.
type NodeGroup = (NodeId, u32);

impl RuntimeState {
    /// True if the local kernel alone can handle a kill(2) of this group (negative) or of all processes (-1).
    pub(crate) fn is_local_only(&self, target: i32) -> bool {
        let (routes, group) = (self.routes(), target.unsigned_abs());
        if group == ALL_PROCESSES {
            return routes.nodes().epoch() != 0
                && routes.seized.is_empty()
                && routes.placeholders.is_empty()
                && routes.nodes().alive().all(|node| node == self.node);
        }
        let Some(procfs) = self.view_procfs() else { return true };
        let is_member = |pid: &u32| procfs.stat(*pid).is_some_and(|stat| stat.group == group);
        let ours = routes.origin(group).is_none_or(|node| node == self.node);
        ours && self.has_local_leader(group) && !routes.seized.keys().any(is_member)
    }

    /// True if the group's leader is a live local process. Without one, members may be on any node.
    fn has_local_leader(&self, group: u32) -> bool {
        let Some(procfs) = self.view_procfs() else { return false };
        let Some(leader) = procfs.stat(group).filter(|leader| leader.group == group && !leader.ended) else {
            return false;
        };
        // To reserve the id of a remote group, `ssi-init` briefly runs a session leader with that pid. The second `stat` covers an
        // exit between the two reads, after which `is_named` is false for that process too.
        let is_real =
            || !procfs.is_named(group, crate::sys::placeholder::NAME) && procfs.stat(group).is_some();
        leader.parent != 1 || leader.session != group || is_real()
    }

    /// True if a shadow of this node is in the group.
    pub(crate) fn has_shadow_in(&self, group: u32) -> bool {
        let Some(procfs) = self.view_procfs() else { return false };
        self.routes().seized.keys().any(|pid| procfs.stat(*pid).is_some_and(|stat| stat.group == group))
    }

    /// kill(2) of a group or of all processes.
    pub(in crate::daemon) async fn kill_many(&self, signal: Signal) -> u32 {
        if !self.has_view().await {
            return raw(UNKNOWN);
        }
        let (group, everybody) = (signal.target.unsigned_abs(), self.on_all_nodes(ALL_PROCESSES));
        if group == ALL_PROCESSES {
            let errno = self.signal_groups(&signal, everybody).await;
            // As in the kernel, kill(-1) does not fail with EPERM.
            return if errno == raw(Errno::PERM) { 0 } else { errno };
        }
        let places = match self.locate_group(group).await {
            Ok(places) => places,
            Err(errno) => return raw(errno),
        };
        let errno = self.signal_groups(&signal, places.clone()).await;
        let is_over = errno != raw(Errno::SRCH)
            && (self.has_local_leader(group) || !self.routes().is_home(signal.target));
        if is_over || self.routes().origin(group).is_none() {
            return errno;
        }
        let rest = self.on_all_nodes(group).difference(&places).copied().collect();
        match self.signal_groups(&signal, rest).await {
            none if none == raw(Errno::SRCH) => errno,
            rest => rest,
        }
    }

    /// getpriority(2) and related calls on a group or a user.
    pub(in crate::daemon) async fn forward_group_call(&self, call: Call) -> CallResult {
        let kind = call.kind();
        if !self.has_view().await {
            return CallResult::failed(raw(UNKNOWN));
        }
        let places = match call.user() {
            Some(user) => self.on_all_nodes(user),
            None => match self.locate_group(call.target().unsigned_abs()).await {
                Ok(places) => places,
                Err(errno) => return CallResult::failed(raw(errno)),
            },
        };
        let replies = places.into_iter().map(|(node, group)| {
            let mut call = call.clone();
            call.aim(group);
            call.id = call.id.map(|id| CallId { part: group, ..id });
            self.forward_to_group(node, ForwardedCall::Call(call))
        });
        combine(kind, join_all(replies).await)
    }

    /// Waits for the first membership view, without which remote members would be missed. False on timeout.
    async fn has_view(&self) -> bool {
        let mut backoff = Backoff::begin();
        while self.routes().nodes().epoch() == 0 {
            if !backoff.pause().await {
                return false;
            }
        }
        true
    }

    fn on_all_nodes(&self, group: u32) -> BTreeSet<NodeGroup> {
        self.routes().nodes().alive().map(|node| (node, group)).collect()
    }

    /// Signals the given groups. Returns `UNKNOWN` if a node did not reply, 0 if any process got the signal, else the first
    /// refusal, else ESRCH.
    async fn signal_groups(&self, signal: &Signal, places: BTreeSet<NodeGroup>) -> u32 {
        let replies = places.into_iter().map(|(node, group)| {
            let call = signal.call.map(|call| CallId { part: group, ..call });
            let target = i32::try_from(group).map_or(i32::MIN, |group| -group);
            self.forward_to_group(node, ForwardedCall::Signal(Signal { target, call, ..signal.clone() }))
        });
        let errnos: Vec<u32> = join_all(replies).await.into_iter().map(|called| called.errno).collect();
        if errnos.contains(&raw(UNKNOWN)) {
            return raw(UNKNOWN);
        }
        let refused = errnos.iter().copied().find(|errno| ![0, raw(Errno::SRCH)].contains(errno));
        if errnos.contains(&0) { 0 } else { refused.unwrap_or(raw(Errno::SRCH)) }
    }

    /// Forwards a call on one node's part of a group.
    async fn forward_to_group(&self, node: NodeId, op: ForwardedCall) -> CallResult {
        if node == self.node {
            self.call_init(op.for_init()).await
        } else {
            let called = self.forward_to(node, op).await;
            // A node that has died meanwhile has no members.
            let has_died = called.errno == raw(UNKNOWN) && !self.routes().nodes().is_alive(node);
            if has_died { CallResult::failed(raw(Errno::SRCH)) } else { called }
        }
    }

    /// The nodes with members of the group, each with the local groups that they are in.
    ///
    /// # Errors
    /// `UNKNOWN`: a live node did not reply.
    async fn locate_group(&self, group: u32) -> Result<BTreeSet<NodeGroup>, Errno> {
        let routes = self.routes();
        let origin = routes.origin(group);
        let mut open: BTreeMap<NodeId, Vec<u32>> = BTreeMap::from([(self.node, Vec::new())]);
        open.extend(origin.filter(|node| routes.nodes().is_alive(*node)).map(|node| (node, Vec::new())));
        let (mut places, mut known) = (BTreeSet::new(), BTreeSet::new());
        while !open.is_empty() {
            let replies = std::mem::take(&mut open).into_iter().map(|(node, tasks)| async move {
                let number = if node == self.node || origin.is_some() { group } else { 0 };
                (node, self.members(node, GroupQuery { number, tasks }).await)
            });
            for (node, members) in join_all(replies).await {
                let members = members?;
                places.extend(members.groups.into_iter().map(|group| (node, group)));
                for member in members.elsewhere {
                    // Each member is queried once, so the search terminates.
                    let node = NodeId(member.node);
                    if routes.nodes().is_alive(node) && known.insert((node, member.pid)) {
                        open.entry(node).or_default().push(member.pid);
                    }
                }
            }
        }
        Ok(places)
    }

    async fn members(&self, node: NodeId, group: GroupQuery) -> Result<GroupMembers, Errno> {
        if node == self.node {
            return Ok(self.members_here(&group));
        }
        match self.request_with_retry(node, RequestBody::Group(group)).await {
            None if self.routes().nodes().is_alive(node) => Err(UNKNOWN),
            reply => Ok(reply.and_then(|reply| reply.members).unwrap_or_default()),
        }
    }

    /// The process group on this home node of task `pid`, if the node that runs the task gave it a group of its own (`StartedTask::alone`).
    pub(in crate::daemon) async fn group_at_home(&self, pid: u32) -> Option<u32> {
        let group = self.view_procfs()?.stat(pid)?.group;
        let node = self.routes().place(pid).filter(|_| group != pid)?;
        let members = self.members(node, GroupQuery { number: 0, tasks: vec![pid] }).await.ok()?;
        members.groups.contains(&pid).then_some(group)
    }

    /// Lists this node's members of a process group.
    pub(in crate::daemon) fn members_here(&self, group: &GroupQuery) -> GroupMembers {
        let (routes, procfs) = (self.routes(), self.view_procfs());
        let group_of = |pid: &u32| procfs.as_ref()?.stat(*pid).map(|stat| stat.group);
        // If a task's parent is a placeholder but its group leader is not, the task has changed its process group itself.
        let group_of_task = |pid: &u32| {
            let stat = procfs.as_ref()?.stat(*pid)?;
            let is_alone = routes.alone.contains(pid) && stat.group == *pid;
            let has_left = routes.is_kin(stat.parent) && !routes.is_kin(stat.group) && !is_alone;
            (!has_left).then_some(stat.group)
        };
        let mut groups: BTreeSet<u32> = group.tasks.iter().filter_map(group_of_task).collect();
        groups.extend(Some(group.number).filter(|number| *number != 0));
        let counts =
            |pid: &u32| *pid == group.number || group_of(pid).is_some_and(|group| groups.contains(&group));
        let away = routes.seized.iter().filter(|(pid, node)| **node != self.node && counts(pid));
        // The remote descendants of an exited local leader have no shadow.
        let left = routes
            .directory
            .group_places(group.number)
            .map(|node| GroupMember { node: node.0, pid: group.number });
        let elsewhere = away.map(|(pid, node)| GroupMember { node: node.0, pid: *pid }).chain(left).collect();
        GroupMembers { groups: groups.into_iter().collect(), elsewhere }
    }

    /// The node view's procfs.
    pub(crate) fn view_procfs(&self) -> Option<Procfs> {
        self.procfs.clone().map(Procfs::new)
    }
}

/// Combines the nodes' results into the result for the whole group.
fn combine(kind: CallKind, parts: Vec<CallResult>) -> CallResult {
    let nobody = raw(Errno::SRCH);
    if let Some(silent) = parts.iter().find(|called| called.errno == raw(UNKNOWN)) {
        return silent.clone();
    }
    let values = parts.iter().filter(|called| called.errno == 0).map(|called| called.value);
    let best = match kind {
        CallKind::Getpriority => values.max(),
        CallKind::IoprioGet => values.min(),
        // A setter fails if it fails for any process.
        _ => match parts.iter().find(|called| ![0, nobody].contains(&called.errno)) {
            Some(failed) => return failed.clone(),
            None => values.max(),
        },
    };
    match best {
        Some(value) => CallResult { value, ..CallResult::default() },
        None => parts
            .into_iter()
            .max_by_key(|called| called.errno != nobody)
            .unwrap_or(CallResult::failed(nobody)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_of_a_group_are_one_answer() {
        const EPERM: u32 = libc::EPERM as u32;
        const ESRCH: u32 = libc::ESRCH as u32;
        let value = |value| CallResult { value, ..CallResult::default() };
        let parts = |parts: &[Result<i64, u32>]| {
            parts.iter().map(|part| part.map_or_else(CallResult::failed, value)).collect::<Vec<_>>()
        };
        for (kind, given, expected) in [
            (CallKind::Getpriority, vec![Ok(15), Ok(20), Err(ESRCH)], value(20)),
            (CallKind::IoprioGet, vec![Ok(16_388), Ok(16_386)], value(16_386)),
            (CallKind::Getpriority, vec![Err(ESRCH), Err(EPERM)], CallResult::failed(EPERM)),
            (CallKind::Setpriority, vec![Ok(0), Err(ESRCH)], value(0)),
            (CallKind::Setpriority, vec![Ok(0), Err(EPERM)], CallResult::failed(EPERM)),
            (CallKind::IoprioSet, vec![Err(ESRCH), Err(ESRCH)], CallResult::failed(ESRCH)),
            (CallKind::IoprioSet, vec![], CallResult::failed(ESRCH)),
        ] {
            assert_eq!(combine(kind, parts(&given)), expected, "{kind:?} {given:?}");
        }
    }
}
