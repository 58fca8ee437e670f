//! The settings that come with each of the leader's replies.

use crate::model::{ObjectId, ObjectMap, Racks, StoreNumber, Topology};
use crate::rpc::CacheResponse;
use base::NodeId;
use membership::{Node, View};

pub struct LeaderSettings {
    pub topology: Topology,
    /// The digest that the leader gave with the topology; 0 if it gave none, or the topology has been changed here.
    pub topology_digest: u64,
    /// The default number of copies.
    pub copies: u32,
    pub has_trash: bool,
    /// It is never cleared, because replies can overtake each other.
    pub may_have_snapshots: bool,
    /// The epoch of the last membership view that was followed, and its racks.
    viewed_racks: (u64, Racks),
}

impl Default for LeaderSettings {
    fn default() -> LeaderSettings {
        let (topology, topology_digest, has_trash, may_have_snapshots, viewed_racks) = Default::default();
        LeaderSettings { topology, topology_digest, copies: 1, has_trash, may_have_snapshots, viewed_racks }
    }
}

impl LeaderSettings {
    pub fn update(&mut self, response: &mut CacheResponse) {
        (self.copies, self.has_trash) = (response.copies, response.has_trash);
        match (response.topology_digest, response.topology.take()) {
            (Some(digest), Some(topology)) => (self.topology_digest, self.topology) = (digest, *topology),
            (Some(_), None) => {}
            (None, _) => {
                let (nodes, racks) = (response.servers.drain(..).map(NodeId), response.racks.take());
                (self.topology_digest, self.topology) =
                    (0, Topology::of_nodes(nodes, racks.unwrap_or_default()));
            }
        }
    }

    /// Places new objects by the view's live nodes and racks. The leader may not know those yet, or may not have
    /// replied since they changed.
    pub fn follow_view(&mut self, view: &View) {
        if self.viewed_racks.0 != view.epoch {
            self.viewed_racks = (view.epoch, Racks::of(view));
        }
        let has_lost_nodes = self.topology.retain_nodes(|node| view.node(node).is_some_and(Node::is_alive));
        if has_lost_nodes || self.topology.racks != self.viewed_racks.1 {
            self.topology.racks.clone_from(&self.viewed_racks.1);
            self.topology_digest = 0;
        }
    }

    /// The stores that an object would get if it were assigned now. `copies` is the file's own number, or 0.
    pub fn stores_for(
        &self,
        object: ObjectId,
        layout: &crate::Layout,
        map: &ObjectMap,
        copies: u32,
    ) -> Vec<StoreNumber> {
        self.topology.copies_in(object, layout, map, if copies == 0 { self.copies } else { copies } as usize)
    }
}
