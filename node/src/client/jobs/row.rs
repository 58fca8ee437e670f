//! A job as the commands print it.

use admin::wire::View;
use batch::clock::now;
use launcher::registry::JobInfo;
use serde::Serialize;

#[derive(Default, Serialize)]
pub struct JobRow {
    id: String,
    batch_job: Option<String>,
    uid: u32,
    pub user: String,
    pub state: &'static str,
    pub ranks: u32,
    /// The node of the launcher.
    home: Option<String>,
    nodes: Vec<NodeRow>,
    /// Seconds since 1970.
    started: Option<u64>,
    elapsed_s: u64,
    /// The name of a batch job.
    command: String,
    exit_code: Option<u32>,
    message: Option<String>,
    /// Why a queued job has not started.
    reason: Option<String>,
    array: Option<ArrayRow>,
    account: Option<String>,
    /// When a queued job is expected to start, in seconds since 1970.
    estimated_start: Option<u64>,
    /// How often the script has been run again.
    restarts: u32,
    /// Why a batch job has ended.
    cause: Option<&'static str>,
    cpu_us: Option<u64>,
    peak_memory_bytes: Option<u64>,
}

#[derive(Serialize)]
struct ArrayRow {
    indices: String,
    queued: u64,
    running: u32,
    ended: u32,
    /// Subjobs that have ended, but not with exit code 0.
    unsuccessful: u32,
}

#[derive(Serialize)]
struct NodeRow {
    node: u32,
    name: String,
    cores: u32,
    ranks: String,
    /// The indices of the job's GPUs among those of the node.
    gpus: Vec<u32>,
}

pub fn user(uid: u32) -> String {
    crate::sys::user_name(uid).unwrap_or_else(|| uid.to_string())
}

/// Replaces control characters, so that another user's text cannot control the reader's terminal.
pub fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

impl JobRow {
    pub const HEAD: [&str; 8] = ["JOB", "BATCH", "USER", "STATE", "RANKS", "NODES", "TIME", "COMMAND"];

    pub fn of_launch(job: JobInfo, table: &View) -> JobRow {
        let nodes = job.shares.into_iter().map(|share| NodeRow {
            node: share.node,
            name: table.name_of(share.node),
            cores: share.cores,
            ranks: share.ranks,
            gpus: Vec::new(),
        });
        JobRow {
            id: job.id.to_string(),
            batch_job: job.batch_job,
            uid: job.uid,
            user: user(job.uid),
            state: if job.stopped { "suspended" } else { "running" },
            ranks: job.ranks,
            home: Some(table.name_of(job.home)),
            nodes: nodes.collect(),
            started: Some(job.started),
            elapsed_s: now().saturating_sub(job.started),
            command: job.command,
            ..JobRow::default()
        }
    }

    pub fn of_batch_job(job: batch::Job, table: &View) -> JobRow {
        let mut next = 0;
        let node = |slot: &batch::NodeAllocation| {
            let ranks = match slot.ranks {
                0 => String::new(),
                1 => next.to_string(),
                count => format!("{next}-{}", next + count - 1),
            };
            next += slot.ranks;
            NodeRow {
                node: slot.node,
                name: table.name_of(slot.node),
                cores: slot.cores,
                ranks,
                gpus: slot.gpu_indices.clone(),
            }
        };
        let end = if job.state().is_final() { job.updated } else { now() };
        JobRow {
            id: job.full_id().to_string(),
            batch_job: Some(job.full_id().to_string()),
            uid: job.uid,
            user: user(job.uid),
            state: job.state().name(),
            ranks: job.ranks(),
            home: job.slots.first().map(|slot| table.name_of(slot.node)),
            nodes: job.slots.iter().map(node).collect(),
            started: job.started,
            elapsed_s: job.started.map_or(0, |started| end.saturating_sub(started)),
            reason: job.reason_text(),
            account: Some(job.account.clone()).filter(|account| !account.is_empty()),
            estimated_start: job.estimated_start,
            restarts: job.restarts,
            cause: job.cause.map(|_| job.cause().name()),
            cpu_us: job.used.and_then(|used| used.cpu_us),
            peak_memory_bytes: job.used.and_then(|used| used.peak_memory),
            array: job.array.map(|array| ArrayRow {
                indices: array.to_string(),
                queued: array.queued(),
                running: array.running,
                ended: array.ended,
                unsuccessful: array.unsuccessful,
            }),
            command: job.name,
            exit_code: job.exit_code,
            message: Some(job.message).filter(|message| !message.is_empty()),
        }
    }

    pub fn gpus_on(&self, node: u32) -> u32 {
        self.nodes.iter().filter(|row| row.node == node).map(|row| row.gpus.len() as u32).sum()
    }

    pub fn cells(&self) -> Vec<String> {
        vec![
            self.id.clone(),
            printable(self.batch_job.as_deref().unwrap_or("-")),
            self.user.clone(),
            self.state.into(),
            self.ranks.to_string(),
            self.nodes.len().to_string(),
            format!("{}:{:02}:{:02}", self.elapsed_s / 3_600, self.elapsed_s / 60 % 60, self.elapsed_s % 60),
            printable(&self.command),
        ]
    }

    /// The row in `ssi jobs`. That has no column for the exit code, so its state tells a failure from a success.
    pub fn cells_with_reason(&self) -> Vec<String> {
        let mut cells = self.cells();
        if let (Some(code @ 1..), [_, _, _, state, .., command]) = (self.exit_code, &mut cells[..])
            && self.state == batch::State::Completed.name()
        {
            *state = batch::State::Failed.name().into();
            *command = format!("{command} (exit code {code})");
        }
        let more = self.message.as_deref().map(|text| format!("; {}", printable(text))).unwrap_or_default();
        cells
            .last_mut()
            .zip(self.reason.as_ref())
            .into_iter()
            .for_each(|(command, reason)| *command += &format!(" ({reason}{more})"));
        cells
    }

    /// The name and value of every field that is set.
    pub fn fields(&self) -> Vec<(&'static str, String)> {
        let progress = |ArrayRow { indices, queued, running, ended, unsuccessful }: &ArrayRow| {
            format!(
                "{indices}: {queued} queued, {running} running, {ended} ended, {unsuccessful} of them unsuccessfully"
            )
        };
        let gpus =
            self.nodes.iter().flat_map(|row| row.gpus.iter().map(|index| format!("{}/{index}", row.name)));
        let more = [
            ("REASON", self.reason.clone()),
            ("START", self.estimated_start.map(|time| format!("{} (estimated)", batch::clock::format(time)))),
            ("ACCOUNT", self.account.clone()),
            ("GPUS", Some(gpus.collect::<Vec<_>>().join(" ")).filter(|list| !list.is_empty())),
            ("RERUNS", (self.restarts > 0).then(|| self.restarts.to_string())),
            ("CPU", self.cpu_us.map(|us| format!("{:.2} s", us as f64 / 1e6))),
            ("MEMORY", self.peak_memory_bytes.map(crate::units::format_bytes)),
            ("CAUSE", self.cause.filter(|cause| *cause != "exit").map(String::from)),
            ("ARRAY", self.array.as_ref().map(progress)),
            ("HOME", self.home.clone()),
            ("EXIT", self.exit_code.map(|code| code.to_string())),
            ("MESSAGE", self.message.clone()),
        ];
        let more = more.into_iter().filter_map(|(name, value)| Some((name, printable(&value?))));
        JobRow::HEAD.into_iter().zip(self.cells()).chain(more).collect()
    }

    /// The name, cores and ranks of each node.
    pub fn node_cells(&self) -> Vec<Vec<String>> {
        let cells = |node: &NodeRow| vec![node.name.clone(), node.cores.to_string(), printable(&node.ranks)];
        self.nodes.iter().map(cells).collect()
    }
}
