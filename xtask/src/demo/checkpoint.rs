//! The demo's parallel I/O: a checkpoint in one shared file, and a restart from it with another rank count.

use std::collections::BTreeSet;

use super::RANKS_PER_NODE;
use super::job::JOB_DIR;
use crate::cluster::Cluster;
use crate::error::Error;

/// The grid size of the heat simulation, which gives a checkpoint of 32 MiB.
const PLATE: &str = "2048x2048";

/// Runs both jobs and compares their checksums; returns the lines to show, and the checksum.
pub fn write_and_restart(cluster: &Cluster) -> Result<(Vec<String>, String), Error> {
    let shell = |script: &str| cluster.stdout_of(1, &["sh", "-ec", &format!("cd {JOB_DIR}; {script}")]);
    shell(&format!(
        "mkdir large; ssi fs setstripe -c -1 large; ssirun -n 1 ./heat -g {PLATE} large/plate.pgm"
    ))?;
    let heat = |per_node: u32, flags: &str| {
        let ranks = cluster.nodes() * per_node;
        shell(&format!("cd large; ssirun -n {ranks} -ppn {per_node} ../heat -s 10 {flags} plate.pgm"))
    };
    let printed = [heat(RANKS_PER_NODE, "-c checkpoint -a 5")?, heat(1, "-r checkpoint")?].join("\n");
    let checksums: Vec<&str> =
        printed.split("checksum ").skip(1).filter_map(|rest| rest.split(' ').next()).collect();
    let mut lines: Vec<String> =
        printed.lines().filter(|line| line.starts_with("checkpoint")).map(Into::into).collect();
    if lines.len() != 2 || checksums.len() != 2 || checksums[0] != checksums[1] {
        return Err(Error::check("the restarted job must reach the same checksum", printed));
    }
    lines.push(format!("both runs reach checksum {}; transport: {}", checksums[0], transport(cluster)?));
    Ok((lines, checksums[0].to_owned()))
}

/// The providers that carry bulk data from node 2 to the other data daemons.
fn transport(cluster: &Cluster) -> Result<String, Error> {
    let status = cluster.stdout_of(2, &["ssi", "fabric", "status"])?;
    let provider = |line| match str::split_once(line, "(data)")?.1.split_whitespace().collect::<Vec<_>>()[..]
    {
        [provider, "bulk", "calls" | "bulk", ..] => Some(provider),
        _ => None,
    };
    let providers: BTreeSet<&str> = status.lines().filter_map(provider).collect();
    if providers.is_empty() {
        return Err(Error::check("`ssi fabric status` must show the links that carried the data", status));
    }
    Ok(Vec::from_iter(providers).join(", "))
}
