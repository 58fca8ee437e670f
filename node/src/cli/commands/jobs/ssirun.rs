//! `ssirun`: an MPI program, or any command, as a job of N ranks.

mod mpiexec_syntax;
mod options;
mod values;

pub use mpiexec_syntax::normalize;
pub use options::Ssirun;

use super::save;
use super::stalls::{self, NodeWait};
use crate::cli::commands::CommandResult;
use crate::client::view;
use crate::error::UsageError;
use crate::note;
use admin::SocketPaths;
use admin::wire::{NodeState, View};
use base::NodeId;
use launcher::allocation::{Allocation, BatchSystem};
use launcher::arch::{self, ProgramBuilds};
use launcher::checkpoint::{Checkpoint, SAVED};
use launcher::hosts::{Host, Resolver};
use launcher::placement::{PlacementOptions, ProgramDemand};
use launcher::{App, Binding, LaunchSpec, StdinTarget, TopologyLevel, Universe, registry};
use options::ProgramArgs;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::{Duration, Instant};

type Environment = BTreeMap<OsString, OsString>;

impl Ssirun {
    /// Places the ranks, runs them, and ends with the job's exit code.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let programs = mpiexec_syntax::split_programs(&self).unwrap_or_else(|error| error.exit());
        let sockets = SocketPaths::find(dir)?;
        let (mut recovered, began) = (None, Instant::now());
        loop {
            let wait = NodeWait::new("ssirun", self.launch().timeout);
            let (mut launch, registry) = loop {
                // A job that goes back to its last save makes do with the nodes that are UP.
                let ((table, local), may_wait) = (view(&sockets)?, recovered.is_none() && !self.dry_run);
                match self.place(&sockets, (&table, NodeId(local)), &programs, recovered.take()) {
                    Err(error) if may_wait && stalls::may_explain(&table, &error) => {
                        if !wait.until_change(&sockets, &table, |_| true)? {
                            return Err(error);
                        }
                    }
                    placed => break placed?,
                }
            };
            if self.every.is_some() {
                launch.timeout = launch
                    .timeout
                    .map(|all| all.saturating_sub(Duration::from_secs(began.elapsed().as_secs())));
            }
            let queued =
                launch.allocation.as_ref().filter(|allocation| allocation.system == BatchSystem::Ssi);
            let queued =
                queued.filter(|_| launch.checkpoint.is_some()).map(|allocation| allocation.job.clone());
            queued.iter().try_for_each(|job| save::check_queued(&sockets, job, &launch))?;
            queued
                .iter()
                .filter(|_| self.every.is_some())
                .for_each(|job| save::make_rerunnable(&sockets, job));
            let mut code = launch.run(&sockets.admin_socket(), Some(registry));
            if let Some(lost) = launch.checkpoint.take_if(|checkpoint| checkpoint.is_lost()) {
                match lost.go_back() {
                    Ok(checkpoint) => recovered = Some(checkpoint),
                    Err(error) => {
                        note!("ssirun: {error}");
                        return Ok(code);
                    }
                }
                if launch.allocation.is_none() {
                    continue;
                }
                note!("ssirun: the job is back at its last save; the same command resumes it");
                code = SAVED;
            }
            // The next run needs the directory's lock.
            let wants_requeue = recovered.take().is_some()
                || launch.checkpoint.take().is_some_and(|checkpoint| checkpoint.wants_requeue());
            if let Some(Err(error)) =
                queued.filter(|_| wants_requeue).map(|job| save::requeue_own(&sockets, &job))
            {
                note!("ssirun: the batch job is not requeued: {error}");
            }
            return Ok(code);
        }
    }

    /// Returns the launch, and the connection that has reserved its cores. `recovered` is the directory of a lost one.
    fn place(
        &self,
        sockets: &SocketPaths,
        (table, local): (&View, NodeId),
        programs: &[ProgramArgs],
        recovered: Option<Checkpoint>,
    ) -> Result<(LaunchSpec, registry::Client), crate::Error> {
        let mut resolver = Resolver::new(table, local);
        let mut launch = self.launch();
        launch.allocation = Allocation::from_environment(&mut resolver)?;
        let open = |path: &Path| recovered.map_or_else(|| Checkpoint::open(path, BTreeMap::new()), Ok);
        let checkpoint = self.checkpoint.as_deref().map(open).transpose()?;
        launch.checkpoint =
            checkpoint.map(|own| own.allowing_copy(self.resume_copy).saving_every(self.every, &self.keep));
        let mut parts: Vec<ProgramDemand> =
            programs.iter().map(|program| program.part(&mut resolver)).collect::<Result<_, _>>()?;
        let cores_per_rank = launch.binding.map_or(1, |binding| binding.width);
        let mut registry = registry::Client::for_launch(
            &sockets.admin_socket(),
            launch.allocation.as_mut(),
            cores_per_rank,
        )?;
        let map_by = self.map_by.unwrap_or_default();
        let mut policy = PlacementOptions {
            view: table,
            allocation: launch.allocation.as_ref(),
            per_node: self.ppn.filter(|count| *count > 0).or(map_by.per_node).or(self.pernode.then_some(1)),
            nodes: self.nodes.or_else(|| self.saved_nodes(&launch, table, &parts)),
            cores_per_rank,
            cyclic: map_by.cyclic,
            oversubscribe: self.oversubscribe || map_by.oversubscribe,
        };
        launch.universe = self.universe(&policy, &parts);
        if let Some(ranks) = launch.checkpoint.as_ref().and_then(Checkpoint::protected_ranks)
            && launch.allocation.is_none()
        {
            fit_to_remaining_nodes(&mut policy, &mut parts, ranks);
        }
        let suitable = programs.iter().map(|program| {
            let directory = program.wdir.as_deref().or(self.first.wdir.as_deref()).unwrap_or(Path::new(""));
            let builds = ProgramBuilds::find(&program.command[0], directory);
            arch::suitable(table, builds.as_ref(), program.arch.as_deref())
        });
        let suitable: Vec<_> = suitable.collect::<Result<_, _>>()?;
        policy.restrict(&mut parts, &suitable)?;
        let placed = policy.place(&parts, &mut |demand| registry.place(demand))?;
        let size: usize = placed.iter().map(Vec::len).sum();
        if let StdinTarget::Rank(rank) = self.stdin
            && rank as usize >= size
        {
            return Err(UsageError::StdinRank { last: size - 1, rank }.into());
        }
        let architectures: BTreeSet<_> =
            placed.iter().flatten().filter_map(|node| table.node(*node)).map(|node| &node.arch).collect();
        if architectures.len() > 1 && launch.mpi != launcher::PmiMode::None {
            note!(
                "ssirun: the job spans architectures, and MPI may not convert types such as long double between them; \
                 --arch keeps it on one"
            );
        }
        if let Some(checkpoint) = &mut launch.checkpoint {
            let used =
                BTreeSet::from_iter(placed.iter().flatten()).into_iter().filter_map(|node| table.node(*node));
            checkpoint.set_addresses(crate::rails::job_addresses(&Vec::from_iter(used)));
        }
        let inherited = crate::daemon::view::environment::inherited(sockets).into_iter().collect();
        for (program, nodes) in programs.iter().zip(placed) {
            program.check_arch(table, &nodes)?;
            launch.apps.push(App {
                command: program.command.clone(),
                env: self.environment(program, &inherited),
                wdir: program.wdir.clone().or(self.first.wdir.clone()),
                placement: nodes.into_iter().map(|node| (node, table.name_of(node.0))).collect(),
            });
        }
        Ok((launch, registry))
    }

    /// A saved job that is placed by load gets as many nodes as it had, if there are so many.
    fn saved_nodes(&self, launch: &LaunchSpec, table: &View, parts: &[ProgramDemand]) -> Option<u32> {
        let is_by_load = launch.allocation.is_none()
            && (self.ppn, self.map_by.and_then(|map_by| map_by.per_node), self.pernode)
                == (None, None, false)
            && matches!(parts, [only] if only.hosts.is_empty() && only.ranks.is_some());
        let up =
            table.nodes.iter().filter(|node| node.state() == NodeState::Up && !node.draining).count() as u32;
        launch.checkpoint.as_ref()?.saved_nodes().filter(|_| is_by_load && up > 0).map(|saved| saved.min(up))
    }

    fn launch(&self) -> LaunchSpec {
        let in_directory = |stream: &str| {
            self.output_filename
                .as_ref()
                .map(|directory| format!("{}/1/rank.%r/{stream}", directory.replace('%', "%%")))
        };
        let from_environment = || values::duration(&std::env::var("MPIEXEC_TIMEOUT").ok()?).ok();
        let mut launch = LaunchSpec::default();
        launch.mpi = self.mpi;
        launch.binding = self.binding();
        launch.report_bindings = self.report_bindings;
        launch.dry_run = self.dry_run;
        launch.stdin = self.stdin;
        launch.label = self.prepend_rank;
        launch.unbuffered = self.unbuffered;
        launch.output_files = [(&self.outfile_pattern, "stdout"), (&self.error, "stderr")]
            .map(|(own, stream)| own.clone().or(self.output.clone()).or(in_directory(stream)));
        launch.timeout = self.timeout.or_else(from_environment).filter(|timeout| !timeout.is_zero());
        launch.local_view = self.localview;
        launch.kill_on_bad_exit = self.kill_on_bad_exit == Some(true);
        launch.gpus_per_rank = self.gpus_per_task;
        launch.for_torch = self.torch;
        launch.verbose = self.verbose;
        launch.allowance = self.allowance.given();
        launch
    }

    /// Spawned ranks stay on the nodes that the command line names.
    fn universe(&self, policy: &PlacementOptions<'_>, parts: &[ProgramDemand]) -> Universe {
        let mut universe = Universe::default();
        universe.oversubscribe = policy.oversubscribe;
        if parts.first().is_some_and(|first| !first.hosts.is_empty()) {
            universe.hosts = parts.iter().flat_map(|part| part.hosts.clone()).collect();
        }
        let slots = |hosts: &[Host]| match policy.per_node {
            Some(each) => {
                each.saturating_mul(hosts.iter().map(|host| host.node).collect::<BTreeSet<_>>().len() as u32)
            }
            None => hosts.iter().map(|host| host.slots.unwrap_or(1)).fold(0, u32::saturating_add),
        };
        let up = policy.view.nodes.iter().filter(|node| node.state() == NodeState::Up && !node.draining);
        universe.size = self.usize.unwrap_or_else(|| match policy.allocation {
            _ if !universe.hosts.is_empty() => slots(&universe.hosts),
            Some(allocation) => slots(&allocation.hosts),
            None => up.map(|node| node.cpus / policy.cores_per_rank.max(1)).sum(),
        });
        universe
    }

    /// Ranks are bound only on request; a missing option follows from the others.
    fn binding(&self) -> Option<Binding> {
        let map_by = self.map_by.unwrap_or_default();
        let width = self.cpus_per_task.or(map_by.width).or(self.bind_to.and_then(|bind_to| bind_to.width));
        let unit = if self.use_hwthread_cpus || map_by.level == Some(TopologyLevel::Thread) {
            TopologyLevel::Thread
        } else {
            TopologyLevel::Core
        };
        let bind_to = self.bind_to.map(|bind_to| bind_to.level).or(width.map(|_| unit)).or(map_by.level)?;
        let binding = Binding {
            map_by: map_by.level.unwrap_or(bind_to).into(),
            bind_to: bind_to.into(),
            width: width.unwrap_or(1),
        };
        (bind_to != TopologyLevel::Machine || width.is_some()).then_some(binding)
    }

    fn environment(&self, program: &ProgramArgs, inherited: &Environment) -> Environment {
        let only = |none: bool, list: &[OsString]| (none || !list.is_empty()).then(|| list.to_vec());
        let exports_all =
            self.export.is_empty() || self.export.iter().any(|word| word.eq_ignore_ascii_case("ALL"));
        let mut env = inherited.clone();
        if let Some(kept) =
            only(program.envnone, &program.envlist).or(only(self.genvnone || !exports_all, &self.genvlist))
        {
            env.retain(|name, _| kept.contains(name) || name == "PATH");
        }
        for word in self.export.iter().chain(&self.first.x).chain(&program.x).map(|word| word.as_bytes()) {
            if let Some(at) = word.iter().position(|byte| *byte == b'=') {
                env.insert(OsStr::from_bytes(&word[..at]).into(), OsStr::from_bytes(&word[at + 1..]).into());
            } else if let Some((name, value)) = inherited.get_key_value(OsStr::from_bytes(word)) {
                env.insert(name.clone(), value.clone());
            }
        }
        for (prefix, pairs) in [("OMPI_MCA_", &self.mca), ("", &self.genv), ("", &program.env)] {
            env.extend(
                pairs
                    .as_chunks()
                    .0
                    .iter()
                    .map(|[name, value]| (OsString::from_iter([OsStr::new(prefix), name]), value.clone())),
            );
        }
        env
    }
}

/// Lets a job with `--every` go on with its numbers of `ranks`, although nodes that its options ask for are missing.
fn fit_to_remaining_nodes(policy: &mut PlacementOptions<'_>, parts: &mut [ProgramDemand], ranks: &[u32]) {
    let up = policy.view.nodes.iter().filter(|node| node.state() == NodeState::Up && !node.draining);
    let up = BTreeSet::from_iter(up.map(|node| node.node_id()));
    let mut fewest = up.len();
    for (part, ranks) in parts.iter_mut().zip(ranks) {
        part.ranks.get_or_insert(*ranks);
        policy.oversubscribe |= part.hosts.extract_if(.., |host| !up.contains(&host.node)).count() > 0;
        if !part.hosts.is_empty() {
            fewest = fewest.min(BTreeSet::from_iter(part.hosts.iter().map(|host| host.node)).len());
        }
    }
    let nodes = policy.nodes.unwrap_or(u32::MAX).min(fewest.max(1) as u32);
    policy.nodes = policy.nodes.map(|_| nodes);
    policy.per_node = policy.per_node.map(|each| each.max(ranks.iter().sum::<u32>().div_ceil(nodes)));
}

impl ProgramArgs {
    /// Checks that all chosen nodes have the architecture of `--arch`, which a host list may contradict.
    fn check_arch(&self, table: &View, nodes: &[NodeId]) -> Result<(), arch::Error> {
        let Some(wanted) = self.arch.clone() else { return Ok(()) };
        match table.nodes.iter().find(|node| node.arch != wanted && nodes.contains(&node.node_id())) {
            Some(node) => {
                Err(arch::Error::OtherNode { node: node.name.clone(), arch: node.arch.clone(), wanted })
            }
            None => Ok(()),
        }
    }

    fn part(&self, resolver: &mut Resolver<'_>) -> Result<ProgramDemand, launcher::hosts::Error> {
        let hosts = match &self.hostfile {
            Some(file) => resolver.file(file)?,
            None if self.hosts.is_empty() => Vec::new(),
            None => resolver.list("--hosts", &self.hosts.join(","))?,
        };
        Ok(ProgramDemand { ranks: self.ranks, hosts })
    }
}
