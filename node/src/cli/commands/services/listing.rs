//! `ssi service list`, `show` and `logs`.

use super::options::SIGNALS;
use super::{call, list};
use crate::cli::commands::{CommandResult, find_node, print_json, print_table};
use crate::client::jobs::printable;
use crate::client::services::{HEAD, cells, nodes};
use crate::client::view;
use crate::error::ServicesError;
use crate::{Error, note, say};
use admin::SocketPaths;
use admin::wire::View;
use clap::Args;
use keepalive::wire::{InstanceStatus, LogRequest, Operation, ServiceStatus};
use keepalive::{Definition, ServiceType};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

/// Arguments of `ssi service list`.
#[derive(Debug, Default, Args)]
pub struct List {
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Arguments of `ssi service show`.
#[derive(Debug, Args)]
pub struct Show {
    /// The service.
    name: String,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Arguments of `ssi service logs`.
#[derive(Debug, Args)]
pub struct Logs {
    /// The service.
    name: String,
    /// The node whose log to print [default: where it runs, or last ran].
    #[arg(long)]
    node: Option<String>,
    /// Print only the last lines of each node.
    #[arg(long, short = 'n', value_name = "N")]
    lines: Option<usize>,
}

fn find(sockets: &SocketPaths, name: &str) -> Result<ServiceStatus, Error> {
    Ok(list(sockets, &[name.into()])?.services.pop().ok_or_else(|| ServicesError::Unknown(name.into()))?)
}

fn phase(instance: &InstanceStatus) -> String {
    format!("{:?}", instance.report.phase()).to_lowercase()
}

/// The options that are set, under the keys of `ssi service apply`.
fn options(definition: &Definition, table: &View) -> serde_json::Map<String, Value> {
    let (program, limits) = (&definition.program, definition.program.limits.unwrap_or_default());
    let time = |millis| humantime::format_duration(Duration::from_millis(millis)).to_string();
    let signal = SIGNALS.iter().find(|(_, number)| *number == program.stop_signal).map(|(name, _)| name);
    let (service_type, pid_file) = match program.service_type() {
        ServiceType::Foreground => (Some("foreground"), None),
        ServiceType::Forking { pid_file } => (Some("forking"), Some(pid_file)),
        _ => (None, None),
    };
    let all = [
        ("command", json!(program.command)),
        ("agent", json!(program.agent)),
        ("param", json!(program.agent_parameters().collect::<BTreeMap<_, _>>())),
        ("type", json!(service_type)),
        ("pid-file", json!(pid_file)),
        ("replicas", json!(definition.replicas)),
        ("everywhere", json!(definition.replicas.is_none())),
        ("nodes", definition.nodes.iter().map(|node| table.name_of(*node)).collect()),
        ("after", json!(definition.after)),
        ("level", json!(definition.levels)),
        ("fenced", json!(definition.fenced)),
        ("address", json!(program.address)),
        ("volume", json!(program.volumes)),
        ("cron", json!(program.cron)),
        ("every", json!(program.checkpoint_ms.map(time))),
        ("user", json!(program.user)),
        ("directory", json!(program.directory)),
        ("env", json!(program.environment)),
        ("memory", json!(limits.memory)),
        ("cpus", json!(f64::from(limits.cpu_permille) / 1e3)),
        ("processes", json!(limits.processes)),
        ("check", json!(program.check)),
        ("check-interval", json!(time(program.check_interval_ms))),
        ("start-timeout", json!(time(program.start_timeout_ms))),
        ("stop-timeout", json!(time(program.stop_timeout_ms))),
        ("stop-signal", json!(signal)),
    ];
    let unset = [Value::Null, json!([]), json!({}), json!(false), json!(0), json!(0.0)];
    all.into_iter()
        .filter(|(_, value)| !unset.contains(value))
        .map(|(key, value)| (key.into(), value))
        .collect()
}

fn to_json(service: &ServiceStatus, table: &View) -> Value {
    let instance = |instance: &InstanceStatus| {
        let report = &instance.report;
        json!({
            "node": instance.node,
            "node_name": instance.node_name,
            "phase": phase(instance),
            "pid": Some(report.pid).filter(|pid| *pid != 0),
            "since": report.since,
            "restarts": report.restarts,
            "message": report.message,
        })
    };
    json!({
        "name": service.name,
        "uid": service.uid,
        "state": service.state().name(),
        "reason": service.reason,
        "running": service.running,
        "desired": service.desired,
        "nodes": nodes(service),
        "instances": service.instances.iter().map(instance).collect::<Value>(),
        "definition": service.definition.as_ref().map(|definition| options(definition, table)),
    })
}

impl List {
    /// Prints all services.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let sockets = SocketPaths::find(dir)?;
        let services = list(&sockets, &[])?.services;
        if self.json {
            let (table, _) = view(&sockets)?;
            return print_json(&services.iter().map(|service| to_json(service, &table)).collect());
        }
        print_table(&HEAD, &services.iter().map(cells).collect::<Vec<_>>()).map(|()| 0)
    }
}

impl Show {
    pub(super) fn run(self, sockets: &SocketPaths) -> CommandResult {
        let (service, (table, _)) = (find(sockets, &self.name)?, view(sockets)?);
        if self.json {
            return print_json(&to_json(&service, &table));
        }
        for (label, value) in HEAD.iter().zip(cells(&service)).filter(|(_, value)| !value.is_empty()) {
            say!("{:<15} {value}", label.to_lowercase())?;
        }
        for (key, value) in service.definition.iter().flat_map(|definition| options(definition, &table)) {
            let label = if key == "nodes" { "allowed nodes" } else { &key };
            say!(
                "{label:<15} {}",
                printable(&value.as_str().map_or_else(|| value.to_string(), str::to_owned))
            )?;
        }
        let row = |instance: &InstanceStatus| {
            let report = &instance.report;
            let pid = if report.pid == 0 { "-".into() } else { report.pid.to_string() };
            let (since, restarts) = (batch::clock::format(report.since), report.restarts.to_string());
            vec![
                instance.node_name.clone(),
                phase(instance),
                pid,
                since,
                restarts,
                printable(&report.message),
            ]
        };
        if !service.instances.is_empty() {
            say!("")?;
            let rows: Vec<_> = service.instances.iter().map(row).collect();
            print_table(&["NODE", "PHASE", "PID", "SINCE", "RESTARTS", "LAST EXIT"], &rows)?;
        }
        Ok(0)
    }
}

impl Logs {
    pub(super) fn run(self, sockets: &SocketPaths) -> CommandResult {
        let (service, (table, _)) = (find(sockets, &self.name)?, view(sockets)?);
        let nodes: std::collections::BTreeSet<u32> = match &self.node {
            Some(node) => [find_node(&table, node)?.id].into(),
            None => service.instances.iter().map(|instance| instance.node).collect(),
        };
        let mut code = 0;
        for &node in &nodes {
            let log = match call(sockets, Operation::Log(LogRequest { name: self.name.clone(), node })) {
                Ok(reply) => reply.log,
                Err(error) => {
                    note!("ssi: {error}");
                    code = 1;
                    continue;
                }
            };
            let text = String::from_utf8_lossy(&log);
            let skipped = self.lines.map_or(0, |wanted| text.lines().count().saturating_sub(wanted));
            let label = if nodes.len() > 1 { format!("{}: ", table.name_of(node)) } else { String::new() };
            text.lines().skip(skipped).try_for_each(|line| say!("{label}{line}"))?;
        }
        Ok(code)
    }
}
