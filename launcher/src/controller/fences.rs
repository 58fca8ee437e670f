//! Gathers the agents' contributions to fences. Pure.

use super::worlds::{NoSuchRank, Worlds};
use crate::protocol::{CollectiveKind, FENCE_BYTES_MAX, Fence, WorldRank};
use bytes::Bytes;
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, VecDeque};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("a fence cannot complete: {0}")]
    NoSuchRank(#[from] NoSuchRank),
    #[error("a fence carries more than {FENCE_BYTES_MAX} bytes")]
    TooLarge,
}

/// What each participating agent has sent, oldest first.
type Contributions = BTreeMap<u32, VecDeque<Bytes>>;

#[derive(Default)]
pub struct FenceTracker {
    /// The incomplete fences, keyed by [`Fence::identity`] with the members filled in.
    open: HashMap<Fence, Contributions>,
    pub completed: u64,
    groups: u64,
}

impl FenceTracker {
    pub fn has_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Records an agent's contribution to a fence. After the last one, returns the completed fence and the agents that
    /// wait for it.
    pub fn contribute(
        &mut self,
        agent: u32,
        world: u32,
        part: Fence,
        worlds: &Worlds,
    ) -> Result<Option<(Fence, Vec<u32>)>, Error> {
        let mut key = part.identity();
        if key.members.is_empty() {
            key.members.push(WorldRank { world, rank: WorldRank::ALL }.pack());
        }
        let agents = match self.open.entry(key.clone()) {
            Entry::Occupied(open) => open.into_mut(),
            Entry::Vacant(new) => {
                let agents = worlds.agents_of(key.members.iter().copied().map(WorldRank::unpack))?;
                new.insert(agents.into_iter().map(|agent| (agent, VecDeque::new())).collect())
            }
        };
        agents.entry(agent).or_default().push_back(part.data.clone());
        if agents.values().any(VecDeque::is_empty) {
            return Ok(None);
        }
        let parts: Vec<Bytes> = agents.values_mut().filter_map(VecDeque::pop_front).collect();
        if parts.iter().map(Bytes::len).sum::<usize>() > FENCE_BYTES_MAX {
            return Err(Error::TooLarge);
        }
        let waiting = agents.keys().copied().collect();
        if agents.values().all(VecDeque::is_empty) {
            self.open.remove(&key);
        }
        self.completed += 1;
        let mut whole = Fence { data: parts.concat().into(), ..part };
        if whole.kind() == CollectiveKind::GroupConstruct {
            // Group context ids count down from the maximum, as in Open MPI's own launcher, because the library uses
            // small ids itself.
            whole.context = u64::from(u32::MAX) - self.groups;
            self.groups += 1;
        }
        Ok(Some((whole, waiting)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::{LaunchPlan, PlanNode};

    /// World 0 has four ranks on the agents 0 to 2, and world 1 has two on the agents 3 and 4.
    fn worlds() -> Worlds {
        let mut worlds = Worlds::default();
        for (placement, nodes, first_agent) in [(vec![0, 0, 1, 2], 3, 0), (vec![0, 1], 2, 3)] {
            worlds.add(
                &LaunchPlan { placement, nodes: vec![PlanNode::default(); nodes], ..LaunchPlan::default() },
                first_agent,
            );
        }
        worlds
    }

    #[test]
    fn fences_wait_for_their_own_agents_and_keep_their_order() {
        let (mut fences, worlds) = (FenceTracker::default(), worlds());
        let mut send = |agent, members: &[u64], data: &'static str| {
            let part = Fence { pmix: true, members: members.into(), data: data.into(), ..Fence::default() };
            fences
                .contribute(agent, agent / 3, part, &worlds)
                .unwrap()
                .map(|(fence, agents)| (fence.data, agents))
        };
        assert_eq!(
            [
                send(0, &[], "a"),
                send(0, &[], "next"),
                send(2, &[1, 3], "y"),
                send(2, &[], "c"),
                send(3, &[], "k")
            ],
            [const { None }; 5]
        );
        assert_eq!(send(0, &[1, 3], "x"), Some(("xy".into(), vec![0, 2])));
        assert_eq!(send(1, &[], "b"), Some(("abc".into(), vec![0, 1, 2])));
        let both = [2, WorldRank { world: 1, rank: WorldRank::ALL }.pack()];
        assert_eq!([send(1, &both, "p"), send(3, &both, "q")], [None, None]);
        assert_eq!(send(4, &both, "r"), Some(("pqr".into(), vec![1, 3, 4])));
        assert_eq!(send(4, &[], "l"), Some(("kl".into(), vec![3, 4])));
    }

    #[test]
    fn groups_of_the_same_ranks_stay_apart_and_get_different_ids() {
        let (mut fences, worlds) = (FenceTracker::default(), worlds());
        let mut send = |agent, group: &str| {
            let part = Fence {
                kind: CollectiveKind::GroupConstruct.into(),
                group: group.into(),
                ..Fence::default()
            };
            fences.contribute(agent, 1, part, &worlds).unwrap().map(|(fence, _)| fence.context)
        };
        assert_eq!([send(3, "a"), send(4, "b")], [None, None]);
        assert_eq!([send(4, "a"), send(3, "b")], [Some(0xffff_ffff), Some(0xffff_fffe)]);
    }
}
