//! `cargo xtask demo`: an MPI job on a local cluster, in eight steps that fit on one screen.
//!
//! Invariant: every printed claim was checked. The cluster is stopped however the demo ends, unless it succeeds with `--keep`.

mod build;
mod checkpoint;
mod drain;
mod failover;
mod job;
mod levelling;
mod ps;
mod results;
mod survivor;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::cluster::{Cluster, NodeRow};
use crate::error::Error;
use crate::leftovers::ClusterFootprint;
use crate::paths;
use crate::picture::GreyImage;
use crate::run;
use crate::setup::{self, Prerequisites};
use job::{JOB_DIR, Job, JobSnapshot};

const RANKS_PER_NODE: u32 = 2;
/// The job's time steps in the first attempt: about ten seconds on two cores.
const STEPS: u32 = 800;
/// The limit for lengthening a job that ends before it has been inspected.
const STEPS_MAX: u32 = STEPS * 256;
/// How many progress lines the job prints.
const REPORTS: u32 = 32;
/// The time steps of the job that gets killed, which must not finish first.
const STEPS_ENDLESS: u32 = 100_000_000;
const JOB_TIMEOUT: Duration = Duration::from_secs(300);
/// The width and height, in pixels, of the plate whose heat flow the job simulates.
const PLATE: (usize, usize) = (620, 300);

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Run the checkpoint job on Soft-RoCE, in a virtual machine
    #[arg(long, conflicts_with_all = ["keep", "dir"])]
    rdma: bool,
    /// Leave the cluster running at the end
    #[arg(long)]
    keep: bool,
    /// The number of nodes, 3 to 8
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(3..=8))]
    nodes: u32,
    /// The cluster's directory, which must not exist yet
    #[arg(long)]
    dir: Option<PathBuf>,
}

/// Runs `cargo xtask demo`.
pub fn command(options: &Options) -> Result<(), Error> {
    let nodes = options.nodes;
    let dir = match &options.dir {
        Some(dir) => std::path::absolute(dir).map_err(Error::io("find the directory"))?,
        None => crate::surroundings::temporary_directory().join(format!("ssi-demo-{}", std::process::id())),
    };
    setup::ready_for(Prerequisites::Mpi)?;
    // The emulated machine is too slow for anything but a fully optimised build.
    let built =
        if options.rdma { paths::build("build --release --package node")? } else { build::programs()? };
    run::stop_if_interrupted()?;
    let out = paths::root().join("demo-out");
    fs::create_dir_all(&out).map_err(Error::io(format!("create {}", out.display())))?;

    let begin = Instant::now();
    let ranks = if options.rdma {
        crate::verbs::checkpoint_demo(nodes)?;
        nodes
    } else {
        run_steps(nodes, dir, &out, options.keep)?;
        nodes * RANKS_PER_NODE
    };
    let took = begin.elapsed().as_secs_f32();
    println!("build {:.1} s, demo {took:.1} s", built.as_secs_f32());
    println!("demo ok: {ranks} ranks on {nodes} nodes, {took:.1} s");
    Ok(())
}

/// Runs all steps in order.
fn run_steps(nodes: u32, dir: PathBuf, out: &Path, keep: bool) -> Result<(), Error> {
    let begin = Instant::now();
    let cluster = step(1, "a cluster", || Cluster::up(build::directory()?.join("ssi"), dir, nodes))?;
    let table = step(1, "a cluster", || up(&cluster))?;
    let title =
        format!("a local cluster of {nodes} nodes, up in {:.1} s: ssi nodes", begin.elapsed().as_secs_f32());
    show(1, &title, table.0.lines());
    let footprint = cluster.footprint();

    let result = job_and_files(&cluster, &table.1, out, keep);
    if let Err(error) = result {
        drop(cluster);
        let left = footprint.settled();
        let all = if left.is_empty() { "nothing of it is left" } else { "but this is left:" };
        eprintln!("the cluster was taken down; {all}");
        left.iter().for_each(|line| eprintln!("    {line}"));
        return Err(error);
    }
    if keep {
        show(7, "the cluster stays up", [] as [&str; 0]);
        println!("{}", cluster.keep());
        return Ok(());
    }
    let namespaces = footprint.namespaces();
    step(8, "all is gone", || stop_and_check(cluster, &footprint))?;
    show(8, &format!("all is gone: processes, mounts, {namespaces} namespaces, files"), [] as [&str; 0]);
    Ok(())
}

/// Runs the demo's steps 2 to 7. With `keep`, no node is killed.
fn job_and_files(cluster: &Cluster, nodes: &[NodeRow], out: &Path, keep: bool) -> Result<(), Error> {
    let ranks = (cluster.nodes() * RANKS_PER_NODE) as usize;
    let last = cluster.nodes();
    step(2, "the job", || compile(cluster, out))?;
    let (job, seen, steps) = start_and_inspect(cluster, ranks)?;
    let started = format!(
        "ssirun -n {ranks} -ppn 2 {JOB_DIR}/heat: an unmodified MPI program, two ranks a node, {steps} steps"
    );
    show(2, &started, [] as [&str; 0]);
    let placement: Vec<String> = seen.placement.iter().map(|(pid, node)| format!("{pid}:{node}")).collect();
    let title = format!("ps -ef on node 2 (the same pids on every node; {} other processes)", seen.others);
    let placement = format!("where_pid (pid:node): {}", placement.join(" "));
    show(3, &title, seen.rows.iter().chain([&placement]));
    let stopped = format!(
        "kill -STOP from node {last}: the rank on node 1 stops (state T on node 2), the job stands still"
    );
    show(4, &stopped, ["kill -CONT: it goes on"]);
    let printed = step(2, "the job", || job.finish(JOB_TIMEOUT))?;

    let (message, took) = step(4, "a killed rank", || {
        Job::start(cluster, ranks, STEPS_ENDLESS, STEPS / REPORTS)?.kill_one(last)
    })?;
    let killed =
        format!("kill -KILL from node {last}: the job ended in {:.2} s, exit code 137", took.as_secs_f32());
    show(4, &killed, [message]);
    show(5, "the files on every node", step(5, "the files", || results::files(cluster, &printed, out))?);
    let (restarted, checksum) = step(5, "the checkpoint", || checkpoint::write_and_restart(cluster))?;
    show(5, "MPI-IO to one shared file, and a restart from it with another rank count", restarted);
    if crate::sys::is_root() {
        let drained = step(5, "the drain", || drain::save_and_resume(cluster, steps, &printed))?;
        show(5, "a node is drained under the MPI job", drained);
    }
    show(6, "the least loaded node", step(6, "the least loaded node", || results::loads(cluster, nodes))?);
    let spread = step(6, "load levelling", || levelling::spread(cluster, nodes))?;
    show(6, "load levelling: running programs move, and keep their pids", spread);
    if !keep {
        let lost = step(7, "the loss of a node", || {
            failover::kill_leader_and_restart(cluster, &checksum, steps, &printed)
        })?;
        show(7, "a node dies and no file is lost", lost);
    }
    Ok(())
}

/// Starts the job and inspects it while it runs. Retries with more time steps if it finishes too early.
fn start_and_inspect(cluster: &Cluster, ranks: usize) -> Result<(Job<'_>, JobSnapshot, u32), Error> {
    let mut steps = STEPS;
    loop {
        let mut job = step(2, "the job", || Job::start(cluster, ranks, steps, steps / REPORTS))?;
        let seen = step(3, "one view of all processes", || job.inspect()).and_then(|seen| {
            let rank = seen.placement.iter().rfind(|(_, node)| **node == 1).map_or(0, |(pid, _)| *pid);
            step(4, "stop and continue", || job.stop_and_continue(rank, cluster.nodes()))?;
            Ok(seen)
        });
        match seen {
            Ok(seen) => return Ok((job, seen, steps)),
            Err(error) if error.is_interruption() => return Err(error),
            // On a fast machine the job can succeed before the inspection is complete.
            Err(_) if steps < STEPS_MAX && job.has_succeeded()? => steps *= 4,
            Err(error) => return Err(error),
        }
    }
}

/// Checks that all nodes are UP.
fn up(cluster: &Cluster) -> Result<(String, Vec<NodeRow>), Error> {
    let (text, rows) = cluster.table()?;
    let right = rows.len() == cluster.nodes() as usize && rows.iter().all(|row| row.state == "UP");
    let why = format!("`ssi nodes` must list {} nodes, all UP", cluster.nodes());
    if right { Ok((text, rows)) } else { Err(Error::check(why, text)) }
}

/// Compiles the MPI program into the shared filesystem, and copies its input there.
fn compile(cluster: &Cluster, out: &Path) -> Result<(), Error> {
    let (width, height) = PLATE;
    let plate = out.join("plate.pgm");
    let what = format!("write {}", plate.display());
    fs::write(&plate, GreyImage::plate(width, height).to_pgm()).map_err(Error::io(what))?;
    let source = paths::root().join("examples/heat/heat.c").display().to_string();
    cluster.run_on(1, &["mkdir", "-p", JOB_DIR])?;
    let copied = cluster.run_on(1, &["cp", &plate.display().to_string(), &format!("{JOB_DIR}/plate.pgm")]);
    fs::remove_file(&plate).map_err(Error::io(format!("remove {}", plate.display())))?;
    copied?;
    // Plain `mpicc` may be Open MPI's, if that is installed too.
    cluster.run_on(1, &["mpicc.mpich", "-O2", "-o", &format!("{JOB_DIR}/heat"), &source, "-lm"])?;
    Ok(())
}

/// Stops the cluster, and checks that it left nothing behind.
fn stop_and_check(mut cluster: Cluster, footprint: &ClusterFootprint) -> Result<(), Error> {
    cluster.down()?;
    let left = footprint.settled();
    if left.is_empty() {
        Ok(())
    } else {
        Err(Error::check("nothing of the cluster may be left", left.join("\n")))
    }
}

/// Runs a step, and labels its error with the step's number and title.
fn step<T>(number: u32, title: &str, run: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
    run().map_err(|cause| match cause {
        cause @ Error::Step { .. } => cause,
        cause => Error::Step { number, title: title.to_owned(), cause: Box::new(cause) },
    })
}

/// Prints a step's title and results.
fn show<L: AsRef<str>>(number: u32, title: &str, lines: impl IntoIterator<Item = L>) {
    println!("[{number}] {title}");
    lines.into_iter().for_each(|line| println!("    {}", line.as_ref()));
}
