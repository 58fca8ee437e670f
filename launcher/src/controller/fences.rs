//! Gathers the nodes' contributions to fences. Pure.

use crate::protocol::{FENCE_BYTES_MAX, Fence};
use bytes::Bytes;
use std::collections::{BTreeMap, HashMap, VecDeque};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("a fence names rank {0}, which does not exist")]
    NoSuchRank(u32),
    #[error("a fence carries more than {FENCE_BYTES_MAX} bytes")]
    TooLarge,
}

/// What each participating node has sent, oldest first.
type Contributions = BTreeMap<u32, VecDeque<Bytes>>;

#[derive(Default)]
pub struct Fences {
    open: HashMap<(bool, Vec<u32>), Contributions>,
    pub completed: u64,
}

impl Fences {
    /// Takes a node's part. With the last one, returns the whole and the nodes that wait for it.
    pub fn contribute(
        &mut self,
        node: u32,
        part: Fence,
        placement: &[u32],
    ) -> Result<Option<(Fence, Vec<u32>)>, Error> {
        if let Some(rank) = part.ranks.iter().find(|rank| **rank as usize >= placement.len()) {
            return Err(Error::NoSuchRank(*rank));
        }
        let key = (part.pmix, part.ranks.clone());
        let nodes = self.open.entry(key.clone()).or_insert_with(|| match &part.ranks[..] {
            [] => placement.iter().map(|node| (*node, VecDeque::new())).collect(),
            ranks => ranks.iter().map(|rank| (placement[*rank as usize], VecDeque::new())).collect(),
        });
        nodes.entry(node).or_default().push_back(part.data);
        if nodes.values().any(VecDeque::is_empty) {
            return Ok(None);
        }
        let parts: Vec<Bytes> = nodes.values_mut().filter_map(VecDeque::pop_front).collect();
        if parts.iter().map(Bytes::len).sum::<usize>() > FENCE_BYTES_MAX {
            return Err(Error::TooLarge);
        }
        let waiting = nodes.keys().copied().collect();
        if nodes.values().all(VecDeque::is_empty) {
            self.open.remove(&key);
        }
        self.completed += 1;
        Ok(Some((Fence { data: parts.concat().into(), ..part }, waiting)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fences_wait_for_their_own_nodes_and_keep_their_order() {
        let mut fences = Fences::default();
        let mut send = |node, ranks: &[u32], data: &'static str| {
            let part = Fence { pmix: true, ranks: ranks.into(), data: data.into() };
            fences.contribute(node, part, &[0, 0, 1, 2]).unwrap().map(|(fence, nodes)| (fence.data, nodes))
        };
        assert_eq!(
            [send(0, &[], "a"), send(0, &[], "next"), send(2, &[1, 3], "y"), send(2, &[], "c")],
            [const { None }; 4]
        );
        assert_eq!(send(0, &[1, 3], "x"), Some(("xy".into(), vec![0, 2])));
        assert_eq!(send(1, &[], "b"), Some(("abc".into(), vec![0, 1, 2])));
    }
}
