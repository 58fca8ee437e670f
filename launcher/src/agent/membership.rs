//! Makes the calling process, and so all that it starts, a part of the batch job of OpenPBS, Torque or Slurm.

use super::{ADMIN_SOCKET, Error};
use crate::allocation::{OutsideSlurm, output_of, tmpdir};
use crate::protocol::{AgentReport, LaunchPlan};
use crate::registry::Client;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

/// Adds the caller's session to the PBS job, or returns the report with which `ssirun` does that.
pub fn join_batch_job(plan: &LaunchPlan) -> Result<Option<AgentReport>, Error> {
    if plan.attach.is_empty() && !plan.report_host_pid {
        return Ok(None);
    }
    let pid = Client::connect(ADMIN_SOCKET.as_ref())?.host_pid()?;
    let Some((program, arguments)) = plan.attach.split_first() else {
        return Ok(Some(AgentReport::HostPid(pid)));
    };
    output_of(std::process::Command::new(program).args(arguments).arg(pid.to_string()))?;
    Ok(None)
}

/// Joins the cgroups of the node's Slurm step, if there is one. Returns the reports for `ssirun`: a warning if that has
/// failed, and the confirmation.
pub fn join_slurm_step(plan: &mut LaunchPlan, node: u32) -> Result<Vec<AgentReport>, Error> {
    let own = &mut plan.nodes[node as usize];
    let Some(task) = own.step_task else { return Ok(Vec::new()) };
    let joined = Client::connect(ADMIN_SOCKET.as_ref()).and_then(|mut client| client.join_step(task));
    match joined.map_err(OutsideSlurm::because) {
        Ok(()) => {
            // A variable that `env` lacks is one that the user has set.
            own.step_env.retain(|pair| pm::environment::has(&own.env, pair));
            pm::environment::replace(&mut own.env, std::mem::take(&mut own.step_env));
            Ok(vec![AgentReport::StepHandled(())])
        }
        Err(outside) if plan.requires_step => Err(outside.into()),
        Err(outside) => Ok(vec![AgentReport::Warning(outside.warning()), AgentReport::StepHandled(())]),
    }
}

/// Creates the `TMPDIR` of each program of these `ranks`. Returns a warning for each that had to be replaced.
pub fn create_tmpdirs(plan: &mut LaunchPlan, ranks: &[u32]) -> Vec<AgentReport> {
    // A container has a temporary directory of its own.
    if !plan.needs_tmpdir || plan.container.is_some() {
        return Vec::new();
    }
    let mut apps: Vec<usize> = ranks.iter().map(|rank| plan.app_of(*rank)).collect();
    apps.dedup();
    let create = |app: usize| {
        let env = &mut plan.apps[app].env;
        let path = env.iter().find_map(|pair| pair.strip_prefix(b"TMPDIR="))?;
        let error = tmpdir::ensure(OsStr::from_bytes(path).as_ref()).err()?;
        pm::environment::replace(env, [format!("TMPDIR={}", tmpdir::FALLBACK).into()]);
        Some(AgentReport::Warning(format!("warning: {error}")))
    };
    apps.into_iter().filter_map(create).collect()
}
