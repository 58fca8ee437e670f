//! An idle Slurm job step, by which `ssirun` learns of the signals that Slurm sends to steps only: the warning of
//! `sbatch --signal`, those of `scancel --signal`, and the end of an allocation under `salloc`.
//!
//! Where Slurm uses cgroups, the step has a task on every node, and each agent joins the cgroups of that task.

use super::{BatchNotice, gpus, slurm, variable};
use crate::hosts::Host;
use libc::{SIGALRM, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGURG, SIGUSR1, SIGUSR2, SIGXCPU};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use std::collections::HashMap;
use std::io::{self, BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

/// The delay before restarting a Slurm step that has ended while the allocation lives.
const RETRY: Duration = Duration::from_secs(30);
/// How long to wait for the next task of a step to report.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// A step that Slurm has not ended after this time is overdue.
const END_DELAY: Duration = Duration::from_secs(10);
const END_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The variable that selects the [`CgroupPolicy`].
const SWITCH: &str = "SSIRUN_SLURM_CGROUPS";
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

/// The reason why the ranks would escape Slurm's limits and accounting.
#[derive(Debug, thiserror::Error)]
#[error("cannot put the ranks into Slurm's cgroups: {0}")]
pub struct OutsideSlurm(String);

impl OutsideSlurm {
    pub fn because(error: impl ToString) -> OutsideSlurm {
        OutsideSlurm(error.to_string())
    }

    /// The warning for a job that runs all the same.
    pub fn warning(&self) -> String {
        format!("warning: {self}; they run outside its limits and accounting, which {SWITCH}=require forbids")
    }
}

/// What becomes of ranks that cannot join Slurm's cgroups.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CgroupPolicy {
    /// They run, with a warning. This is the default, because they ran under release 0.2, which joined no cgroups.
    Warn,
    /// The job fails.
    Require,
    /// No rank tries to join.
    Off,
}

impl CgroupPolicy {
    pub fn from_environment() -> Result<CgroupPolicy, OutsideSlurm> {
        match variable(SWITCH).as_deref() {
            None | Some("" | "warn") => Ok(CgroupPolicy::Warn),
            Some("require") => Ok(CgroupPolicy::Require),
            Some("off") => Ok(CgroupPolicy::Off),
            Some(other) => Err(OutsideSlurm(format!("{SWITCH} is {other:?}; expected warn, require or off"))),
        }
    }

    /// Fails or warns, because `error` keeps the ranks out of the cgroups.
    pub fn on_failure(self, error: impl ToString) -> Result<(), OutsideSlurm> {
        let outside = OutsideSlurm::because(error);
        if self == CgroupPolicy::Require {
            return Err(outside);
        }
        crate::messages::say(&format!("ssirun: {}", outside.warning()));
        Ok(())
    }
}

/// True if Slurm, which has the configuration `config`, puts the tasks of its steps into cgroups.
pub fn has_cgroups(config: &str) -> bool {
    // Under salloc, this process is in no step.
    ["proctrack/cgroup", "task/cgroup", "jobacct_gather/cgroup"].iter().any(|name| config.contains(name))
        || std::fs::read_to_string("/proc/self/cgroup").is_ok_and(|own| pm::cgroup::is_in_step(&own))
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
    /// Starts the step, and waits for its task on each of the job's `hosts`.
    pub fn start(job: &str, hosts: &[Host], notices: &Sender<BatchNotice>) -> io::Result<StepOnAllNodes> {
        let (mut srun, (sender, reports)) = (srun(job, hosts.len(), Stdio::inherit())?, channel());
        let process = pidfd_open(Pid::from_child(&srun), PidfdFlags::empty())?;
        let mut step = StepOnAllNodes { tasks: HashMap::new(), input: srun.stdin.take(), reports };
        let (job, notices) = (job.to_owned(), notices.clone());
        std::thread::spawn(move || {
            // The launch's signals are for its main thread.
            pm::sys::signal::block_all();
            follow(&job, srun, &notices, |task| drop(sender.send(task)));
        });
        if let Err(error) = step.await_tasks(hosts) {
            // Otherwise srun would go on waiting for its step. This fails if it has ended already.
            let _ = pidfd_send_signal(process, Signal::TERM);
            return Err(error);
        }
        Ok(step)
    }

    fn await_tasks(&mut self, hosts: &[Host]) -> io::Result<()> {
        for Host { spelling: name, .. } in hosts {
            while !self.tasks.contains_key(name) {
                let why = match (self.tasks.len() < hosts.len())
                    .then(|| self.reports.recv_timeout(START_TIMEOUT))
                {
                    Some(Ok((node, task))) => {
                        self.tasks.insert(node, task);
                        continue;
                    }
                    Some(Err(RecvTimeoutError::Timeout)) => {
                        format!("srun has started no task on {name} in {} s", START_TIMEOUT.as_secs())
                    }
                    Some(Err(RecvTimeoutError::Disconnected)) => "srun has failed".into(),
                    None => format!("srun has started its tasks on other nodes than {name}"),
                };
                return Err(io::Error::other(why));
            }
        }
        Ok(())
    }

    /// Ends the step, and waits until Slurm has recorded what it has used, for as long as `goes_on` agrees. Its argument
    /// says whether the end is overdue.
    pub fn end(mut self, mut goes_on: impl FnMut(bool) -> bool) {
        self.input = None;
        let (start, mut is_overdue) = (Instant::now(), false);
        while !matches!(self.reports.recv_timeout(END_POLL_INTERVAL), Err(RecvTimeoutError::Disconnected)) {
            if !goes_on(is_overdue) {
                return crate::messages::say(
                    "ssirun: Slurm has not ended the ranks' job step, so sacct may lack their usage",
                );
            }
            if start.elapsed() >= END_DELAY && !std::mem::replace(&mut is_overdue, true) {
                crate::messages::say(
                    "ssirun: waiting for Slurm to end the ranks' job step, and to record their usage",
                );
            }
        }
    }
}
