//! An idle Slurm job step, by which `ssirun` learns of the signals that Slurm sends to steps only: the warning of
//! `sbatch --signal`, those of `scancel --signal`, and the end of an allocation under `salloc`.
//!
//! Where Slurm uses cgroups, the step has a task on every node, and each agent joins the cgroups of that task.

use super::{BatchNotice, gpus, output_of, slurm, variable};
use libc::{SIGALRM, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGURG, SIGUSR1, SIGUSR2, SIGXCPU};
use std::collections::HashMap;
use std::io::{self, BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

/// The delay before restarting a Slurm step that has ended while the allocation lives.
const RETRY: Duration = Duration::from_secs(30);
/// How long to wait for the next task of a step to report.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for Slurm to end a step, and so to record what it has used.
const END_TIMEOUT: Duration = Duration::from_secs(10);
const SIGNALS: [i32; 9] = [SIGHUP, SIGINT, SIGQUIT, SIGUSR1, SIGUSR2, SIGALRM, SIGTERM, SIGURG, SIGXCPU];
/// These would make srun label or redirect the step's streams, or give it only a part of a node's allocation.
const UNWANTED_VARIABLES: [&str; 12] = [
    "SLURM_LABELIO",
    "SLURM_STDOUTMODE",
    "SLURM_STDINMODE",
    "SLURM_DISTRIBUTION",
    "SLURM_EXACT",
    "SLURM_CPUS_PER_TASK",
    "SRUN_CPUS_PER_TASK",
    "SLURM_TRES_PER_TASK",
    "SLURM_GPUS_PER_TASK",
    "SLURM_NTASKS_PER_GPU",
    "SLURM_GPU_BIND",
    "SLURM_TRES_BIND",
];

/// A script that prints its node, its pid and its GPUs. In the first task, it then prints each of the signals named in
/// its arguments when it arrives. Its stdin is a pipe from `ssirun`, so it exits when `ssirun` does. But when a job ends,
/// Slurm may kill srun, which leaves that pipe open. The script then gives the ranks a few seconds, and exits.
fn script() -> String {
    let gpus = gpus::RUNTIMES.map(|name| format!("${{{name}+{name}=${name}}}")).join(" ");
    format!(
        r#"trap '' "$@"; exec 3<&0; cat <&3 & reader=$!
report() {{
    [ "$SLURM_PROCID" = 0 ] && echo $1
    [ $1 = {SIGTERM} ] && squeue -h -j "$SLURM_JOB_ID" -o %T | grep -q COMPLETING && sleep 5 && kill -KILL $reader
}} 2>/dev/null
for number; do trap "report $number" $number; done
echo task "$SLURMD_NODENAME" $$ {gpus}
while kill -0 $reader 2>/dev/null; do wait $reader; done; exit 0"#
    )
}

/// Starts a step with one task on each of `nodes` nodes.
fn srun(job: &str, nodes: usize, errors: Stdio) -> io::Result<Child> {
    let mut step = Command::new("srun");
    step.args([
        "--jobid",
        job,
        "--overlap",
        "--whole",
        "--mem=0",
        "--mpi=none",
        "--cpu-bind=none",
        "--quiet",
    ]);
    step.args([format!("--nodes={nodes}"), format!("--ntasks={nodes}")]).arg("--ntasks-per-node=1");
    step.args(["--job-name=ssirun", "/bin/sh", "-c", &script(), "ssirun"]);
    step.args(SIGNALS.map(|number| number.to_string()));
    for name in UNWANTED_VARIABLES {
        step.env_remove(name);
    }
    step.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(errors).process_group(0).spawn()
}

fn has_ended(job: &str) -> bool {
    slurm::show_job(job).is_ok_and(|shown| slurm::has_ended(&shown, job))
}

fn report_end(job: &str, notices: &Sender<BatchNotice>) {
    let _ = notices.send(BatchNotice::Abort(format!("Slurm job {job} has ended")));
}

/// The step's task on one node.
pub struct StepTask {
    /// Its pid on the node's host.
    pub pid: u32,
    /// The `NAME=VALUE` pairs that show it the step's GPUs.
    pub env: Vec<String>,
}

fn parse_task(line: &str) -> Option<(String, StepTask)> {
    let mut words = line.strip_prefix("task ")?.split(' ');
    let (node, pid) = (words.next()?.into(), words.next()?.parse().ok()?);
    Some((node, StepTask { pid, env: words.map(String::from).collect() }))
}

/// Reports a step's tasks and signals until it has ended.
fn follow(
    job: &str,
    mut step: Child,
    notices: &Sender<BatchNotice>,
    mut on_task: impl FnMut((String, StepTask)),
) {
    let lines =
        step.stdout.take().into_iter().flat_map(|out| BufReader::new(out).lines().map_while(Result::ok));
    for line in lines {
        match line.parse() {
            // While the Slurm job still runs, SIGTERM is only an early warning and is forwarded like other signals.
            Ok(SIGTERM) if has_ended(job) => report_end(job, notices),
            Ok(number) => drop(notices.send(BatchNotice::Signal(number))),
            Err(_) => parse_task(&line).into_iter().for_each(&mut on_task),
        }
    }
    let _ = step.wait();
}

/// Keeps a step of one task running and reports its signals, until the job has ended.
pub fn watch(job: &str, notices: &Sender<BatchNotice>) {
    loop {
        if let Ok(step) = srun(job, 1, Stdio::null()) {
            follow(job, step, notices, drop);
        }
        if has_ended(job) {
            return report_end(job, notices);
        }
        std::thread::park_timeout(RETRY);
    }
}

/// True if Slurm puts the tasks of its steps into cgroups.
pub fn has_cgroups() -> bool {
    if std::fs::read_to_string("/proc/self/cgroup").is_ok_and(|own| pm::cgroup::is_in_step(&own)) {
        return true;
    }
    // Under salloc, this process is in no step.
    let shown = || output_of(Command::new("scontrol").args(["show", "config"])).unwrap_or_default();
    let names_plugin =
        |config: String| ["proctrack/cgroup", "task/cgroup"].iter().any(|name| config.contains(name));
    variable("SLURMD_NODENAME").is_none() && names_plugin(shown())
}

/// A step with a task on every node of the job. Dropping it ends the step.
pub struct StepOnAllNodes {
    /// By Slurm's name for the node.
    pub tasks: HashMap<String, StepTask>,
    input: Option<ChildStdin>,
    /// Disconnects when the step has ended.
    reports: Receiver<(String, StepTask)>,
}

impl StepOnAllNodes {
    /// Starts the step, and waits for its tasks.
    pub fn start(job: &str, nodes: usize, notices: &Sender<BatchNotice>) -> io::Result<StepOnAllNodes> {
        let (mut srun, (sender, reports)) = (srun(job, nodes, Stdio::inherit())?, channel());
        let mut step = StepOnAllNodes { tasks: HashMap::new(), input: srun.stdin.take(), reports };
        let (job, notices) = (job.to_owned(), notices.clone());
        std::thread::spawn(move || {
            // The launch's signals are for its main thread.
            pm::sys::signal::block_all();
            follow(&job, srun, &notices, |task| drop(sender.send(task)));
        });
        while step.tasks.len() < nodes {
            let (node, task) = step.reports.recv_timeout(START_TIMEOUT).map_err(|error| match error {
                RecvTimeoutError::Timeout => io::ErrorKind::TimedOut.into(),
                RecvTimeoutError::Disconnected => io::Error::other("srun has failed"),
            })?;
            step.tasks.insert(node, task);
        }
        Ok(step)
    }
}

impl Drop for StepOnAllNodes {
    fn drop(&mut self) {
        self.input = None;
        while self.reports.recv_timeout(END_TIMEOUT).is_ok() {}
    }
}
