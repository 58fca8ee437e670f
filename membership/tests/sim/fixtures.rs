//! Fixtures for a simulated machine.

use crate::Node;

/// The row of machine `id` in the cluster table.
pub fn row(id: u32) -> Node {
    Node {
        id,
        name: format!("node{id}"),
        control_address: format!("10.0.0.{id}:7100"),
        data_address: format!("10.0.0.{id}:7101"),
        cpus: 2,
        ..Node::default()
    }
}
