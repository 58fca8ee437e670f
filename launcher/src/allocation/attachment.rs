//! Ties a running job to its batch job, with the site's own commands.
//!
//! OpenPBS: each agent runs `pbs_attach` on itself. Torque: `pbs_track` looks the pid up, so it must run outside the node
//! view (the node's namespaces), through `pbsdsh`. Slurm has no command to adopt a process: an idle job step tells us of
//! signals and of the allocation's end, and `ssid` moves the agents into its cgroups. The ranks are also bound to the
//! allocated CPUs and shown the allocated GPUs, which is all that holds them where Slurm has no cgroups.

use super::step::CgroupPolicy;
use super::{Allocation, BatchSystem, gpus, output_of, slurm, step, threads, variable};
use crate::protocol::LaunchPlan;
use base::NodeId;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

/// The interval between polls for the helper threads' notices. A job that is shorter needs no Slurm step.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// What the batch system wants of the job.
pub(crate) enum BatchNotice {
    /// Abort the job, for the given reason.
    Abort(String),
    Signal(i32),
}

/// The link between this launch and the PBS or Slurm job that it runs in.
pub(crate) struct BatchAttachment<'a> {
    allocation: &'a Allocation,
    /// The command that adds an agent to the batch job; it becomes [`LaunchPlan::attach`].
    attach: Vec<String>,
    /// The job's Slurm allocation on each node, by Slurm's name for the node.
    resources: HashMap<String, slurm::Resources>,
    /// The paths of Torque's `pbsdsh` and `pbs_track`.
    torque: Option<(PathBuf, PathBuf)>,
    needs_step: bool,
    /// It becomes [`LaunchPlan::requires_step`].
    requires_step: bool,
    /// The Slurm step whose cgroups the agents join.
    step: Option<step::StepOnAllNodes>,
    next_check: Option<Instant>,
    notices: (Sender<BatchNotice>, Receiver<BatchNotice>),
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

impl<'a> BatchAttachment<'a> {
    /// Finds the batch system's commands, and warns if they are missing. Fails only as the [`CgroupPolicy`] demands.
    pub fn new(allocation: &'a Allocation) -> Result<BatchAttachment<'a>, step::OutsideSlurm> {
        let (job, mut torque, mut needs_step) = (&allocation.job, None, false);
        let (mut attach, mut resources) = Default::default();
        let (notices, mut step, mut requires_step) = (channel(), None, false);
        match allocation.system {
            _ if job.is_empty() => {}
            BatchSystem::Ssi => {}
            BatchSystem::Pbs => match find_pbs_command("pbs_attach") {
                Some(command) => {
                    attach = vec![command.display().to_string(), "-j".into(), job.clone(), "-p".into()]
                }
                None => {
                    torque = find_pbs_command("pbsdsh").zip(find_pbs_command("pbs_track"));
                    // PBS's node daemon (MoM) always sets the job cookie; without one there is no PBS job to attach to.
                    if torque.is_none() && variable("PBS_JOBCOOKIE").is_some() {
                        crate::messages::say(
                            "ssirun: warning: found neither pbs_attach nor pbsdsh and pbs_track; PBS will not account for the ranks",
                        );
                    }
                }
            },
            BatchSystem::Slurm => {
                let policy = CgroupPolicy::from_environment()?;
                let shown = slurm::show_job(job).and_then(|shown| Ok((shown, slurm::show_config()?)));
                let config = shown.as_ref().map_or("", |(_, config)| config);
                if config.contains("jobacct_gather/linux") && policy != CgroupPolicy::Off {
                    crate::messages::say(
                        "ssirun: warning: sstat and sacct miss the ranks under jobacct_gather/linux; use jobacct_gather/cgroup, or `ssi usage`",
                    );
                }
                requires_step = policy == CgroupPolicy::Require;
                let joins_cgroups = step::has_cgroups(config) && policy != CgroupPolicy::Off;
                match shown {
                    Ok((shown, _)) => {
                        resources = slurm::resources(&shown, job);
                        if joins_cgroups {
                            match step::StepOnAllNodes::start(job, &allocation.hosts, &notices.0) {
                                Ok(started) => step = Some(started),
                                Err(error) => policy.on_failure(error)?,
                            }
                        } else if requires_step {
                            policy.on_failure("Slurm uses none of its cgroup plugins")?;
                        }
                        needs_step = step.is_none();
                    }
                    Err(error) => {
                        if joins_cgroups || requires_step {
                            policy.on_failure(&error)?;
                        }
                        crate::messages::say(&format!(
                            "ssirun: warning: {error}; the ranks are not kept to the allocated CPUs and GPUs"
                        ));
                    }
                }
            }
        }
        let polls = needs_step || step.is_some() || torque.is_some();
        let next_check = polls.then(|| Instant::now() + CHECK_INTERVAL);
        Ok(BatchAttachment {
            allocation,
            attach,
            resources,
            torque,
            needs_step,
            requires_step,
            step,
            next_check,
            notices,
        })
    }

    /// The Slurm step whose cgroups the agents have joined, for the caller to end.
    pub fn take_step(&mut self) -> Option<step::StepOnAllNodes> {
        self.step.take()
    }

    /// The batch system's name for a node.
    fn name(&self, node: NodeId) -> &'a str {
        self.allocation.hosts.iter().find(|host| host.node == node).map_or("", |host| &host.spelling)
    }

    /// Adds to the plan what its agents, which run on `nodes`, must do.
    pub fn extend(&self, plan: &mut LaunchPlan, nodes: &[NodeId]) {
        plan.attach.clone_from(&self.attach);
        plan.requires_step = self.requires_step;
        plan.is_of_sbatch = crate::srun::own_job().is_some();
        plan.needs_tmpdir |= self.allocation.system != BatchSystem::Ssi || plan.is_of_sbatch;
        plan.report_host_pid = self.torque.is_some();
        if self.allocation.system == BatchSystem::Ssi
            && let Some(nodes) = variable("PBS_NODEFILE")
        {
            plan.gpu_file = Path::new(&nodes).with_file_name(crate::gpus::FILE).display().to_string();
        }
        let has_gpus = self.resources.values().any(|resources| !resources.gpus.is_empty());
        let mut threads = if self.allocation.system == BatchSystem::Ssi {
            threads::by_node(&plan.apps)
        } else {
            HashMap::new()
        };
        for (entry, node) in plan.nodes.iter_mut().zip(nodes) {
            entry.threads = threads.remove(self.name(*node)).unwrap_or_default();
            if let Some(task) = self.step.as_ref().and_then(|step| step.tasks.get(self.name(*node))) {
                (entry.step_task, entry.step_env) = (Some(task.pid), task.env.clone());
            }
            let Some(resources) = self.resources.get(self.name(*node)) else { continue };
            entry.cpus.clone_from(&resources.cpus);
            if has_gpus {
                entry.env = gpus::environment(&resources.gpus, &plan.apps);
            }
        }
    }

    /// Has Torque adopt the session of the agent on `node`.
    pub fn track(&mut self, node: NodeId, host_pid: u32) {
        let Some((pbsdsh, pbs_track)) = &self.torque else { return };
        let (name, notices) = (self.name(node).to_owned(), self.notices.0.clone());
        let mut command = Command::new(pbsdsh);
        command.args(["-h", &name]).arg(pbs_track).args([
            "-j",
            &self.allocation.job,
            "-a",
            &host_pid.to_string(),
        ]);
        std::thread::spawn(move || {
            output_of(&mut command)
                .map_err(|error| notices.send(BatchNotice::Abort(format!("{name}: {error}"))))
        });
    }

    pub fn deadline(&self) -> Option<Instant> {
        self.next_check
    }

    /// Returns the batch system's notices since the last call, if a poll is due.
    pub fn check(&mut self, now: Instant) -> Vec<BatchNotice> {
        let Some(next_check) = self.next_check.as_mut().filter(|at| **at <= now) else { return Vec::new() };
        *next_check = now + CHECK_INTERVAL;
        if std::mem::take(&mut self.needs_step) {
            let (job, notices) = (self.allocation.job.clone(), self.notices.0.clone());
            std::thread::spawn(move || step::watch(&job, &notices));
        }
        self.notices.1.try_iter().collect()
    }
}
