//! `ssi doctor --report`: tests all nodes, their paths and the filesystem, and writes the results to a file.
//!
//! Invariant: the report holds only chosen parts of other commands' output, and no setting, log or environment.

use super::workload::{Rates, Step, Task};
use crate::daemon::services::supervised::BINARY_IN_VIEW;
use crate::setup::doctor::{CheckStatus, Finding};
use crate::units::format_bytes;
use crate::{Error, note};
use admin::SocketPaths;
use admin::wire::{Node, NodeState};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use signal_hook::consts::{SIGINT, SIGTERM};
use std::collections::BTreeMap;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// The most nodes that work at once.
const CONCURRENT_NODES_MAX: usize = 64;
/// The checks that the report takes from each node. The others quote the site's services, shares and accounts.
const NODE_CHECKS: [&str; 12] = [
    "kernel",
    "namespaces",
    "fuse",
    "cgroups",
    "jobs",
    "memlock",
    "rdma",
    "node",
    "address",
    "network",
    "clock",
    "filesystem",
];

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Options {
    /// Test and measure all nodes, their paths and the filesystem, and write the results to this new file, as JSON.
    #[arg(long, value_name = "FILE")]
    pub report: Option<PathBuf>,
    /// Where --report makes its temporary directory: an absolute path in the cluster's filesystem.
    #[arg(long, value_name = "DIR", default_value = "/ssi", requires = "report", value_parser = parse_absolute)]
    work_dir: PathBuf,
    /// How much each node writes and reads for --report, up to 1048576.
    #[arg(long, value_name = "MIB", default_value_t = 256, requires = "report")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=1 << 20))]
    size_mib: u64,
}

fn parse_absolute(text: &str) -> Result<PathBuf, &'static str> {
    text.starts_with('/').then(|| text.into()).ok_or("it must be an absolute path, such as /ssi/scratch")
}

/// Why a command has given no result.
#[derive(Debug, thiserror::Error)]
enum CommandError {
    #[error("cannot run ssi: {0}")]
    Start(#[from] std::io::Error),
    #[error("its view has the commands of an older release")]
    TooOld,
    #[error("{message} ({status})")]
    Failed { message: String, status: ExitStatus },
}

impl Options {
    /// Runs the tests, writes the report, and returns its findings.
    pub fn run(&self, path: &Path, dir: Option<&Path>, sockets: &SocketPaths) -> Result<Vec<Finding>, Error> {
        let (nodes, absent): (Vec<_>, Vec<_>) =
            crate::client::view(sockets)?.0.nodes.into_iter().partition(|node| node.state() == NodeState::Up);
        let directory = self.work_dir.join(format!("ssi-doctor-{:016x}", getrandom::u64()?));
        let mut test = ClusterTest {
            dir,
            nodes: &nodes,
            directory,
            size_mib: self.size_mib,
            interrupted: catch_first_signal().map_err(Error::step("handle signals"))?,
            findings: Vec::new(),
        };
        let in_file = |source| Error::File { path: path.into(), source };
        let mut file = std::fs::File::create_new(path).map_err(in_file)?;
        for node in absent {
            let detail = format!("{} is {}, so it is not tested", node.name, node.state_name());
            test.findings.push(Finding::failed("nodes", detail, "run `ssi doctor` there"));
        }
        let time = humantime::format_rfc3339_seconds(std::time::SystemTime::now()).to_string();
        let (checks, fabric, filesystem) = (test.check_nodes(), test.test_paths(), test.test_filesystem());
        if test.is_interrupted() {
            test.findings.push(Finding::failed("report", "the tests were interrupted", "run them again"));
        }
        let report = json!({
            "version": env!("CARGO_PKG_VERSION"), "time": time, "passed": !test.has_failed(),
            "findings": test.findings, "nodes": checks, "fabric": fabric, "filesystem": filesystem,
        });
        file.write_all(format!("{report:#}\n").as_bytes()).and_then(|()| file.sync_all()).map_err(in_file)?;
        note!("the report is in {}", path.display());
        Ok(test.findings)
    }
}

/// The first signal sets the flag, so that the test cleans up and reports. A second one ends the process.
fn catch_first_signal() -> std::io::Result<Arc<AtomicBool>> {
    let flag = Arc::<AtomicBool>::default();
    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register_conditional_default(signal, flag.clone())?;
        signal_hook::flag::register(signal, flag.clone())?;
    }
    Ok(flag)
}

struct ClusterTest<'a> {
    /// The command's `--dir`.
    dir: Option<&'a Path>,
    nodes: &'a [Node],
    directory: PathBuf,
    size_mib: u64,
    interrupted: Arc<AtomicBool>,
    findings: Vec<Finding>,
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or("-")
}

fn items(value: &Value) -> impl Iterator<Item = &Value> + Clone {
    value.as_array().into_iter().flatten()
}

/// The lowest and the highest value.
fn range(values: impl Iterator<Item = u64> + Clone, show: fn(u64) -> String) -> Option<String> {
    Some(format!("{} to {}", show(values.clone().min()?), show(values.max()?)))
}

impl<'a> ClusterTest<'a> {
    fn is_interrupted(&self) -> bool {
        self.interrupted.load(Relaxed)
    }

    fn has_failed(&self) -> bool {
        self.findings.iter().any(|finding| finding.status == CheckStatus::Failed)
    }

    /// The JSON that a command prints, whatever its exit code: one that finds a problem describes it there.
    fn ssi<T: DeserializeOwned>(&self, arguments: &[&str]) -> Result<T, CommandError> {
        let dir = self.dir.into_iter().flat_map(|dir| [Path::new("--dir"), dir]);
        let output = Command::new("/proc/self/exe").arg0("ssi").args(dir).args(arguments).output()?;
        serde_json::from_slice(&output.stdout).map_err(|_| {
            let errors = String::from_utf8_lossy(&output.stderr);
            let message = errors.lines().last().unwrap_or("no result").trim_start_matches("ssi: ").to_owned();
            match output.status.code() {
                Some(2) => CommandError::TooOld,
                _ => CommandError::Failed { message, status: output.status },
            }
        })
    }

    /// Runs `ssi` in the views of the nodes, with arguments for each one's index. Records the failures.
    fn on_nodes<T: DeserializeOwned + Send>(
        &mut self,
        nodes: &'a [Node],
        arguments: impl Fn(usize) -> Vec<String> + Sync,
        failure: impl Fn(String) -> Finding,
    ) -> BTreeMap<&'a str, T> {
        let run = |at: usize| {
            let (node, arguments) = (nodes[at].id.to_string(), arguments(at));
            let shell = ["shell", "--node", &node, "--", BINARY_IN_VIEW].into_iter();
            self.ssi(&Vec::from_iter(shell.chain(arguments.iter().map(String::as_str))))
        };
        let mut results = Vec::new();
        for chunk in Vec::from_iter(0..nodes.len()).chunks(CONCURRENT_NODES_MAX) {
            std::thread::scope(|scope| {
                let threads = Vec::from_iter(chunk.iter().map(|at| scope.spawn(|| run(*at))));
                results.extend(
                    threads.into_iter().map(|thread| thread.join().expect("a command does not panic")),
                );
            });
        }
        let mut by_name = BTreeMap::new();
        for (node, result) in nodes.iter().zip(results) {
            match result {
                Ok(result) => drop(by_name.insert(node.name.as_str(), result)),
                Err(error) => {
                    let mut finding = failure(format!("{}: {error}", node.name));
                    if matches!(error, CommandError::TooOld) {
                        finding.remedy =
                            Some("upgrade the node and restart it; a reload keeps its view".into());
                    }
                    self.findings.push(finding)
                }
            }
        }
        by_name
    }

    fn ask_all(&mut self, arguments: &[&str]) -> BTreeMap<&'a str, Value> {
        let failure = |detail| Finding::failed("nodes", detail, "run `ssi doctor` there");
        self.on_nodes(self.nodes, |_| arguments.iter().map(ToString::to_string).collect(), failure)
    }

    fn check_nodes(&mut self) -> Value {
        note!("checking the nodes");
        let mut kept = BTreeMap::<&str, Vec<Value>>::new();
        // All nodes see a problem of the whole cluster, which is to be listed once.
        let mut problems = BTreeMap::<_, Vec<&str>>::new();
        let answers = self.ask_all(&["doctor", "--json"]);
        for (node, found) in answers.iter().flat_map(|(node, all)| items(all).map(|found| (*node, found))) {
            let Some(check) = NODE_CHECKS.into_iter().find(|check| found["check"] == *check) else {
                continue;
            };
            kept.entry(node).or_default().push(found.clone());
            if found["status"] != "ok" {
                let fields = ["status", "detail", "remedy"].map(|field| text(&found[field]));
                problems.entry((check, fields)).or_default().push(node);
            }
        }
        for ((check, [status, detail, remedy]), nodes) in problems {
            let finding = if status == "warning" { Finding::warning } else { Finding::failed };
            self.findings.push(finding(check, format!("{}: {detail}", nodes.join(", ")), remedy));
        }
        if !self.has_failed() {
            self.findings.push(Finding::ok("nodes", format!("nodes without a failed check: {}", kept.len())));
        }
        json!(kept)
    }

    fn test_paths(&mut self) -> Option<Value> {
        const REMEDY: &str = "see `ssi fabric test`";
        if self.nodes.len() < 2 {
            let detail = "no path is tested, and no node verifies another's files";
            self.findings.push(Finding::warning("fabric", detail, "start a second node"));
        }
        if self.nodes.len() < 2 || self.is_interrupted() {
            return None;
        }
        note!("testing the paths between all nodes");
        let tested = self.ssi::<Value>(&["fabric", "test", "--json"]);
        let tested = tested
            .map_err(|error| self.findings.push(Finding::failed("fabric", error.to_string(), REMEDY)))
            .ok()?;
        let mut working = BTreeMap::<&str, Vec<u64>>::new();
        for path in items(&tested["paths"]) {
            let [from, to, provider, place, result, cause] =
                ["from", "to", "provider", "place", "result", "cause"].map(|field| text(&path[field]));
            let detail = format!("{from} -> {to} {provider} {place}: {cause}");
            match result {
                "ok" => working.entry(provider).or_default().extend(path["write_bytes_per_s"].as_u64()),
                "unused" => self.findings.push(Finding::warning("fabric", detail, REMEDY)),
                _ => self.findings.push(Finding::failed("fabric", detail, REMEDY)),
            }
        }
        for (provider, rates) in working {
            let range = range(rates.iter().copied(), format_bytes).unwrap_or_default();
            self.findings.push(Finding::ok(
                "fabric",
                format!("{} paths over {provider} write {range}/s", rates.len()),
            ));
        }
        Some(tested)
    }

    fn test_filesystem(&mut self) -> Option<Value> {
        let first = self.nodes.get(..1).filter(|_| !self.is_interrupted())?;
        self.take_step(Step::Prepare, first)?;
        let (mut steps, rdma_before) = (Vec::new(), self.rdma_counters());
        for step in Step::ON_ALL {
            if self.is_interrupted() {
                break;
            }
            let Some(rates) = self.take_step(step, self.nodes) else { break };
            let bytes = range(rates.values().filter_map(|rates| rates.bytes_per_s), format_bytes);
            let files = range(rates.values().filter_map(|rates| rates.files_per_s), |rate| rate.to_string());
            let measured =
                bytes.or(files).map(|range| format!(": {range}/s on each node")).unwrap_or_default();
            self.findings.push(Finding::ok("files", step.description().to_owned() + &measured));
            steps.push(json!({"step": step, "nodes": rates}));
        }
        let rdma_after = self.rdma_counters();
        self.take_step(Step::Remove, first);
        Some(
            json!({"size_mib": self.size_mib, "steps": steps, "rdma_before": rdma_before, "rdma_after": rdma_after}),
        )
    }

    /// `None` if the step has failed on any of the nodes.
    fn take_step(&mut self, step: Step, nodes: &'a [Node]) -> Option<BTreeMap<&'a str, Rates>> {
        note!("files: {}", step.description());
        let (directory, size_mib) = (self.directory.clone(), self.size_mib);
        let arguments = |rank: usize| {
            let task = Task {
                step,
                directory: directory.clone(),
                rank: rank as u64,
                ranks: nodes.len() as u64,
                size_mib,
            };
            vec!["doctor".into(), "--report-task".into(), json!(task).to_string()]
        };
        let remedy = match step {
            Step::Prepare => {
                "give --work-dir a directory of the cluster's filesystem that you may write to".into()
            }
            Step::Remove => format!("remove {} yourself", directory.display()),
            _ => "see `ssi fs status`, `ssi fs df` and that node's ssid-data.log".into(),
        };
        let failure =
            |cause| Finding::failed("files", format!("cannot {} on {cause}", step.description()), &remedy);
        Some(self.on_nodes(nodes, arguments, failure)).filter(|rates| rates.len() == nodes.len())
    }

    /// The RDMA status of each node's data daemon.
    fn rdma_counters(&mut self) -> BTreeMap<&'a str, Value> {
        let of_data_daemon = |(node, status): (&'a str, Value)| {
            Some((
                node,
                items(&status["daemons"]).find(|daemon| daemon["daemon"] == "ssid-data")?["rdma"].clone(),
            ))
        };
        self.ask_all(&["fabric", "status", "--json"]).into_iter().filter_map(of_data_daemon).collect()
    }
}
