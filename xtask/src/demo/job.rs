//! The demo's MPI job, which is started, listed from every node, stopped, continued and killed.
//!
//! Invariant: each observation is checked against a second source: one node's `ps` against another's, `where_pid` against each
//! node's local processes, and the state in `ps` against the job's progress.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::ps::{self, PsRow};
use crate::cluster::Cluster;
use crate::error::Error;
use crate::run::{self, RunningCmd};

/// The job's directory in the shared filesystem.
pub const JOB_DIR: &str = "/ssi/demo";
const PROGRAM: &str = "/ssi/demo/heat";
/// The ranks' command name in `ps`.
const NAME: &str = "heat";
/// The timeout for effects that should be immediate, allowing for a busy machine.
const REACTION_TIMEOUT: Duration = Duration::from_secs(15);
/// The job counts as stalled after it has printed nothing for this long, and for several of its usual intervals.
const STALL_TIME: Duration = Duration::from_millis(1_200);

/// A running job.
pub struct Job<'a> {
    cluster: &'a Cluster,
    running: RunningCmd,
    ranks: usize,
}

/// What `ps` and `where_pid` showed of a running job.
pub struct JobSnapshot {
    /// Pid and node of each rank.
    pub placement: BTreeMap<u32, u32>,
    /// The rows of the ranks in `ps -ef` on node 2.
    pub rows: Vec<String>,
    /// How many other processes that `ps` shows.
    pub others: usize,
}

impl<'a> Job<'a> {
    /// Starts `ranks` ranks from node 1.
    pub fn start(cluster: &'a Cluster, ranks: usize, steps: u32, every: u32) -> Result<Self, Error> {
        let (count, steps, every) = (ranks.to_string(), steps.to_string(), every.to_string());
        let (result, plate) = (format!("{JOB_DIR}/result"), format!("{JOB_DIR}/plate.pgm"));
        let words =
            ["ssirun", "-n", &count, "-ppn", "2", PROGRAM, "-s", &steps, "-k", &every, "-o", &result, &plate];
        Ok(Self { cluster, running: cluster.start(1, &words)?, ranks })
    }

    /// True if the job has exited successfully.
    pub fn has_succeeded(&mut self) -> Result<bool, Error> {
        Ok(self.running.has_ended()? && self.running.wait(Duration::ZERO)?.success())
    }

    /// Waits for the job to succeed, and returns its output.
    pub fn finish(mut self, timeout: Duration) -> Result<String, Error> {
        let status = self.running.wait(timeout)?;
        let text = self.running.text();
        match status.success() {
            true => Ok(text),
            false => Err(self.failed(run::ended(status), text)),
        }
    }

    fn failed(&self, why: String, output: String) -> Error {
        Error::Command { why, command: self.running.command_line(), output }
    }

    /// Waits until a node's `ps -ef` shows every rank.
    fn wait_until_listed(&mut self, node: u32) -> Result<Vec<PsRow>, Error> {
        let mut last = String::new();
        let listed = run::until(REACTION_TIMEOUT, || {
            if self.running.has_ended()? {
                return Err(self.failed("the job ended before it was seen".to_owned(), self.running.text()));
            }
            last = self.cluster.run_on(node, &["ps", "-ef"])?.text();
            let all = ps::parse(&last);
            Ok((ps::running(&all, NAME).len() == self.ranks).then_some(all))
        })?;
        let why = format!("`ps -ef` on node {node} must show exactly {} processes {NAME}", self.ranks);
        listed.ok_or_else(|| Error::check(why, last))
    }

    /// Checks that every node lists the same ranks.
    pub fn inspect(&mut self) -> Result<JobSnapshot, Error> {
        let all = self.wait_until_listed(2)?;
        let ranks = ps::running(&all, NAME);
        let pids: BTreeSet<u32> = ranks.iter().map(|row| row.pid).collect();
        for node in (1..=self.cluster.nodes()).filter(|node| *node != 2) {
            let there = self.wait_until_listed(node)?;
            let same: BTreeSet<u32> = ps::running(&there, NAME).iter().map(|row| row.pid).collect();
            if same != pids || same.len() != self.ranks {
                let why = format!("nodes 2 and {node} must see the same {} pids", self.ranks);
                return Err(Error::check(why, format!("{pids:?}\n{same:?}")));
            }
        }
        if ps::running(&all, "ssirun").is_empty() {
            let seen: Vec<&str> = all.iter().map(|row| row.line.as_str()).collect();
            return Err(Error::check(
                "`ps -ef` on node 2 must show ssirun, which runs on node 1",
                seen.join("\n"),
            ));
        }
        let placement = self.placement(&pids)?;
        let rows = ranks.iter().map(|row| row.line.clone()).collect();
        Ok(JobSnapshot { placement, rows, others: all.len() - ranks.len() })
    }

    /// The node of each rank. `where_pid` must agree with each node's local process list.
    fn placement(&self, pids: &BTreeSet<u32>) -> Result<BTreeMap<u32, u32>, Error> {
        let words: Vec<String> = pids.iter().map(u32::to_string).collect();
        let words: Vec<&str> = ["where_pid"].into_iter().chain(words.iter().map(String::as_str)).collect();
        let reported = self.cluster.stdout_of(2, &words)?;
        let nodes: Vec<u32> = reported.lines().filter_map(|line| line.trim().parse().ok()).collect();
        if nodes.len() != pids.len() {
            return Err(Error::check("`where_pid` must name one node for each pid", reported));
        }
        let placement: BTreeMap<u32, u32> = pids.iter().copied().zip(nodes).collect();
        let share = self.ranks / self.cluster.nodes() as usize;
        for node in 1..=self.cluster.nodes() {
            let text = self.cluster.run_on(node, &["localview", "ps", "-ef"])?.text();
            let local: BTreeSet<u32> =
                ps::running(&ps::parse(&text), NAME).iter().map(|row| row.pid).collect();
            let reported: BTreeSet<u32> =
                placement.iter().filter(|(_, at)| **at == node).map(|(pid, _)| *pid).collect();
            if local != reported || local.len() != share {
                let why = format!(
                    "node {node} must hold {share} ranks, and `where_pid` must agree with its localview"
                );
                return Err(Error::check(
                    why,
                    format!("where_pid: {reported:?}\nlocalview ps: {local:?}\n{text}"),
                ));
            }
        }
        Ok(placement)
    }

    /// Stops a rank from another node and checks that the job stalls, then continues it and checks that the job resumes.
    pub fn stop_and_continue(&mut self, rank: u32, from: u32) -> Result<(), Error> {
        // The first call consumes old output, the second waits for the start of a progress interval, and the third measures it.
        self.expect_progress("before the stop")?;
        self.expect_progress("before the stop")?;
        let begin = Instant::now();
        self.expect_progress("before the stop")?;
        let stall_time = STALL_TIME.max(begin.elapsed() * 3);
        let pid = rank.to_string();
        self.cluster.run_on(from, &["kill", "-STOP", &pid])?;
        self.state_becomes(&pid, |state| state == 'T', "T (stopped)")?;
        let deadline = Instant::now() + REACTION_TIMEOUT + stall_time;
        while self.running.writes_within(stall_time)? {
            if Instant::now() > deadline || self.running.has_ended()? {
                let why = format!("the job must stand still while its process {pid} is stopped");
                return Err(Error::check(why, self.running.text()));
            }
        }
        self.cluster.run_on(from, &["kill", "-CONT", &pid])?;
        self.state_becomes(&pid, |state| state != 'T', "other than T")?;
        self.expect_progress("after the continue")
    }

    fn expect_progress(&mut self, when: &str) -> Result<(), Error> {
        match self.running.writes_within(REACTION_TIMEOUT)? {
            true => Ok(()),
            false => Err(Error::check(format!("the job must go on {when}"), self.running.text())),
        }
    }

    /// Waits until `ps` on a third node shows the wanted state.
    fn state_becomes(&mut self, pid: &str, wanted: fn(char) -> bool, name: &str) -> Result<(), Error> {
        let mut last = String::new();
        let reached = run::until(REACTION_TIMEOUT, || {
            last = self.cluster.stdout_of(2, &["ps", "-o", "stat=", "-p", pid])?;
            Ok(last.starts_with(wanted).then_some(()))
        })?;
        reached.ok_or_else(|| {
            Error::check(format!("`ps` on node 2 must show process {pid} in a state {name}"), last)
        })
    }

    /// Kills a rank of node 1 from another node. The job must end promptly and report the cause. Returns the message and the
    /// delay.
    pub fn kill_one(mut self, from: u32) -> Result<(String, Duration), Error> {
        let all = self.wait_until_listed(from)?;
        let pids: BTreeSet<u32> = ps::running(&all, NAME).iter().map(|row| row.pid).collect();
        let placement = self.placement(&pids)?;
        let victim = placement.iter().rfind(|(_, node)| **node == 1).map(|(pid, _)| *pid);
        let victim =
            victim.ok_or_else(|| Error::check("a rank must run on node 1", format!("{placement:?}")))?;
        let rank = self.rank_of(victim, from)?;
        self.cluster.run_on(from, &["kill", "-KILL", &victim.to_string()])?;
        let begin = Instant::now();
        let status = self.running.wait(REACTION_TIMEOUT)?;
        let took = begin.elapsed();
        let text = self.running.text();
        if status.code() != Some(137) {
            return Err(self.failed(format!("{}, but must with exit code 137", run::ended(status)), text));
        }
        let wanted = [format!("rank {rank} "), "node1".to_owned(), "signal 9".to_owned()];
        let message = text.lines().find(|line| wanted.iter().all(|part| line.contains(part.as_str())));
        let Some(message) = message else {
            return Err(self.failed(format!("ssirun must name {}", wanted.join(", ")), text));
        };
        self.wait_until_gone()?;
        Ok((message.trim().to_owned(), took))
    }

    /// The rank of a process, from its environment as read on another node.
    fn rank_of(&self, pid: u32, from: u32) -> Result<u32, Error> {
        let environ = self.cluster.run_on(from, &["cat", &format!("/proc/{pid}/environ")])?.text();
        let rank = environ.split('\0').find_map(|variable| variable.strip_prefix("PMI_RANK=")?.parse().ok());
        rank.ok_or_else(|| {
            Error::check("the environment of a rank must tell its rank", environ.replace('\0', "\n"))
        })
    }

    /// Waits until no rank is left on any node.
    fn wait_until_gone(&self) -> Result<(), Error> {
        let mut last = String::new();
        let gone = run::until(REACTION_TIMEOUT, || {
            last = self.cluster.run_on(1, &["ps", "-ef"])?.text();
            Ok(ps::running(&ps::parse(&last), NAME).is_empty().then_some(()))
        })?;
        gone.ok_or_else(|| Error::check("no rank may outlive the job", last))
    }
}
