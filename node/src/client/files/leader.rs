//! The load of the metadata's leader, as `ssi fs stats` and the status page show it.

use lustre_like_fs::local::{LeaderLoad, RequestSource};

pub const HEAD: [&str; 6] = ["LEADER", "UTILISATION", "REQUESTS/S", "LOCKS", "TABLE-FILL", "RECALLED"];
pub const SOURCES_HEAD: [&str; 2] = ["BUSIEST", "REQUESTS/S"];

pub fn user_name(uid: u32) -> String {
    crate::sys::user_name(uid).unwrap_or_else(|| uid.to_string())
}

pub fn cells(load: &LeaderLoad, node_name: impl Fn(u32) -> String) -> Vec<String> {
    vec![
        node_name(load.node),
        format!("{:.0}%", 100.0 * load.utilisation),
        format!("{:.1}", load.requests_per_second),
        load.locks.to_string(),
        format!("{}%", 100 * load.locks / load.locks_max.max(1)),
        load.recalled_locks.to_string(),
    ]
}

pub fn source_rows(load: &LeaderLoad, node_name: impl Fn(u32) -> String) -> Vec<Vec<String>> {
    let row = |name, source: &RequestSource| vec![name, format!("{:.1}", source.requests_per_second)];
    let nodes = load.nodes.iter().map(|node| row(format!("node {}", node_name(node.id)), node));
    nodes.chain(load.users.iter().map(|user| row(format!("user {}", user_name(user.id)), user))).collect()
}
