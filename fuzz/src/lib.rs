//! What the fuzzers share.

use admin::wire::{Node, NodeState, View};
use std::path::PathBuf;

/// Writes a fuzzer's first inputs into its corpus, before libFuzzer reads that.
pub fn plant(seeds: impl IntoIterator<Item: AsRef<[u8]>>) {
    let Some(corpus) = std::env::var_os("SSI_FUZZ_CORPUS").map(PathBuf::from) else { return };
    for (number, seed) in seeds.into_iter().enumerate() {
        std::fs::write(corpus.join(format!("seed-{number}")), seed).expect("the corpus can be written");
    }
}

/// A small cluster, in which two nodes have the same short name.
pub fn view() -> View {
    let node = |(id, name): (u32, &str)| Node {
        id,
        name: name.into(),
        control_address: format!("10.0.0.{id}:7100"),
        cpus: 4,
        memory_bytes: 1 << 33,
        state: NodeState::Up.into(),
        ..Node::default()
    };
    View { nodes: (1..).zip(["node1", "node2", "twin.a", "twin.b"]).map(node).collect(), ..View::default() }
}
