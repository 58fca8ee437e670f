//! The processes of this node's ranks: starting, signalling and identifying them.

use super::affinity::Affinity;
use super::environment;
use super::gpus::RankGpus;
use super::master_port::{self, MasterPort};
use super::spawn::{InheritedAttributes, PMI_FD, Program, StartFailure, c_string};
use super::stdio::OutputCollector;
use crate::checkpoint::directory::INPUT;
use crate::pmi::RankPhase;
use crate::protocol::{LaunchPlan, RankEvent};
use rustix::fs::{Mode, OFlags};
use rustix::io::{Errno, fcntl_dupfd_cloexec};
use rustix::pipe::{PipeFlags, pipe_with};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// The processes of this node's ranks. Methods take a local rank, which is an index into `numbers`.
pub struct RankProcesses {
    pub numbers: Vec<u32>,
    pub phases: Vec<RankPhase>,
    pub pids: Vec<u32>,
    running: HashMap<Pid, usize>,
}

impl RankProcesses {
    pub fn new(numbers: Vec<u32>) -> RankProcesses {
        RankProcesses {
            phases: vec![RankPhase::Fresh; numbers.len()],
            pids: vec![0; numbers.len()],
            numbers,
            running: HashMap::new(),
        }
    }

    pub fn local(&self, rank: u32) -> Option<usize> {
        self.numbers.binary_search(&rank).ok()
    }

    pub fn started(&mut self, local: usize, pid: Pid) {
        self.pids[local] = pid.as_raw_pid().cast_unsigned();
        self.running.insert(pid, local);
    }

    /// The rank that this reaped child was, if any.
    pub fn ended(&mut self, pid: Pid) -> Option<usize> {
        self.running.remove(&pid)
    }

    pub fn any_running(&self) -> bool {
        !self.running.is_empty()
    }

    pub fn event(&self, local: usize, code: u32, text: String) -> RankEvent {
        RankEvent {
            rank: self.numbers[local],
            pid: self.pids[local],
            code,
            text,
            phase: self.phases[local].into(),
        }
    }

    pub fn signal_without_children(&self, signal: Signal) {
        for pid in self.running.keys() {
            let _ = kill_process(*pid, signal);
        }
    }

    /// Signals each rank's process group, so that the program behind a wrapper script gets it too.
    pub fn signal(&self, signal: Signal) {
        for pid in self.running.keys() {
            let _ = kill_process_group(*pid, signal).or_else(|_| kill_process(*pid, signal));
        }
    }
}

/// The state needed to start this node's ranks.
pub struct RankStarter {
    pub affinity: Affinity,
    pub gpus: RankGpus,
    /// Held if this agent has chosen the port.
    pub _master_port: Option<MasterPort>,
    pub programs: HashMap<usize, Program>,
    pub inherited: InheritedAttributes,
    pub has_pmix: bool,
    pub null: File,
    /// The writing ends of the ranks' stdin, if all of them get the input.
    pub inputs: Vec<File>,
}

impl RankStarter {
    pub fn start(
        &mut self,
        plan: &LaunchPlan,
        rank: u32,
        local: usize,
        output: &mut OutputCollector,
        pmi: Option<OwnedFd>,
    ) -> Result<Pid, StartFailure> {
        let stdin = self.stdin(plan, rank).map_err(StartFailure::Fork)?;
        let program = &self.programs[&plan.app_of(rank)];
        // A terminal cannot be saved.
        let wants_terminal = (plan.unbuffered || program.uses_mpi4py) && plan.container.is_none();
        let stdout = output.pipe(rank, false, wants_terminal).map_err(StartFailure::Fork)?;
        let stderr =
            (!plan.merged).then(|| output.pipe(rank, true, false)).transpose().map_err(StartFailure::Fork)?;
        let streams = [
            stdin.as_ref().map_or(self.null.as_fd(), AsFd::as_fd),
            stdout.as_fd(),
            stderr.as_ref().unwrap_or(&stdout).as_fd(),
        ];
        let pmi = pmi.as_ref().map(AsFd::as_fd);
        let mut env = environment::of_rank(plan, rank, local, &self.gpus, self.has_pmix);
        if let Some(port) = plan.master_port
            && !pm::environment::has(&plan.apps[plan.app_of(rank)].env, master_port::VARIABLE)
        {
            env.push(c_string(format!("{}={port}", master_port::VARIABLE)));
        }
        program.spawn(&env, streams, pmi, self.affinity.mask(local), self.inherited)
    }

    fn stdin(&mut self, plan: &LaunchPlan, rank: u32) -> Result<Option<OwnedFd>, Errno> {
        if let Some(container) = &plan.container {
            let copy = Path::new(OsStr::from_bytes(&container.directory)).join(INPUT);
            let reads = container.has_input && (plan.stdin_to_all || plan.stdin_rank == Some(rank));
            return reads
                .then(|| rustix::fs::open(copy, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty()))
                .transpose();
        }
        if plan.stdin_to_all {
            let (theirs, ours) = pipe_with(PipeFlags::CLOEXEC)?;
            self.inputs.push(ours.into());
            return Ok(Some(theirs));
        }
        // The rank reads our own pipe, so `ssi-init` can tell how much of the input was left unread.
        (plan.stdin_rank == Some(rank)).then(|| fcntl_dupfd_cloexec(rustix::stdio::stdin(), 0)).transpose()
    }
}

/// The job's exit code and the message for a rank that could not be started.
pub fn explain(failure: StartFailure, plan: &LaunchPlan, rank: u32) -> (u32, String) {
    let app = &plan.apps[plan.app_of(rank)];
    let (code, step, errno) = match failure {
        StartFailure::Exec(errno) => (
            if errno == Errno::NOENT { 127 } else { 126 },
            format!("exec {}", String::from_utf8_lossy(&app.argv[0])),
            errno,
        ),
        StartFailure::Chdir(errno) if errno == pm::cover::ERRNO => {
            (255, format!("chdir {}, {}", String::from_utf8_lossy(&app.cwd), pm::cover::EXPLANATION), errno)
        }
        StartFailure::Chdir(errno) => (255, format!("chdir {}", String::from_utf8_lossy(&app.cwd)), errno),
        StartFailure::Bind(errno) => (255, "bind to its CPUs".into(), errno),
        StartFailure::FewDescriptors => {
            (255, format!("open descriptor {PMI_FD} for MPI (raise `ulimit -Hn` above that)"), Errno::MFILE)
        }
        StartFailure::Fork(errno) => (255, "start a process".into(), errno),
    };
    let reason = errno.to_string();
    (code, format!("{step}: {}", reason.split(" (os error").next().unwrap_or_default()))
}
