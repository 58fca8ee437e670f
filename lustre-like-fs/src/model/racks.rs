//! Which nodes fail together, by their property `rack`. Pure.

use base::NodeId;
use membership::View;
use std::collections::BTreeMap;

/// Maps each node that has a rack to the first node in that rack. A node without a rack shares it with no other.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Racks {
    #[prost(btree_map = "uint32, uint32", tag = "1")]
    pub first: BTreeMap<u32, u32>,
}

impl Racks {
    pub fn of(view: &View) -> Racks {
        let mut names: BTreeMap<&str, u32> = BTreeMap::new();
        let first = view.nodes.iter().filter_map(|node| {
            let rack =
                node.info.iter().find(|property| property.key == "rack" && !property.value.is_empty())?;
            Some((node.id, *names.entry(&rack.value).or_insert(node.id)))
        });
        Racks { first: first.collect() }
    }

    /// A number that only the nodes of this node's rack share.
    pub fn of_node(&self, node: NodeId) -> u32 {
        self.first.get(&node.0).copied().unwrap_or(node.0)
    }

    /// How many of the `others` are in the rack of `node`.
    pub fn shared(&self, node: NodeId, others: impl IntoIterator<Item = NodeId>) -> usize {
        others
            .into_iter()
            .filter(|other| *other != node && self.of_node(*other) == self.of_node(node))
            .count()
    }
}
