//! `OMP_NUM_THREADS` for the ranks of a queued job whose chunks differ in `ompthreads`.

use super::{THREADS_FILE, variable};
use crate::protocol::PlanApp;
use std::collections::HashMap;
use std::path::Path;

/// The thread count of each rank, in order, by node name. Empty if the script or an option has changed `OMP_NUM_THREADS`
/// from the value that the queue set, which is that of the job's first resource chunk.
pub fn by_node(apps: &[PlanApp]) -> HashMap<String, Vec<u32>> {
    let read = |nodes: String| std::fs::read_to_string(Path::new(&nodes).with_file_name(THREADS_FILE)).ok();
    let text = variable("PBS_NODEFILE").and_then(read).unwrap_or_default();
    let mut lines = text.lines().filter_map(|line| line.split_once(' ')).peekable();
    let unchanged = format!("OMP_NUM_THREADS={}", lines.peek().map_or("", |(_, first)| first));
    let mut threads: HashMap<String, Vec<u32>> = HashMap::new();
    if apps.iter().all(|app| app.env.iter().any(|pair| pair == unchanged.as_bytes())) {
        lines.for_each(|(node, count)| threads.entry(node.into()).or_default().extend(count.parse::<u32>()));
    }
    threads
}
