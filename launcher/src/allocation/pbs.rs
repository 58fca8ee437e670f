//! The allocation of a PBS job. Its node file has a line for each rank, but does not say how many CPUs a line stands for.

use super::attachment::find_pbs_command;
use super::{Allocation, BatchSystem, CORES_FILE, output_of, variable};
use crate::hosts::{Error, Host, Resolver};
use base::NodeId;
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const QSTAT_TIMEOUT: Duration = Duration::from_secs(3);

pub fn is_of_own_queue(node_file: &str) -> bool {
    node_file.starts_with("/run/ssi/")
}

pub fn allocation(file: &str, resolver: &mut Resolver<'_>) -> Result<Allocation, Error> {
    let mut hosts = resolver.file(file.as_ref())?;
    let system = if is_of_own_queue(file) { BatchSystem::Ssi } else { BatchSystem::Pbs };
    let job = variable("PBS_JOBID").unwrap_or_default();
    let stated = match system {
        BatchSystem::Ssi => resolver.file(&Path::new(file).with_file_name(CORES_FILE)).ok(),
        _ => ask_server(&job).and_then(|shown| resolver.list("exec_vnode", &exec_vnode(&shown)?).ok()),
    };
    let (lines, stated) = (slots_by_node(&hosts), slots_by_node(&stated.unwrap_or_default()));
    // OpenPBS's NCPUS is the thread count of a rank of the first chunk. Torque has a line for each CPU.
    let threads: u32 = variable("NCPUS").and_then(|count| count.parse().ok()).unwrap_or(1);
    for host in &mut hosts {
        let lines = lines[&host.node];
        let cpus = stated.get(&host.node).copied().unwrap_or(lines.saturating_mul(threads));
        host.max_slots = Some(cpus.max(lines));
    }
    Ok(Allocation { system, job, hosts })
}

fn slots_by_node(hosts: &[Host]) -> BTreeMap<NodeId, u32> {
    let mut slots: BTreeMap<NodeId, u32> = BTreeMap::new();
    for host in hosts {
        let sum = slots.entry(host.node).or_default();
        *sum = sum.saturating_add(host.slots.unwrap_or(1));
    }
    slots
}

/// The output of `qstat -f`, if OpenPBS's node daemon (MoM) has started us and its server replies.
fn ask_server(job: &str) -> Option<String> {
    variable("PBS_JOBCOOKIE").and(variable("NCPUS"))?;
    let mut command = Command::new(find_pbs_command("qstat")?);
    command.args(["-f", job]);
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(output_of(&mut command).ok()));
    receiver.recv_timeout(QSTAT_TIMEOUT).ok()?
}

/// `exec_vnode = (a:ncpus=2)+(b[0]:ncpus=1+b[1]:ncpus=1)` as the host list `a:2,b:1,b:1`.
fn exec_vnode(shown: &str) -> Option<String> {
    let unfolded = shown.replace("\n\t", "");
    let value = unfolded.lines().find_map(|line| line.trim().strip_prefix("exec_vnode = "))?;
    let entry = |vnode: &str| {
        let vnode = vnode.trim_matches(['(', ')']);
        let cpus =
            vnode.split(':').find_map(|part| part.strip_prefix("ncpus=")).filter(|cpus| *cpus != "0")?;
        Some(format!("{}:{cpus}", vnode.split([':', '[']).next()?))
    };
    Some(value.split('+').filter_map(entry).collect::<Vec<_>>().join(","))
}

#[cfg(test)]
mod tests {
    #[test]
    fn folded_lines_and_vnodes_are_read() {
        let shown = "Job Id: 7.a\n    exec_vnode = (a:ncpus=8:mem=1kb)+(b[0]:nc\n\tpus=1+b[1]:ncpus=3+b[2]:mem=1kb)\n    x = y\n";
        assert_eq!(super::exec_vnode(shown).unwrap(), "a:8,b:1,b:3");
    }
}
