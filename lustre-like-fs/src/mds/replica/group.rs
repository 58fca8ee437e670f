//! The leader keeps the group at its size. It prefers the cluster's voters, so that both have a quorum or lack it together.
//! The operator's choice comes first, and a member that is away keeps its place for the rebuild delay.

use super::RunningMember;
use super::machine::MetadataStateMachine;
use super::position::AppliedPosition;
use crate::mds::leader::{GroupStatus, Leader};
use crate::mds::store::reserve::SpaceBudget;
use crate::model::{Error, NodeRecord};
use crate::rpc::GroupCall;
use crate::rpc::admin::MetadataRole;
use base::NodeId;
use membership::View;
use replog::{DiskId, Voters};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const JOIN_TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum and maximum pause between checks of the group. It doubles while nothing changes.
const PAUSE: [Duration; 2] = [Duration::from_millis(20), Duration::from_secs(5)];
/// While a member has fewer spare bytes, the pause is at most [`LOW_SPACE_PAUSE`].
const LOW_SPACE_BYTES: u64 = 256 << 20;
const LOW_SPACE_PAUSE: Duration = Duration::from_millis(500);

/// A node that should be a member.
#[derive(Clone, Copy, Debug)]
struct MemberCandidate {
    member: replog::Member,
    /// Whether the node has a complete copy of the metadata; `None` if it did not answer.
    has_copy: Option<bool>,
}

/// Maintains the membership of the Raft group until it is dropped.
pub async fn maintain(leader: &Leader, member: &RunningMember) {
    let applied = || AppliedPosition::of(&member.disk).ok().flatten().map(|applied| applied.index);
    let (mut views, mut pause, mut index) = (leader.peers.watch(), PAUSE[0], applied());
    leader.group.lock().leader = Arc::downgrade(&member.reserve);
    let mut absences = BTreeMap::new();
    loop {
        views.mark_unchanged();
        match adjust(leader, member, std::mem::replace(&mut index, applied()), &mut absences).await {
            Ok(true) => pause = PAUSE[0],
            Ok(false) => pause = (pause * 2).min(PAUSE[1]),
            Err(error) => tracing::debug!(%error, "the metadata's group stays as it is for now"),
        }
        if leader.group.lock().spare_bytes.values().any(|spare| *spare < LOW_SPACE_BYTES) {
            pause = pause.min(LOW_SPACE_PAUSE);
        }
        tokio::select! {
            Ok(()) = views.changed() => pause = PAUSE[0],
            () = leader.due.servers_changed.notified() => pause = PAUSE[0],
            () = tokio::time::sleep(pause) => {}
        }
    }
}

/// The nodes that may be members, best first.
fn ranked_nodes(leader: &Leader, view: &View, present: &Voters) -> Result<Vec<NodeId>, Error> {
    leader.namespace(|namespace| {
        let mut ranked = Vec::new();
        for row in view.nodes.iter().filter(|row| !row.is_diskless()) {
            let (node, record) = (row.node_id(), namespace.node(row.node_id()));
            let (is_member, votes) =
                (present.members().iter().any(|member| member.node == node), view.voters.contains(&row.id));
            let keeps_metadata = is_member && !votes && (record.keeps_metadata || !row.is_alive());
            if keeps_metadata != record.keeps_metadata {
                namespace.put_node(node, NodeRecord { keeps_metadata, ..record })?;
            }
            let is_named = namespace.index.storage.metadata_nodes.contains(&row.id);
            ranked.extend(
                (!record.draining).then_some((Reverse((is_named, votes || keeps_metadata, is_member)), node)),
            );
        }
        ranked.sort();
        Ok(ranked.into_iter().map(|(_, node)| node).collect())
    })
}

/// True if it changed the group. A copy counts if it has reached `index`, where the leader was at its last look: an older one
/// may be about to be fetched again. `absences` has the time at which each member was first missed.
async fn adjust(
    leader: &Leader,
    member: &RunningMember,
    index: Option<u64>,
    absences: &mut BTreeMap<NodeId, Instant>,
) -> Result<bool, Error> {
    let (view, present) = (leader.peers.view(), member.log.voters().borrow().clone());
    let settings = leader.index(|index| index.settings)?;
    let (size, nodes) = (settings.metadata_copies() as usize, ranked_nodes(leader, &view, &present)?);
    let known = |node| present.members().into_iter().find(|member| member.node == node);
    let is_alive = |node| view.node(node).is_some_and(|row| row.is_alive());
    absences.retain(|node, _| !is_alive(*node));
    let (mut chosen, mut spare_bytes, written) = (Vec::new(), BTreeMap::new(), member.disk.written_bytes());
    let mut refusing = Vec::new();
    for &node in &nodes {
        if chosen.len() == size {
            break;
        }
        if !is_alive(node) {
            let is_expected = |_: &replog::Member| {
                absences.entry(node).or_insert_with(Instant::now).elapsed().as_secs()
                    < settings.rebuild_delay_s().into()
            };
            chosen.extend(
                known(node).filter(is_expected).map(|member| MemberCandidate { member, has_copy: None }),
            );
            continue;
        }
        // A member that is slow or behind has yet to store what was written since its last report.
        let expected = leader.group.lock().expected_spare(node, written);
        match leader.peers.group(node, GroupCall::Join(member.generation), JOIN_TIMEOUT).await {
            Ok(reply) if is_beyond_log(member, reply.index).await? => {
                tracing::error!(%node, "its metadata has changes that the group has lost");
                let _ = leader.peers.group(node, GroupCall::Diverged(member.generation), JOIN_TIMEOUT).await;
            }
            Ok(reply) => {
                let most = expected.filter(|_| reply.index < index).unwrap_or(u64::MAX);
                spare_bytes.extend(reply.index.and(reply.spare_bytes).map(|spare| (node, spare.min(most))));
                chosen.extend(reply.disk.try_into().ok().map(|disk| MemberCandidate {
                    member: replog::Member { node, disk: DiskId(u128::from_le_bytes(disk)) },
                    has_copy: Some(reply.index.is_some() && reply.index >= index),
                }));
            }
            // The node's store is out of service.
            Err(Error::Errno(_)) => refusing.push(node),
            Err(_) => {
                spare_bytes.extend(expected.map(|spare| (node, spare)));
                chosen.extend(known(node).map(|member| MemberCandidate { member, has_copy: None }))
            }
        }
    }
    chosen.sort_by_key(|chosen| !is_alive(chosen.member.node));
    // Keep a current voter unless another node can replace it.
    for &member in present.voters.iter().filter(|member| nodes.contains(&member.node)) {
        if chosen.len() < size && chosen.iter().all(|other| other.member.node != member.node) {
            chosen.push(MemberCandidate { member, has_copy: None });
        }
    }
    let wanted = next_voters(&present, &chosen);
    let copies = chosen.iter().filter(|chosen| chosen.has_copy == Some(true)).count();
    *leader.group.lock() = GroupStatus {
        roles: roles(&present, &chosen, leader.peers.local()),
        refusing,
        is_complete: wanted == present && copies == size.min(nodes.len()),
        is_settled: wanted == present && chosen.iter().all(|chosen| chosen.has_copy != Some(false)),
        epoch: view.epoch,
        budget: spare_bytes.values().min().map(|spare| SpaceBudget::new(*spare, written)),
        spare_bytes,
        written,
        leader: Arc::downgrade(&member.reserve),
        ample_at: None,
    };
    if wanted == present {
        return Ok(false);
    }
    tracing::info!(voters = ?wanted.voters, learners = ?wanted.learners, "changing the metadata's group");
    member.log.change_voters(wanted.voters, wanted.learners).await.map_err(|_| Error::Stopped)?;
    Ok(true)
}

/// Whether another member has `applied` entries that this leader's log lacks. A leader has all committed entries, unless a voter
/// was rolled back before its election.
async fn is_beyond_log(leader: &RunningMember, applied: Option<u64>) -> Result<bool, Error> {
    let is_ahead = |own: Option<u64>| applied > own;
    // The read confirms that this node still leads, and waits for all committed entries.
    Ok(is_ahead(AppliedPosition::of(&leader.disk)?.map(|own| own.index))
        && is_ahead(leader.log.read(MetadataStateMachine::index).await.map_err(|_| Error::Stopped)?))
}

/// The group's next configuration. The largest odd prefix of `chosen` are voters; a new voter is a learner until it has its copy.
fn next_voters(present: &Voters, chosen: &[MemberCandidate]) -> Voters {
    let voting = &chosen[..chosen.len() - usize::from(!chosen.is_empty() && chosen.len().is_multiple_of(2))];
    let is_ready =
        |chosen: &MemberCandidate| chosen.has_copy == Some(true) || present.is_voter(chosen.member);
    let copies = voting.iter().filter(|chosen| chosen.has_copy == Some(true)).count();
    let voters: BTreeSet<_> = match voting.iter().all(is_ready) && 2 * copies > voting.len() {
        true => voting.iter().map(|chosen| chosen.member).collect(),
        false => present.voters.clone(),
    };
    let learners =
        chosen.iter().map(|chosen| chosen.member).filter(|member| !voters.contains(member)).collect();
    Voters { voters, learners, ..Voters::default() }
}

fn roles(present: &Voters, chosen: &[MemberCandidate], leader: NodeId) -> BTreeMap<NodeId, MetadataRole> {
    let mut roles: BTreeMap<_, _> =
        present.members().into_iter().map(|member| (member.node, MetadataRole::Unreachable)).collect();
    for MemberCandidate { member, has_copy } in chosen {
        let role = match has_copy {
            None => MetadataRole::Unreachable,
            Some(false) => MetadataRole::Copying,
            Some(true) if present.is_voter(*member) => MetadataRole::Follower,
            Some(true) => MetadataRole::Learner,
        };
        roles.insert(member.node, role);
    }
    roles.insert(leader, MetadataRole::Leader);
    roles
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_votes_only_with_a_copy_and_in_an_odd_group_that_has_a_quorum() {
        let member = |node| replog::Member { node: NodeId(node), disk: DiskId(1) };
        let next = |present: &[u32], chosen: &[(u32, Option<bool>)]| {
            let chosen: Vec<_> = chosen
                .iter()
                .map(|&(node, has_copy)| MemberCandidate { member: member(node), has_copy })
                .collect();
            let next = next_voters(&Voters::of(present.iter().copied().map(member)), &chosen);
            [next.voters, next.learners].map(|set| set.iter().map(|member| member.node.0).collect::<Vec<_>>())
        };
        let (ready, copying) = (Some(true), Some(false));
        assert_eq!(next(&[1], &[(1, ready), (2, ready)]), [vec![1], vec![2]]);
        assert_eq!(next(&[1], &[(1, ready), (2, ready), (3, copying)]), [vec![1], vec![2, 3]]);
        assert_eq!(next(&[1], &[(1, ready), (2, ready), (3, ready)]), [vec![1, 2, 3], vec![]]);
        assert_eq!(next(&[1, 2, 3], &[(2, ready), (3, ready), (1, None)]), [vec![1, 2, 3], vec![]]);
        assert_eq!(next(&[1, 2, 3], &[(2, ready), (3, ready), (4, ready)]), [vec![2, 3, 4], vec![]]);
        assert_eq!(next(&[1, 2, 3], &[(2, None), (3, ready)]), [vec![1, 2, 3], vec![]]);
        assert_eq!(next(&[1, 2, 3], &[(3, copying)]), [vec![1, 2, 3], vec![]]);
        assert_eq!(next(&[1], &[]), [vec![1], vec![]]);
    }
}
