//! `srun`: finds the job of a step, or creates one, and runs the step in it.

mod tasks;
mod waiting;

use super::arguments::{self, Arguments, IN_NEW_JOB};
use super::sbatch;
use crate::cli::commands::CommandResult;
use crate::cli::commands::jobs::interactive::Caller;
use crate::cli::commands::jobs::stalls::NodeWait;
use crate::cli::commands::jobs::submitted::despite_restarts;
use crate::{Error, note};
use admin::SocketPaths;
use batch::slurm::step::{DEFAULTS, Demand, SETTINGS};
use batch::slurm::table::RUN;
use batch::slurm::{LINKS_DIRECTORY, Options, Problem, has_classes};
use batch::{Job, JobNumber};
use launcher::allocation::Allocation;
use launcher::hosts::Resolver;
use std::ffi::OsString;
use tasks::Tasks;

/// The options that only a whole job can have.
const OF_JOBS: [&str; 4] = ["begin", "dependency", "hold", "signal"];

pub fn run(sockets: &SocketPaths, arguments: Arguments<RUN>) -> CommandResult {
    let mut options = Options::default();
    arguments::apply_variables(&mut options, SETTINGS)?;
    arguments::apply(&mut options, "", &arguments.given)?;
    if arguments.words.iter().any(|word| word == ":") {
        return Err(Problem::Unsupported("start several programs with ssirun -n 1 A : -n 4 B")
            .at("\":\"")
            .into());
    }
    if let Some(task) = options.output.iter().chain(&options.error).find(|name| name.parse::<u32>().is_ok()) {
        return Err(Problem::Unsupported("the output of one task cannot be selected; use -o out.%t")
            .at(task)
            .into());
    }
    let own = launcher::srun::own_job();
    if options.jobid.is_some() && options.jobid != own {
        return Err(Problem::Unsupported("steps start only inside their job; onnode reaches its nodes")
            .at("--jobid")
            .into());
    }
    match own {
        Some(number) if arguments.is_proxy => waiting::serve_as_proxy(JobNumber(number), options.quiet),
        Some(number) if arguments.is_in_new_job && !options.pty => {
            let outcome = in_job(sockets, JobNumber(number), options, arguments);
            let code = outcome.inspect_err(|error| note!("srun: {error}")).unwrap_or(1);
            batch::Session::end_job(number, code).map_err(Error::step("end the job")).map(|()| code)
        }
        Some(number) => in_job(sockets, JobNumber(number), options, arguments),
        // A second job could wait for ever for the CPUs of this one.
        None if Allocation::is_present() => {
            Err(Problem::Unsupported("it lacks the variables of SSI's sbatch or salloc; use ssirun")
                .at("this job")
                .into())
        }
        None => in_new_job(sockets, options, arguments),
    }
}

/// Runs the same command line in a new job, which leaves the directory and the environment for the step to change.
fn in_new_job(sockets: &SocketPaths, mut options: Options, arguments: Arguments<RUN>) -> CommandResult {
    sbatch::name_after(&mut options, &arguments.words[0]);
    (options.chdir, options.export) = (None, Vec::new());
    let mut line = vec![format!("{LINKS_DIRECTORY}/srun"), format!("--{IN_NEW_JOB}")];
    // The queue enforces the time limit, which root may raise.
    line.extend(arguments.given.iter().filter(|(name, _)| *name != "time").map(arguments::word));
    let line = line.into_iter().chain(["--".into()]).map(OsString::from).chain(arguments.words);
    let caller = Caller::Srun { has_pty: options.pty };
    sbatch::allocate(sockets, options, &Vec::from_iter(line), caller)
}

fn check_step(options: &Options, arguments: &Arguments<RUN>, job: &Job) -> Result<(), Error> {
    let classes = job.chunk_classes.first().map_or("", String::as_str);
    let is_of_jobs =
        |name| OF_JOBS.contains(&name) || name == "constraint" && !has_classes(classes, &options.constraint);
    if let Some((name, _)) = arguments.given.iter().find(|(name, _)| is_of_jobs(*name)) {
        return Err(Problem::Unsupported("give this option to the job, not to a step")
            .at(format!("--{name}"))
            .into());
    }
    options.warnings.iter().for_each(|warning| note!("srun: warning: {warning}"));
    Ok(())
}

fn in_job(
    sockets: &SocketPaths,
    id: JobNumber,
    mut options: Options,
    arguments: Arguments<RUN>,
) -> CommandResult {
    let (table, local) = despite_restarts(sockets, || crate::client::view(sockets))?;
    let mut resolver = Resolver::new(&table, base::NodeId(local));
    let allocation =
        Allocation::from_environment(&mut resolver)?.expect("a job of the queue has a node file");
    let (number, job) = despite_restarts(sockets, || {
        Ok(crate::client::jobs::connect(sockets)?.next_step(id, allocation.hosts[0].node)?)
    })?;
    // A task that starts a step would wait for its own CPUs.
    options.overlap |= std::env::var_os("SLURM_STEP_ID").is_some();
    if arguments.is_in_new_job {
        // The job may have needed more nodes than the options name.
        options.set("", "nodes", &job.slots.len().to_string())?;
    }
    let mut defaults = Options::default();
    arguments::apply_variables(&mut defaults, DEFAULTS)?;
    let demand = Demand::new(&mut options, &defaults, job.slots.clone(), &mut resolver)?;
    if !arguments.is_in_new_job {
        check_step(&options, &arguments, &job)?;
    }
    let (holder, free) = match job.slots[0].node {
        first if first == local => waiting::here(id, &demand, options.quiet)?,
        first => waiting::through_proxy(&table.name_of(first), &demand, options.quiet)?,
    };
    let layout = demand.lay_out(&free).expect("a claim is taken only for a step that fits");
    let wait = NodeWait::new("srun", None);
    let is_needed = |node: base::NodeId| layout.nodes.iter().any(|own| own.node == node.0);
    let current = || despite_restarts(sockets, || crate::client::view(sockets));
    while wait.until_change(sockets, &current()?.0, is_needed)? {}
    let tasks =
        Tasks { sockets, table: &table, job, number, options, demand, layout, command: arguments.words };
    if tasks.options.pty {
        drop(holder);
        return tasks.run_on_terminal();
    }
    Ok(tasks.launch(allocation)?.run(&sockets.admin_socket(), None))
}
