//! What `ssi share list` and `ssi doctor` say about shares.

use crate::cli::commands::{CommandResult, print_json, print_table};
use crate::client::jobs::printable;
use crate::client::shares::{ShareStatus, list};
use crate::client::{services, view};
use crate::say;
use crate::setup::doctor::Finding;
use admin::SocketPaths;
use keepalive::wire::ServiceState;
use serde_json::json;
use share::Squash;
use std::collections::BTreeSet;

const HEAD: [&str; 7] = ["NAME", "STATE", "NODE", "DIRECTORY", "ACCESS", "SQUASH", "CLIENTS"];

fn access(status: &ShareStatus) -> &'static str {
    if status.share.is_read_only { "ro" } else { "rw" }
}

fn squash(status: &ShareStatus) -> String {
    match status.share.squash {
        Squash::Root => "root".into(),
        Squash::None => "none".into(),
        Squash::All { uid, gid } => format!("all={uid}:{gid}"),
    }
}

fn clients(status: &ShareStatus) -> Vec<String> {
    status.share.clients.iter().map(ToString::to_string).collect()
}

/// By default a client remembers that a name was absent, and so would miss a file that a job has just created.
fn fstab(status: &ShareStatus) -> String {
    let ShareStatus { source, name, .. } = status;
    format!("{source} /mnt/{name} nfs {},vers=4.1,hard,lookupcache=positive,_netdev 0 0", access(status))
}

/// Why a share is failing, if it is.
fn reason(sockets: &SocketPaths, status: &ShareStatus) -> Option<String> {
    let service = status.is_failing().then_some(&status.service)?;
    let last_words = super::last_words(sockets, service).map(|words| format!("; {words}"));
    Some(printable(&service.reason) + &last_words.unwrap_or_default())
}

fn to_json(sockets: &SocketPaths, status: &ShareStatus) -> serde_json::Value {
    json!({
        "name": status.name,
        "state": status.state(),
        "reason": reason(sockets, status),
        "node": status.node(),
        "directory": status.path,
        "read_only": status.share.is_read_only,
        "squash": squash(status),
        "clients": clients(status),
        "lease_seconds": status.lease_seconds,
        "service": status.service.name,
        "source": status.source,
        "fstab": fstab(status),
    })
}

fn cells(status: &ShareStatus) -> Vec<String> {
    vec![
        status.name.to_string(),
        status.state(),
        status.node().unwrap_or_default().into(),
        status.path.clone(),
        access(status).into(),
        squash(status),
        clients(status).join(","),
    ]
}

pub fn print(sockets: &SocketPaths, json: bool) -> CommandResult {
    let all = list(sockets, &services::current(sockets)?)?;
    if json {
        return print_json(&all.iter().map(|status| to_json(sockets, status)).collect());
    }
    print_table(&HEAD, &all.iter().map(cells).collect::<Vec<_>>())?;
    for status in &all {
        if let Some(reason) = reason(sockets, status) {
            say!("\nShare {} has failed: {reason}", status.name)?;
        }
    }
    if !all.is_empty() {
        say!("\nFor /etc/fstab on a client:")?;
    }
    all.iter().try_for_each(|status| say!("{}", fstab(status))).map(|()| 0)
}

/// The state of each share and, for root, the nodes that could not take one over.
pub fn findings(sockets: &SocketPaths) -> Vec<Finding> {
    const CHECK: &str = "shares";
    let all = list(sockets, &services::cached(sockets).unwrap_or_default()).unwrap_or_default();
    let finding = |status: &ShareStatus| {
        let (detail, service) = (format!("{} is {}", status.source, status.state()), &status.service.name);
        match status.service.state() {
            _ if status.is_missing => Finding::failed(
                CHECK,
                format!("the directory {} of share {} is missing", status.path, status.name),
                "create it again, or remove the share",
            ),
            ServiceState::Running => {
                Finding::ok(CHECK, format!("{detail} on {}", status.node().unwrap_or_default()))
            }
            ServiceState::Stopped => Finding::warning(
                CHECK,
                format!("{detail}, and its clients keep their locks"),
                format!("run `ssi service start {service}`, or remove the share"),
            ),
            state => {
                let finding = if state.is_problem() || status.is_failing() {
                    Finding::failed
                } else {
                    Finding::warning
                };
                finding(CHECK, detail, format!("see `ssi service logs {service}`"))
            }
        }
    };
    let mut findings: Vec<_> = all.iter().map(finding).collect();
    let allowed: BTreeSet<_> =
        all.iter().filter_map(|each| Some(&each.service.definition.as_ref()?.nodes)).collect();
    if rustix::process::geteuid().is_root()
        && let Ok((table, _)) = view(sockets)
    {
        let problems = allowed.into_iter().flat_map(|nodes| super::probe_nodes(sockets, &table, nodes).1);
        let remedy = "correct that, or leave those nodes out with --nodes";
        findings.extend(
            BTreeSet::from_iter(problems).into_iter().map(|why| Finding::warning(CHECK, why, remedy)),
        );
    }
    findings
}
