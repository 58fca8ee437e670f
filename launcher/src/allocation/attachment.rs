//! Ties a running job to its batch job, with the site's own commands.
//!
//! OpenPBS: each agent runs `pbs_attach` on itself. Torque: `pbs_track` looks the pid up, so it must run outside the node
//! view, through `pbsdsh`. Slurm has no command to adopt a process: the ranks are bound to the allocated CPUs, and an idle job
//! step tells us when the allocation is revoked.

use super::{Allocation, System, output_of, slurm, variable};
use crate::protocol::Plan;
use base::NodeId;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

/// Between looks at what the helper threads have found. A job that is shorter needs no Slurm step.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Before a Slurm step is started again that ended while the allocation lives.
const STEP_RETRY: Duration = Duration::from_secs(30);

pub(crate) struct Attachment<'a> {
    allocation: &'a Allocation,
    /// The batch system's name for each node of the plan.
    names: Vec<String>,
    /// `pbsdsh` and `pbs_track`.
    torque: Option<(PathBuf, PathBuf)>,
    needs_step: bool,
    next_check: Option<Instant>,
    /// Reasons to abort the job.
    failures: (Sender<String>, Receiver<String>),
}

/// Looks in PATH, then in the installation that pbs.conf names.
pub(super) fn find_pbs_command(name: &str) -> Option<PathBuf> {
    let configuration =
        std::fs::read_to_string(variable("PBS_CONF_FILE").as_deref().unwrap_or("/etc/pbs.conf"))
            .unwrap_or_default();
    let installed = configuration
        .lines()
        .find_map(|line| line.trim().strip_prefix("PBS_EXEC="))
        .map(|root| Path::new(root).join("bin"));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path)
        .chain(installed)
        .map(|directory| directory.join(name))
        .find(|file| file.is_file());
    std::path::absolute(found?).ok()
}

impl<'a> Attachment<'a> {
    /// Adds to the plan what the agents must do. Warns if the site's commands are missing.
    pub fn prepare(allocation: &'a Allocation, plan: &mut Plan, nodes: &[NodeId]) -> Attachment<'a> {
        let name = |node: &NodeId| {
            allocation
                .hosts
                .iter()
                .find(|host| host.node == *node)
                .map(|host| host.spelling.clone())
                .unwrap_or_default()
        };
        let names: Vec<String> = nodes.iter().map(name).collect();
        let (job, mut torque, mut needs_step) = (&allocation.job, None, false);
        match allocation.system {
            _ if job.is_empty() => {}
            System::Ssi => {}
            System::Pbs => match find_pbs_command("pbs_attach") {
                Some(attach) => {
                    plan.attach = vec![attach.display().to_string(), "-j".into(), job.clone(), "-p".into()]
                }
                None => {
                    torque = find_pbs_command("pbsdsh").zip(find_pbs_command("pbs_track"));
                    plan.report_host_pid = torque.is_some();
                    // Every real MoM sets the cookie; without one there is nothing to attach to.
                    if torque.is_none() && variable("PBS_JOBCOOKIE").is_some() {
                        eprintln!(
                            "ssirun: warning: found neither pbs_attach nor pbsdsh and pbs_track; PBS will not account for the ranks"
                        );
                    }
                }
            },
            System::Slurm => match slurm::show_job(job) {
                Ok(shown) => {
                    let mut cpus = slurm::cpus(&shown, job);
                    plan.nodes
                        .iter_mut()
                        .zip(&names)
                        .for_each(|(node, name)| node.cpus = cpus.remove(name).unwrap_or_default());
                    needs_step = true;
                }
                Err(error) => {
                    eprintln!("ssirun: warning: {error}; the ranks are not kept to the allocated CPUs")
                }
            },
        }
        let next_check = (needs_step || torque.is_some()).then(|| Instant::now() + CHECK_INTERVAL);
        Attachment { allocation, names, torque, needs_step, next_check, failures: channel() }
    }

    /// Has Torque adopt the session of the agent on `node`.
    pub fn track(&mut self, node: u32, host_pid: u32) {
        let Some((pbsdsh, pbs_track)) = &self.torque else { return };
        let (name, failures) = (self.names[node as usize].clone(), self.failures.0.clone());
        let mut command = Command::new(pbsdsh);
        command.args(["-h", &name]).arg(pbs_track).args([
            "-j",
            &self.allocation.job,
            "-a",
            &host_pid.to_string(),
        ]);
        std::thread::spawn(move || {
            output_of(&mut command).map_err(|error| failures.send(format!("{name}: {error}")))
        });
    }

    pub fn deadline(&self) -> Option<Instant> {
        self.next_check
    }

    /// Why the job must be aborted, if it must.
    pub fn check(&mut self, now: Instant) -> Option<String> {
        *self.next_check.as_mut().filter(|at| **at <= now)? = now + CHECK_INTERVAL;
        if std::mem::take(&mut self.needs_step) {
            let (job, failures) = (self.allocation.job.clone(), self.failures.0.clone());
            std::thread::spawn(move || {
                wait_for_revocation(&job);
                failures.send(format!("Slurm job {job} has ended"))
            });
        }
        self.failures.1.try_recv().ok()
    }
}

/// Under `salloc`, `scancel` signals job steps only. This step reads a pipe of ours, so it also ends when we do.
fn wait_for_revocation(job: &str) {
    loop {
        let mut step = Command::new("srun");
        step.args([
            "--jobid",
            job,
            "--overlap",
            "--nodes=1",
            "--ntasks=1",
            "--mem=0",
            "--mpi=none",
            "--job-name=ssirun",
            "cat",
        ]);
        if let Ok(mut step) =
            step.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0).spawn()
        {
            let _pipe = step.stdin.take();
            let _ = step.wait();
        }
        if slurm::show_job(job).is_ok_and(|shown| slurm::has_ended(&shown, job)) {
            return;
        }
        std::thread::park_timeout(STEP_RETRY);
    }
}
