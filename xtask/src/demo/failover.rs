//! The demo's failover step: the filesystem's metadata leader is killed, the job restarts from its checkpoint on the other nodes,
//! and a service moves by itself.

use std::time::Instant;

use super::job::JOB_DIR;
use super::survivor::Survivor;
use crate::cluster::Cluster;
use crate::error::Error;

/// Kills the metadata leader and restarts the job, which must reach `checksum`, its result with all nodes. Returns the lines to show.
///
/// As root, the first job runs meanwhile, with its `steps`, and must reach the result printed `undisturbed`.
pub fn kill_leader_and_restart(
    cluster: &Cluster,
    checksum: &str,
    steps: u32,
    undisturbed: &str,
) -> Result<Vec<String>, Error> {
    let leader = |status: &str| {
        let row = status.lines().find(|line| line.split_whitespace().nth(1) == Some("leader"));
        let node = row.and_then(|row| row.split_whitespace().next()?.parse::<u32>().ok());
        node.ok_or_else(|| Error::check("`ssi fs status` must show a leader", status.to_owned()))
    };
    let victim = leader(&cluster.stdout_of(1, &["ssi", "fs", "status", "--wait"])?)?;
    let others: Vec<u32> = (1..=cluster.nodes()).filter(|node| *node != victim).collect();
    let add = format!("ssi service add web --nodes {victim},{} -- sleep 1000", others[0]);
    let before = cluster.stdout_of(1, &["sh", "-c", &add])?;
    let survivor = crate::sys::is_root().then(|| Survivor::start(cluster, others[0], steps)).transpose()?;
    let killed = Instant::now();
    cluster.kill_node(victim)?;
    let hosts = others.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
    let shell = |script: &str| {
        cluster.stdout_of(others[0], &["sh", "-c", &format!("cd {JOB_DIR}/large && {script}")])
    };
    shell("touch after")?;
    let pause = killed.elapsed().as_secs_f32();
    let survived = survivor.map(|job| job.finish(undisturbed)).transpose()?;
    let printed = shell(&format!("ssirun -H {hosts} ../heat -s 10 -r checkpoint plate.pgm"))?;
    if !printed.contains(&format!("checksum {checksum} ")) {
        return Err(Error::check(format!("the restarted job must reach checksum {checksum}"), printed));
    }
    // Starting a service that is not stopped only waits for it.
    let after = shell("ssi service start web")?;
    if after.trim() != format!("web is running on node{}", others[0]) {
        return Err(Error::check("the service must have moved", after));
    }
    let status = shell("{ ssi fs status; true; }")?;
    let mut lines = vec![
        format!("node {victim} is killed; after {pause:.1} s node {} leads the metadata", leader(&status)?),
        format!(
            "the job restarts from its checkpoint on nodes {hosts}, and reaches checksum {checksum} again"
        ),
        format!("a service comes back by itself: before, {}; now, {}", before.trim(), after.trim()),
        format!("ssi fs status: {}", status.lines().last().unwrap_or_default()),
    ];
    lines.splice(1..1, survived);
    Ok(lines)
}
