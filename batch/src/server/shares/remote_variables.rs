//! The changes to the environment `own` of a command that a job starts on this node from another one.

use crate::runner::environment::is_in_job_tmpdir;
use launcher::allocation::tmpdir::FALLBACK;
use launcher::gpus::{INDICES_VARIABLE, OWN_LISTS, RUNTIME_VARIABLES, for_node, value_in};
use pm::environment::has;

/// `on_node` describes the job's GPUs here. Without it, the lists of the other node's GPUs become empty.
pub fn with_share(own: &[String], mut on_node: Vec<String>) -> Vec<String> {
    if on_node.is_empty() {
        if !has(own, INDICES_VARIABLE) {
            return on_node;
        }
        let lists = OWN_LISTS.into_iter().chain(RUNTIME_VARIABLES).filter(|name| has(own, name));
        on_node.extend(lists.map(|name| format!("{name}=")));
    }
    for_node(own, on_node)
}

/// The job has neither GPUs nor its `TMPDIR` here. A directory that the user has chosen stays.
pub fn without_share(own: &[String], _: Vec<String>) -> Vec<String> {
    let mut changes = with_share(own, Vec::new());
    if value_in(own, "TMPDIR").is_some_and(is_in_job_tmpdir) {
        changes.push(format!("TMPDIR={FALLBACK}"));
    }
    changes
}
