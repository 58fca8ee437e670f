//! The demo's load levelling: programs started on one node spread by themselves.

use std::time::{Duration, Instant};

use crate::cluster::{Cluster, NodeRow};
use crate::error::Error;
use crate::run;

const SPREAD_TIMEOUT: Duration = Duration::from_secs(60);

/// Overloads node 1 and waits until migration leaves no node overloaded. Returns the lines to show.
pub fn spread(cluster: &Cluster, nodes: &[NodeRow]) -> Result<Vec<String>, Error> {
    if !cfg!(target_arch = "x86_64") {
        return Ok(vec!["not shown: only x86-64 processes migrate".into()]);
    }
    let cores = nodes.first().map_or(1, |row| row.cpus) as usize;
    let count = (3 * cores).min(cores + 4);
    let script = format!("cd /; for i in $(seq {count}); do loadlevel sha256sum /dev/zero & done; wait");
    let mut programs = cluster.start(1, &["bash", "-c", &script])?;
    let pids = run::until(SPREAD_TIMEOUT, || {
        let found = cluster.stdout_of(1, &["sh", "-c", "pgrep -x sha256sum; true"])?;
        Ok(Some(found.split_whitespace().map(str::to_owned).collect::<Vec<_>>())
            .filter(|pids| pids.len() == count))
    })?;
    let pids = pids.ok_or_else(|| Error::check("the programs must start", programs.text()))?;
    let words: Vec<&str> = ["where_pid"].into_iter().chain(pids.iter().map(String::as_str)).collect();
    let places = |nodes: &str| {
        pids.iter()
            .zip(nodes.lines())
            .map(|(pid, node)| format!("{pid}:{node}"))
            .collect::<Vec<_>>()
            .join(" ")
    };
    let (before, began) = (places(&cluster.stdout_of(1, &words)?), Instant::now());
    cluster.run_on(1, &["loadlevel", "-a", "on"])?;
    let after = run::until(SPREAD_TIMEOUT, || {
        let nodes = cluster.stdout_of(1, &words)?;
        let is_overloaded = |node| nodes.lines().filter(|other| *other == node).count() > cores;
        Ok((!nodes.lines().any(is_overloaded)).then(|| places(&nodes)))
    })?;
    let took = began.elapsed().as_secs_f32();
    cluster.run_on(1, &["loadlevel", "-a", "off"])?;
    let history = cluster.stdout_of(1, &["migrate", "--history"])?;
    cluster.run_on(1, &[&["kill"], &words[1..]].concat())?;
    programs.wait(SPREAD_TIMEOUT)?;
    let after = after.ok_or_else(|| Error::check("the programs must spread", history))?;
    Ok(vec![
        format!("{count} x sha256sum on node 1 (pid:node): {before}"),
        format!("{took:.1} s after loadlevel -a on:      {after}"),
    ])
}
