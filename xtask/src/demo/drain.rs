//! The demo's drain of a node under its MPI job, which is saved and goes on without that node.

use super::job::JOB_DIR;
use super::{RANKS_PER_NODE, REPORTS};
use crate::cluster::Cluster;
use crate::error::Error;

pub fn checksum(printed: &str) -> Option<&str> {
    printed.split_once("checksum ")?.1.split(' ').next()
}

/// Runs the job of `steps` steps again, which has printed `undisturbed`. Returns the lines to show.
pub fn save_and_resume(cluster: &Cluster, steps: u32, undisturbed: &str) -> Result<Vec<String>, Error> {
    let (node, ranks, every) = (cluster.nodes(), cluster.nodes() * RANKS_PER_NODE, steps / REPORTS);
    let script = format!(
        r#"cd {JOB_DIR}; : >drained.out
        run() {{
            ssirun --checkpoint saved -n {ranks} "$@" ./heat -s {steps} -k {every} -o drained plate.pgm \
                </dev/null >>drained.out 2>&1
        }}
        run -ppn {RANKS_PER_NODE} &
        until grep -q ^step drained.out || ! kill -0 $!; do sleep 0.05; done
        ssi node drain {node} --migrate >/dev/null
        wait $!; echo "exit code $?"
        run; echo "exit code $?"
        ssi node undrain {node} >/dev/null; cat drained.out"#
    );
    let printed = cluster.stdout_of(1, &["sh", "-c", &script])?;
    let is_resumed = printed.starts_with("exit code 75\nexit code 0\n");
    let Some(sum) = checksum(&printed).filter(|sum| is_resumed && Some(*sum) == checksum(undisturbed)) else {
        return Err(Error::check("the job must be saved, and then reach the same checksum", printed));
    };
    Ok(vec![
        format!("ssi node drain {node} --migrate: the job of `ssirun --checkpoint` is saved, exit code 75"),
        format!("the same command resumes it on the other nodes, and it reaches the same checksum {sum}"),
    ])
}
