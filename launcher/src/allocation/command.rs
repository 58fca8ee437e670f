//! Makes a remote command, such as that of `onnode`, a part of the PBS or Slurm job that its caller runs in.
//!
//! The caller describes the job with [`request`]. On the command's node, `ssi-init` then puts a program in front of the
//! command, which calls [`join`].

use super::attachment::find_pbs_command;
use super::{CommandError, output_of, pbs, slurm, tmpdir, variable};
use crate::hosts::{self, Resolver};
use crate::registry::Client;
use admin::wire::View;
use base::NodeId;
use pm::batch_job::JOIN_VARIABLE;
use std::collections::BTreeMap;
use std::process::Command;

/// The reason why PBS has not adopted a command.
#[derive(Debug, thiserror::Error)]
#[error("{0}; PBS will neither account for the command nor end it")]
pub struct OutsidePbs(Reason);

#[derive(Debug, thiserror::Error)]
enum Reason {
    #[error("found neither pbs_attach nor pbsdsh and pbs_track")]
    NoCommands,
    #[error("{JOIN_VARIABLE} does not name this node")]
    Malformed,
    #[error(transparent)]
    Command(#[from] CommandError),
    #[error(transparent)]
    Daemon(#[from] crate::rpc::Error),
}

/// True if the environment is that of a job in which a remote command needs preparation.
pub fn is_needed() -> bool {
    match slurm::node_list() {
        Some(_) => variable("TMPDIR").is_some_and(|path| path != tmpdir::FALLBACK),
        None => variable("PBS_JOBID")
            .and(variable("PBS_NODEFILE"))
            .is_some_and(|file| !pbs::is_of_own_queue(&file)),
    }
}

/// The `NAME=VALUE` pair for a command that runs on `nodes`; `None` if the job has none of them. Under PBS, the value has
/// the caller's node, and then `NUMBER=NAME` with PBS's name for each of `nodes`.
pub fn request(view: &View, local: NodeId, nodes: &[NodeId]) -> Result<Option<String>, hosts::Error> {
    let mut resolver = Resolver::new(view, local);
    if let Some(list) = slurm::node_list() {
        let hosts = resolver.list("SLURM_JOB_NODELIST", &list)?;
        return Ok(hosts.iter().any(|host| nodes.contains(&host.node)).then(|| format!("{JOIN_VARIABLE}=")));
    }
    let hosts = resolver.file(variable("PBS_NODEFILE").unwrap_or_default().as_ref())?;
    let names: BTreeMap<_, _> = hosts.into_iter().map(|host| (host.node, host.spelling)).collect();
    let words: String =
        nodes.iter().filter_map(|node| Some(format!(" {}={}", node.0, names.get(node)?))).collect();
    Ok((!words.is_empty()).then(|| format!("{JOIN_VARIABLE}={}{words}", local.0)))
}

/// Has PBS adopt the session of this process, which runs on `node`, if its request asks for that.
pub fn join(node: NodeId) -> Result<(), OutsidePbs> {
    match variable(JOIN_VARIABLE).zip(variable("PBS_JOBID")) {
        Some((request, job)) => attach(&request, &job, node).map_err(OutsidePbs),
        None => Ok(()),
    }
}

fn attach(request: &str, job: &str, node: NodeId) -> Result<(), Reason> {
    let mut command;
    if let Some(pbs_attach) = find_pbs_command("pbs_attach") {
        command = Command::new(pbs_attach);
        command.args(["-j", job, "-p"]);
    } else if let Some((pbsdsh, pbs_track)) = find_pbs_command("pbsdsh").zip(find_pbs_command("pbs_track")) {
        let (mut words, own) = (request.split(' '), format!("{}=", node.0));
        let (caller, name) =
            words.next().zip(words.find_map(|word| word.strip_prefix(&own))).ok_or(Reason::Malformed)?;
        // Only the MoM on the caller's node knows the task that our variables name, so pbsdsh must run there. Without
        // the node file, that command does not try to join the job in its turn.
        command = Command::new("/run/ssi/bin/onnode");
        command.env_remove("PBS_NODEFILE").env_remove("SSI_DIR").current_dir("/");
        command.arg(caller).arg(pbsdsh).args(["-h", name]).arg(pbs_track).args(["-j", job, "-a"]);
    } else {
        // A MoM always sets the job cookie; without one there is no PBS job to attach to.
        return variable("PBS_JOBCOOKIE").map_or(Ok(()), |_| Err(Reason::NoCommands));
    }
    let pid = Client::connect("/run/ssi/admin.sock".as_ref())?.host_pid()?;
    output_of(command.env_remove(JOIN_VARIABLE).arg(pid.to_string()))?;
    Ok(())
}
