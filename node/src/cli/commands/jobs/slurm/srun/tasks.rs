//! Describes the tasks of a step to the launcher: their variables, files, input and CPUs.

use crate::Error;
use crate::cli::commands::CommandResult;
use crate::daemon::view::environment::inherited;
use admin::SocketPaths;
use admin::wire::View;
use base::NodeId;
use batch::slurm::step::{Demand, Layout};
use batch::slurm::{Options, Problem, Writer};
use launcher::allocation::Allocation;
use launcher::srun::Step;
use launcher::{App, Binding, LaunchSpec, StdinTarget, TopologyLevel, hostlist};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The beginnings of the job's own variables, which `--export` does not remove.
const OF_JOB: [&str; 6] = ["SLURM", "PBS_", "SSI_", "TMPDIR", "CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES"];
const SHELLS: [&str; 8] = ["sh", "bash", "dash", "zsh", "ksh", "csh", "tcsh", "fish"];

/// A step that has got its CPUs.
pub struct Tasks<'a> {
    pub sockets: &'a SocketPaths,
    pub table: &'a View,
    pub job: batch::Job,
    /// The step's number in its job.
    pub number: u64,
    pub options: Options,
    pub demand: Demand,
    pub layout: Layout,
    pub command: Vec<OsString>,
}

impl Tasks<'_> {
    fn node_names(&self) -> Vec<String> {
        self.layout.nodes.iter().map(|slot| self.table.name_of(slot.node)).collect()
    }

    /// The variables that all tasks share. Their agents add the others.
    fn environment(&self) -> BTreeMap<OsString, OsString> {
        let is_of_job = |name: &str| OF_JOB.iter().any(|prefix| name.starts_with(prefix));
        let mut env = BTreeMap::from_iter(self.options.exported(inherited(self.sockets), is_of_job));
        let mut set = |names: &[&str], value: &dyn ToString| {
            env.extend(names.iter().map(|name| (format!("SLURM_{name}").into(), value.to_string().into())));
        };
        let Layout { nodes, tasks } = &self.layout;
        set(&["STEP_ID", "STEPID"], &self.number);
        set(&["STEP_NODELIST"], &hostlist::compress(&self.node_names()));
        set(&["STEP_NUM_NODES", "NNODES"], &nodes.len());
        set(&["STEP_NUM_TASKS", "NTASKS", "NPROCS"], &tasks.len());
        set(
            &["STEP_TASKS_PER_NODE", "TASKS_PER_NODE"],
            &hostlist::counts(nodes.iter().map(|slot| slot.ranks)),
        );
        self.demand.cpus_per_task.iter().for_each(|count| set(&["CPUS_PER_TASK"], count));
        self.demand.tasks_per_node.iter().for_each(|count| set(&["NTASKS_PER_NODE"], count));
        let first = self.table.node(NodeId(self.job.slots[0].node));
        let address = first.and_then(|node| node.control_address.parse::<std::net::SocketAddr>().ok());
        address.iter().for_each(|address| set(&["LAUNCH_NODE_IPADDR"], &address.ip()));
        if self.options.without_gpus {
            env.extend(launcher::gpus::RUNTIME_VARIABLES.map(|name| (name.into(), OsString::new())));
        }
        env
    }

    /// The file of each task.
    fn files(&self, pattern: &str) -> Vec<PathBuf> {
        let (user, names) = (crate::client::jobs::user(self.job.uid), self.node_names());
        let directory = Path::new(self.options.chdir.as_deref().unwrap_or(""));
        let file = |(task, &node_index): (usize, &usize)| {
            let writer = Writer {
                job: &self.job,
                user: &user,
                node: &names[node_index],
                node_index,
                step: Some(self.number),
                task,
            };
            directory.join(writer.expand(pattern.as_bytes()))
        };
        self.layout.tasks.iter().enumerate().map(file).collect()
    }

    /// Says which tasks read our standard input, and replaces that by the file of `--input`.
    fn open_input(&self) -> Result<StdinTarget, Error> {
        let (input, count) = (self.options.input.as_deref().unwrap_or("all"), self.layout.tasks.len());
        match input.parse::<u32>() {
            Ok(task) if (task as usize) < count => return Ok(StdinTarget::Rank(task)),
            Ok(_) => return Err(Problem::Expected("the number of one of the tasks").at("--input").into()),
            Err(_) if input == "all" => {}
            Err(_) => {
                let files = self.files(input);
                if files.iter().any(|file| *file != files[0]) {
                    return Err(Problem::Unsupported("all tasks read the same input").at("--input").into());
                }
                let opened =
                    std::fs::File::open(&files[0]).and_then(|file| Ok(rustix::stdio::dup2_stdin(file)?));
                opened.map_err(|source| Error::File { path: files[0].clone(), source })?;
            }
        }
        let is_null = rustix::fs::fstat(rustix::stdio::stdin())
            .is_ok_and(|own| own.st_rdev == rustix::fs::makedev(1, 3));
        Ok(match count {
            _ if is_null => StdinTarget::None,
            1 => StdinTarget::Rank(0),
            _ => StdinTarget::All,
        })
    }

    /// Tasks with a stated number of CPUs are bound to them, so that their threads do not pile up on the same ones.
    fn binding(&self) -> Option<Binding> {
        let width = self.demand.cpus_per_task;
        let by_default = width.filter(|_| !self.options.overlap).map(|_| TopologyLevel::Thread);
        let level = self.options.cpu_bind.or(by_default).filter(|level| *level != TopologyLevel::Machine)?;
        let map_by = if width.is_some() { TopologyLevel::Thread } else { level };
        Some(Binding { map_by: map_by.into(), bind_to: level.into(), width: width.unwrap_or(1) })
    }

    /// `SLURM_CPUS_ON_NODE`, from which programs choose their number of threads.
    fn cpus_on(&self, slot: &batch::NodeAllocation) -> u32 {
        let of_tasks = slot.ranks.saturating_mul(self.demand.cpus_per_task.unwrap_or(1));
        if self.options.exact || self.options.cpus_per_task.is_some() {
            of_tasks.min(slot.cores)
        } else {
            slot.cores
        }
    }

    pub fn launch(&self, allocation: Allocation) -> Result<LaunchSpec, Error> {
        let (options, Layout { nodes, tasks }, names) = (&self.options, &self.layout, self.node_names());
        let mut launch = LaunchSpec::default();
        launch.apps = vec![App {
            command: self.command.clone(),
            env: self.environment(),
            wdir: options.chdir.as_ref().map(PathBuf::from),
            placement: tasks
                .iter()
                .map(|index| (NodeId(nodes[*index].node), names[*index].clone()))
                .collect(),
        }];
        launch.universe.size = self.job.ranks();
        launch.allocation = Some(allocation);
        launch.mpi = options.mpi;
        launch.binding = self.binding();
        launch.report_bindings = options.report_bindings;
        launch.stdin = self.open_input()?;
        launch.label = options.label;
        launch.unbuffered = options.unbuffered;
        launch.output_files = [options.output.clone(), options.error.clone().or(options.output.clone())]
            .map(|pattern| pattern.filter(|pattern| pattern != "all"));
        launch.timeout = options.job.walltime.map(Duration::from_secs);
        launch.kill_on_bad_exit = options.kill_on_bad_exit;
        launch.gpus_per_rank = self.demand.gpus_per_task().filter(|_| !options.unbound_gpus);
        launch.step = Some(Step {
            cpus_per_task: if options.overlap { 0 } else { self.demand.occupied_by_task() },
            cpus_on_nodes: nodes.iter().map(|slot| self.cpus_on(slot)).collect(),
            gpus_on_nodes: nodes
                .iter()
                .map(|slot| if options.without_gpus { 0 } else { slot.gpus })
                .collect(),
            has_own_gpus: self.demand.has_own_gpus(),
            is_binding_optional: options.cpu_bind.is_none(),
            files: launch
                .output_files
                .each_ref()
                .map(|pattern| pattern.as_ref().map_or(Vec::new(), |own| self.files(own))),
            appends: options.append == Some(true),
        });
        Ok(launch)
    }

    /// `--pty`: task 0 becomes a remote command. Slurm gives the other tasks no input, so shells end at once there.
    pub fn run_on_terminal(&self) -> CommandResult {
        let is_shell = SHELLS.iter().any(|shell| Path::new(&self.command[0]).ends_with(shell))
            && self.command[1..].iter().all(|word| word.as_encoded_bytes().starts_with(b"-"));
        let Options { input, output, error, job, .. } = &self.options;
        if self.layout.tasks.len() > 1 && !is_shell
            || input.is_some()
            || output.is_some()
            || error.is_some()
            || job.walltime.is_some()
        {
            let reason = "it runs one task or a shell, without files or a time limit of its own";
            return Err(Problem::Unsupported(reason).at("--pty").into());
        }
        let (first, name) = (&self.layout.nodes[0], &self.node_names()[0]);
        let mut onnode = std::process::Command::new("/run/ssi/bin/onnode");
        onnode.arg(name).args(&self.command).current_dir(self.options.chdir.as_deref().unwrap_or("."));
        // Without a step's number, programs of Open MPI can be started directly, and further steps wait for CPUs.
        onnode.env_clear().envs(self.environment()).env_remove("SLURM_STEP_ID").env_remove("SLURM_STEPID");
        onnode.env("SLURMD_NODENAME", name).env("SLURM_CPUS_ON_NODE", first.cores.to_string());
        Err(Error::step("start the task")(crate::sys::exec(&mut onnode)))
    }
}
