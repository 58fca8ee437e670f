//! `ssi doctor`: checks this machine and its paths to the other nodes.

mod report;
mod workload;

use super::{CommandResult, print_json};
use crate::client::addresses::AddressState;
use crate::config::{NodeConfig, StateDir};
use crate::setup::doctor::network::{self, ProbeReport, ProbeTarget};
use crate::setup::doctor::{self, CheckStatus, Finding, host};
use crate::{Error, say};
use admin::SocketPaths;
use admin::wire::{RequestKind, Response};
use clap::Args;
use lustre_like_fs::health::{HealthLevel, HealthProblem};
use rustix::fs::Access;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

/// The most peers that a starting node probes, so that a whole cluster that starts at once does not probe all pairs.
const STARTUP_PEERS_MAX: usize = 8;
const HEALTH_TIMEOUT: Duration = Duration::from_secs(4);

/// Check this machine, and its connections to the other nodes.
#[derive(Debug, Args)]
#[command(
    after_help = "Exit code: 0 if no check failed (warnings included), 1 if one did, 2 on a usage error."
)]
pub struct Doctor {
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Print only the problems that keep a starting node from reaching its peers.
    #[arg(long, hide = true)]
    startup: bool,
    #[command(flatten)]
    cluster: report::Options,
    /// Do one node's part of a step of --report.
    #[arg(long, hide = true, value_name = "JSON")]
    report_task: Option<String>,
}

/// Prints the problems that keep the node in `state` from reaching the running nodes.
pub(super) fn warn_of_network(state: &StateDir, local: u32) {
    let peers = ProbeTarget::saved(&state.0, local).into_iter().take(STARTUP_PEERS_MAX).collect();
    let mut reports = network::probe(peers).unwrap_or_default();
    // It is normal for some nodes to be off.
    if reports.iter().any(ProbeReport::is_running) {
        reports.retain(ProbeReport::is_running);
    }
    doctor::warn(&network::findings(&reports));
}

impl Doctor {
    /// Runs the checks and prints them.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        if self.startup {
            let state = StateDir::chosen(dir)?;
            warn_of_network(&state, state.load()?.id);
            return Ok(0);
        }
        if let Some(task) = &self.report_task {
            return print_json(&serde_json::json!(serde_json::from_str::<workload::Task>(task)?.run()?));
        }
        let findings = match (&self.cluster.report, SocketPaths::find(dir)) {
            (Some(file), sockets) => self.cluster.run(file, dir, &sockets?)?,
            (None, Ok(sockets)) => of_node(&sockets)?,
            (None, Err(error)) if dir.is_some() => return Err(error.into()),
            (None, Err(_)) => {
                [host::all(None), vec![Finding::ok("node", "none is set up on this machine")]].concat()
            }
        };
        if self.json {
            print_json(&serde_json::json!(findings))?;
        } else {
            findings.iter().try_for_each(print)?;
        }
        Ok(findings.iter().any(|finding| finding.status == CheckStatus::Failed).into())
    }
}

fn print(finding: &Finding) -> Result<(), Error> {
    let status = match finding.status {
        CheckStatus::Ok => "ok",
        CheckStatus::Warning => "WARNING",
        CheckStatus::Failed => "FAILED",
    };
    say!("{status:<8} {:<11} {}", finding.check, finding.detail)?;
    finding.remedy.iter().try_for_each(|remedy| say!("{:<20} remedy: {remedy}", ""))
}

fn of_node(sockets: &SocketPaths) -> Result<Vec<Finding>, Error> {
    let state = sockets.run_dir.parent().filter(|_| !sockets.in_view).map(|dir| StateDir(dir.into()));
    let loaded = state.as_ref().map(StateDir::load).transpose();
    let config = loaded.as_ref().ok().and_then(Option::as_ref);
    let other_user = owner(sockets).filter(|owner| *owner != rustix::process::geteuid().as_raw());
    let mut findings =
        other_user.map_or_else(|| host::all(config), |owner| host::of_other_user(config, owner));
    let may_read = |state: &StateDir| rustix::fs::access(state.0.join("node.toml"), Access::READ_OK).is_ok();
    if let Err(error) = &loaded
        && (other_user.is_none() || state.as_ref().is_some_and(may_read))
    {
        findings.push(Finding::failed("node", error.to_string(), "correct node.toml"));
    }
    let reply = sockets.ask(RequestKind::Nodes(()));
    if reply.is_ok() && !batch::contains_jobs(&sockets.run_dir) {
        let is_claim = |finding: &&mut Finding| finding.check == "jobs" && finding.status == CheckStatus::Ok;
        if let Some(finding) = findings.iter_mut().find(is_claim) {
            let detail =
                "batch jobs are not held to their cores, memory and GPUs: an older release started this node";
            *finding = Finding::warning("jobs", detail, "drain and restart the node; a reload is not enough");
        }
    }
    if reply.is_ok() {
        judge_memlock_of_node(sockets, &mut findings);
    }
    findings.extend(daemons(sockets, &reply));
    let found = reply.ok().and_then(live_peers).or_else(|| Some(saved_peers(state.as_ref()?, config?)));
    let Some((address, peers)) = found else { return Ok(findings) };
    let own = host::address(address);
    let is_local_cluster = state.is_some_and(|state| state.0.with_file_name("cluster.json").exists());
    if own.status == CheckStatus::Ok {
        findings.push(own);
        findings.extend(network::findings(&network::probe(peers).map_err(Error::step("probe the nodes"))?));
    } else if is_local_cluster {
        findings.push(Finding::ok("network", "private to the local cluster; see `ssi shell -- ssi doctor`"));
    } else {
        findings.push(own);
    }
    Ok(findings)
}

/// Puts the running node's limit in the place of the shell's. Other users hear of it only if it may be too low.
fn judge_memlock_of_node(sockets: &SocketPaths, findings: &mut Vec<Finding>) {
    let limit = crate::daemon::memlock::fetch(sockets).map(|limit| limit.bytes);
    let finding = host::memlock("the node and its jobs", limit, host::memlock_needed());
    match findings.iter_mut().find(|found| found.check == finding.check) {
        Some(of_shell) => *of_shell = finding,
        None if finding.status != CheckStatus::Ok => findings.push(finding),
        None => {}
    }
}

/// The user who runs the node, or will: the owner of its run directory or, before its first start, of its state.
fn owner(sockets: &SocketPaths) -> Option<u32> {
    sockets.run_dir.ancestors().take(2).find_map(|directory| Some(directory.metadata().ok()?.uid()))
}

/// This node's address, and the other nodes.
fn live_peers(reply: Response) -> Option<(IpAddr, Vec<ProbeTarget>)> {
    let (own, others): (Vec<_>, Vec<_>) =
        reply.view?.nodes.into_iter().partition(|node| node.id == reply.local);
    let peers = others
        .iter()
        .filter_map(|node| ProbeTarget::new(&node.name, &node.control_address, &node.data_address));
    Some((own.first()?.control_address.parse::<SocketAddr>().ok()?.ip(), peers.collect()))
}

fn saved_peers(state: &StateDir, config: &NodeConfig) -> (IpAddr, Vec<ProbeTarget>) {
    (config.address, ProbeTarget::saved(&state.0, config.id))
}

fn daemons(sockets: &SocketPaths, reply: &Result<Response, admin::Error>) -> Vec<Finding> {
    let start = "start it with `ssi node start` or `systemctl start ssi`, and read";
    let reply = match reply {
        Ok(reply) => reply,
        Err(error) => return vec![Finding::failed("node", error.to_string(), format!("{start} ssid.log"))],
    };
    let mut findings = vec![match reply.quorum {
        true => Finding::ok("node", format!("node {} runs and has a quorum", reply.local)),
        false => Finding::failed(
            "node",
            format!("node {} runs, but has no quorum", reply.local),
            "start most of the voters (`ssi cluster voters`), and fix any network failure below",
        ),
    }];
    findings.extend(super::shared_disks::findings(sockets));
    findings.extend(replicas(sockets));
    findings.extend(services(sockets, reply.quorum));
    findings.extend(addresses(sockets));
    findings.extend(super::exports::findings(sockets));
    let client = provision::Client(sockets.clone());
    findings.extend(super::root::findings(&client));
    findings.extend(super::accounts::findings(&client));
    findings.extend(super::netboot::findings(&client));
    match sockets.ask_data(RequestKind::Fabric(())) {
        Err(error) => findings.push(Finding::failed("node", error.to_string(), "read ssid-data.log")),
        Ok(Response { fabric, .. }) => {
            let details = fabric.as_ref().and_then(|status| crate::rdma_details::fetch(sockets, status));
            if details.is_none() && !fabric::rdma_devices().is_empty() {
                let detail = "the traffic class was not checked, because ssid-data has not reported it";
                findings.push(Finding::warning(
                    "rdma",
                    detail,
                    "run this again, or reload the node after an upgrade",
                ));
            }
            findings.extend(details.unwrap_or_default().best_effort_ports.into_iter().map(lossy_class));
            let rdma = fabric.and_then(|fabric| fabric.rdma).unwrap_or_default();
            let fallbacks = rdma.fallbacks.iter().map(|(peer, why)| format!("TCP is used for {peer}: {why}"));
            let problems = rdma.problems.iter().cloned().chain(fallbacks);
            let problems = problems.filter(|_| !fabric::rdma_devices().is_empty());
            findings.extend(problems.map(|why| Finding::warning("rdma", why, "see `ssi fabric test`")));
            findings.extend(filesystem(sockets));
            findings.extend(super::volumes::findings(sockets));
            findings.extend(super::shares::findings(sockets));
        }
    }
    findings
}

fn lossy_class(port: String) -> Finding {
    Finding::warning(
        "rdma",
        format!("RoCE port {port} sends in the default traffic class, which is lossy on most networks"),
        "set traffic_class under [rdma] in node.toml to the network's lossless class, often 106, and reload the node",
    )
}

/// The replicas of the batch queue and the table of records that do not run, although their nodes do.
fn replicas(sockets: &SocketPaths) -> Vec<Finding> {
    let mut findings = Vec::new();
    for group in service::group::health::fetch(&sockets.admin_socket()).unwrap_or_default() {
        for (node, problem) in group.problems {
            let detail = format!("the replica of {} on node {node} does not run", group.name);
            findings.push(Finding::failed("replicas", detail, problem));
        }
    }
    findings
}

/// A service with no running instance fails the check; one that lacks some only warns.
fn services(sockets: &SocketPaths, has_quorum: bool) -> Vec<Finding> {
    let Ok(services) = crate::client::services::cached(sockets) else { return Vec::new() };
    if has_quorum && let Err(error) = crate::client::services::current(sockets) {
        // Without any service in this node's copy, the cause may just be voters of an older release.
        let finding = if services.is_empty() { Finding::warning } else { Finding::failed };
        let remedy = "read the voters' ssid.log; if most have lost records/, see `ssi cluster recover`";
        return vec![finding("services", error.to_string(), remedy)];
    }
    let finding = |service: &keepalive::wire::ServiceStatus| {
        let detail = format!("{} is {}: {}", service.name, service.state().name(), service.reason);
        let remedy = format!("see `ssi service show {0}` and `ssi service logs {0}`", service.name);
        match service.running {
            0 => Finding::failed("services", detail, remedy),
            _ => Finding::warning("services", detail, remedy),
        }
    };
    let problems: Vec<_> =
        services.iter().filter(|service| service.state().is_problem()).map(finding).collect();
    if problems.is_empty() && !services.is_empty() {
        return vec![Finding::ok("services", "none is failing or blocked")];
    }
    problems
}

/// The state of each address and, for the administrator, whether the nodes and their network can carry it.
fn addresses(sockets: &SocketPaths) -> Vec<Finding> {
    const CHECK: &str = "addresses";
    const REMEDY: &str = "an address needs root, nft and one layer-2 network on its nodes";
    let mut findings = Vec::new();
    for address in crate::client::addresses::list(sockets, true).unwrap_or_default() {
        let cidr = &address.cidr;
        findings.push(match (AddressState::of(&address), &address.node) {
            (AddressState::Down, _) => {
                Finding::failed(CHECK, format!("no node has {cidr}"), "restore the quorum, and read ssid.log")
            }
            (AddressState::Unserved, _) => Finding::warning(
                CHECK,
                format!("no node listens on the ports of {cidr}"),
                "start its servers",
            ),
            (_, Some(node)) => Finding::ok(CHECK, format!("{cidr} is on {node}")),
            (_, None) => Finding::ok(CHECK, format!("{cidr} waits for its service")),
        });
        if !rustix::process::geteuid().is_root() {
            continue;
        }
        match address::client::call(&sockets.admin_socket(), address::wire::Operation::Check(cidr.clone())) {
            Ok(reply) => {
                let warning = |why| Finding::warning(CHECK, format!("{cidr} cannot be on {why}"), REMEDY);
                findings.extend(reply.warnings.iter().map(warning));
            }
            Err(error) => findings.push(Finding::failed(CHECK, error.to_string(), REMEDY)),
        }
    }
    findings
}

fn filesystem(sockets: &SocketPaths) -> Vec<Finding> {
    let finding = |cause: HealthProblem| match cause.kind().verdict() {
        HealthLevel::Error => Finding::failed("filesystem", cause.what, cause.remedy),
        _ => Finding::warning("filesystem", cause.what, cause.remedy),
    };
    match crate::client::files::health(sockets, HEALTH_TIMEOUT) {
        Err(error) => vec![Finding::failed("filesystem", error.to_string(), "read ssid-data.log")],
        Ok(health) => {
            let all_well =
                health.causes.is_empty().then(|| Finding::ok("filesystem", "everything has its copies"));
            let shared = shared_machines(&health.stores);
            all_well.into_iter().chain(health.causes.into_iter().map(finding)).chain(shared).collect()
        }
    }
}

/// Copies lie on different nodes, which is no protection if these are one machine.
fn shared_machines(stores: &[lustre_like_fs::health::StoreStatus]) -> Vec<Finding> {
    let mut machines = std::collections::BTreeMap::<u64, std::collections::BTreeSet<u32>>::new();
    for store in stores
        .iter()
        .filter(|store| store.machine != 0 && store.state() == lustre_like_fs::admin::StoreState::Up)
    {
        machines.entry(store.machine).or_default().insert(store.node);
    }
    let warn = |nodes: &std::collections::BTreeSet<u32>| {
        let nodes = nodes.iter().map(u32::to_string).collect::<Vec<_>>().join(", ");
        let detail =
            format!("nodes {nodes} store data on one machine, which may thus have all copies of a file");
        Finding::warning(
            "filesystem",
            detail,
            "drain all but one of them, and list their disks in its ost_dirs",
        )
    };
    machines.values().filter(|nodes| nodes.len() > 1).map(warn).collect()
}
