//! A service's options, as `ssi service add` and the files of `ssi service apply` give them.

use crate::Error;
use crate::cli::commands::find_node;
use crate::cli::commands::jobs::resource_limits::{bytes, permille};
use crate::cli::commands::process::restart::interval;
use crate::error::ServicesError;
use admin::wire::View;
use clap::Args;
use keepalive::{Definition, Program, ServiceType};
use pm::wire::CgroupLimits;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use std::collections::BTreeMap;

/// The signals that can stop a service.
pub const SIGNALS: [(&str, i32); 8] = [
    ("TERM", libc::SIGTERM),
    ("INT", libc::SIGINT),
    ("QUIT", libc::SIGQUIT),
    ("HUP", libc::SIGHUP),
    ("USR1", libc::SIGUSR1),
    ("USR2", libc::SIGUSR2),
    ("WINCH", libc::SIGWINCH),
    ("KILL", libc::SIGKILL),
];

#[derive(Debug, Default, PartialEq, Args, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Options {
    /// Run this many instances, each on another node [default: 1].
    #[arg(long, value_name = "N")]
    pub replicas: Option<u32>,
    /// Run an instance on every allowed node.
    #[arg(long)]
    pub everywhere: bool,
    /// The allowed nodes, in order of preference [default: all].
    #[arg(long, value_name = "NODE,...", value_delimiter = ',')]
    #[serde(deserialize_with = "texts")]
    pub nodes: Vec<String>,
    /// Start only while these services run, and stop before them.
    #[arg(long, value_name = "SERVICE,...", value_delimiter = ',')]
    #[serde(deserialize_with = "texts")]
    pub after: Vec<String>,
    /// Run only in these run levels [default: in all].
    #[arg(long, value_name = "LEVEL,...", value_delimiter = ',')]
    #[serde(deserialize_with = "texts")]
    pub level: Vec<String>,
    /// After its node has failed, start it elsewhere only once that node is FENCED.
    #[arg(long)]
    pub fenced: bool,
    /// An IP address that is always on the service's node, such as 10.0.0.100/24.
    #[arg(long, value_name = "IP/PREFIX")]
    pub address: Option<String>,
    /// A volume that is mounted on the service's node, such as db:/mnt/db; may be repeated.
    #[arg(long, value_name = "NAME:DIR")]
    #[serde(deserialize_with = "texts")]
    pub volume: Vec<String>,
    /// Run the command once at each due time, such as "30 2 * * *" or @daily.
    #[arg(long, value_name = "SPEC")]
    pub cron: Option<String>,
    /// Save the command this often, such as 10m, and continue it from there on its next node. It must be one process.
    #[arg(long, value_name = "TIME")]
    #[serde(deserialize_with = "text")]
    pub every: Option<String>,
    /// The user to run as [default: you].
    #[arg(long)]
    #[serde(deserialize_with = "text")]
    pub user: Option<String>,
    /// The working directory [default: /].
    #[arg(long, value_name = "PATH")]
    pub directory: Option<String>,
    /// Set an environment variable; may be repeated.
    #[arg(long, value_name = "NAME=VALUE", value_parser = pair)]
    #[serde(deserialize_with = "pairs")]
    pub env: Vec<(String, String)>,
    /// Memory limit of an instance, such as 500M or 2G.
    #[arg(long, value_name = "BYTES")]
    #[serde(deserialize_with = "text")]
    pub memory: Option<String>,
    /// CPU limit of an instance in cores, such as 1.5.
    #[arg(long, value_name = "CORES")]
    #[serde(deserialize_with = "text")]
    pub cpus: Option<String>,
    /// Limit on the processes and threads of an instance, including its check.
    #[arg(long, value_name = "N")]
    pub processes: Option<std::num::NonZeroU32>,
    /// Which process is the server, whose end restarts the service: `foreground` for the command itself, `forking`
    /// for the one in --pid-file [default: the command, and after each exit with 0 the oldest process left].
    #[arg(long = "type", value_name = "TYPE", value_parser = ["foreground", "forking"])]
    #[serde(rename = "type")]
    pub service_type: Option<String>,
    /// The file into which a forking server writes its pid. It implies --type forking.
    #[arg(long, value_name = "PATH")]
    pub pid_file: Option<String>,
    /// A shell command that succeeds while the service is healthy. Three failures in a row restart it.
    #[arg(long, value_name = "COMMAND")]
    pub check: Option<String>,
    /// The time between two checks, and the time limit of one [default: 10s].
    #[arg(long, value_name = "TIME")]
    #[serde(deserialize_with = "text")]
    pub check_interval: Option<String>,
    /// The time until the first check must pass, or the agent must have started [default: 5m].
    #[arg(long, value_name = "TIME")]
    #[serde(deserialize_with = "text")]
    pub start_timeout: Option<String>,
    /// The time from the stop signal until SIGKILL [default: 30s].
    #[arg(long, value_name = "TIME")]
    #[serde(deserialize_with = "text")]
    pub stop_timeout: Option<String>,
    /// The signal that asks the main process to stop [default: TERM].
    #[arg(long, value_name = "SIGNAL")]
    #[serde(deserialize_with = "text")]
    pub stop_signal: Option<String>,
    /// Run an OCF resource agent instead of a command: PROVIDER:TYPE, or a path.
    #[arg(long)]
    pub agent: Option<String>,
    /// Set a parameter of the agent; may be repeated.
    #[arg(long, value_name = "NAME=VALUE", value_parser = pair)]
    #[serde(deserialize_with = "pairs")]
    pub param: Vec<(String, String)>,
    /// The program and its arguments.
    #[arg(last = true)]
    #[serde(deserialize_with = "words")]
    pub command: Vec<String>,
}

fn pair(text: &str) -> Result<(String, String), &'static str> {
    text.split_once('=').map(|(name, value)| (name.into(), value.into())).ok_or("expected NAME=VALUE")
}

/// A string, or a number or boolean as it would be typed.
fn scalar<E: serde::de::Error>(value: toml::Value) -> Result<String, E> {
    match value {
        toml::Value::String(text) => Ok(text),
        toml::Value::Array(_) | toml::Value::Table(_) => Err(E::custom("expected a string or a number")),
        other => Ok(other.to_string()),
    }
}

fn text<'de, D: Deserializer<'de>>(input: D) -> Result<Option<String>, D::Error> {
    scalar(toml::Value::deserialize(input)?).map(Some)
}

/// An array, or a list with commas.
fn texts<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<String>, D::Error> {
    match toml::Value::deserialize(input)? {
        toml::Value::Array(values) => values.into_iter().map(scalar).collect(),
        value => Ok(scalar::<D::Error>(value)?.split(',').map(|part| part.trim().into()).collect()),
    }
}

/// An array, or a line that is split at spaces outside quotes.
fn words<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<String>, D::Error> {
    match toml::Value::deserialize(input)? {
        toml::Value::Array(values) => values.into_iter().map(scalar).collect(),
        value => {
            shlex::split(&scalar::<D::Error>(value)?).ok_or_else(|| D::Error::custom("a quote is not closed"))
        }
    }
}

fn pairs<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<(String, String)>, D::Error> {
    let table = BTreeMap::<String, toml::Value>::deserialize(input)?;
    table.into_iter().map(|(name, value)| scalar(value).map(|value| (name, value))).collect()
}

/// A bare number counts as seconds.
fn milliseconds(text: &str) -> Result<u64, String> {
    let text = if text.parse::<f64>().is_ok() { format!("{text}s") } else { text.into() };
    let time = humantime::parse_duration(&text).map_err(|_| "give a time such as 500ms, 30s or 5m")?;
    Ok(time.as_millis().try_into().unwrap_or(u64::MAX))
}

fn signal(text: &str) -> Result<i32, String> {
    let text = text.to_uppercase();
    let is_meant =
        |(name, number): &(&str, i32)| *name == text.trim_start_matches("SIG") || text == number.to_string();
    let known = || format!("use one of {}", SIGNALS.map(|(name, _)| name).join(", "));
    SIGNALS.into_iter().find(is_meant).map(|(_, number)| number).ok_or_else(known)
}

fn user(text: &str) -> Result<String, String> {
    crate::sys::user_id(text).map(|_| text.into()).ok_or_else(|| "there is no such user".into())
}

fn address(text: &str) -> Result<String, String> {
    text.parse::<address::Cidr>().map(|cidr| cidr.to_string()).map_err(|why| why.to_string())
}

fn service_type(
    name: &str,
    given: Option<String>,
    pid_file: Option<String>,
) -> Result<ServiceType, ServicesError> {
    let why = match (given.as_deref(), pid_file.filter(|path| !path.is_empty())) {
        (None, None) => return Ok(ServiceType::Automatic),
        (Some("foreground"), None) => return Ok(ServiceType::Foreground),
        (None | Some("forking"), Some(pid_file)) => return Ok(ServiceType::Forking { pid_file }),
        (Some("foreground"), Some(_)) => "only a forking service has a pid-file",
        (Some("forking"), None) => "give its pid-file too",
        (Some(_), _) => "use foreground or forking",
    };
    Err(ServicesError::Value {
        name: name.into(),
        option: "type",
        value: given.unwrap_or_default(),
        why: why.into(),
    })
}

/// Parses an option of the service `name`, if it is given.
fn parse<T>(
    name: &str,
    option: &'static str,
    value: Option<String>,
    parser: fn(&str) -> Result<T, String>,
) -> Result<Option<T>, ServicesError> {
    let parse = |value: String| {
        parser(&value).map_err(|why| ServicesError::Value { name: name.into(), option, value, why })
    };
    value.map(parse).transpose()
}

impl Options {
    /// The valid definition of the service `name`.
    pub fn definition(self, name: &str, table: &View) -> Result<Definition, Error> {
        let invalid = |why| ServicesError::Invalid { name: name.into(), why };
        if self.everywhere && self.replicas.is_some() {
            return Err(invalid(keepalive::InvalidDefinition::Combination("replicas", "everywhere")).into());
        }
        let limits = CgroupLimits {
            memory: parse(name, "memory", self.memory, bytes)?.unwrap_or(0),
            cpu_permille: parse(name, "cpus", self.cpus, permille)?.unwrap_or(0),
            processes: self.processes.map_or(0, u32::from),
            command: 0,
        };
        let defaults = Program::new(Vec::new());
        let time = |option, value, default| {
            parse(name, option, value, milliseconds).map(|time| time.unwrap_or(default))
        };
        let mut program = Program {
            command: self.command,
            agent: self.agent,
            parameters: self.param.into_iter().collect(),
            user: parse(name, "user", self.user, user)?,
            directory: self.directory.unwrap_or(defaults.directory),
            environment: self.env.into_iter().collect(),
            limits: (limits != CgroupLimits::default()).then_some(limits),
            check: self.check,
            check_interval_ms: time("check-interval", self.check_interval, defaults.check_interval_ms)?,
            start_timeout_ms: time("start-timeout", self.start_timeout, defaults.start_timeout_ms)?,
            stop_timeout_ms: time("stop-timeout", self.stop_timeout, defaults.stop_timeout_ms)?,
            stop_signal: parse(name, "stop-signal", self.stop_signal, signal)?
                .unwrap_or(defaults.stop_signal),
            cron: self.cron,
            address: parse(name, "address", self.address, address)?,
            volumes: self.volume,
            checkpoint_ms: parse(name, "every", self.every, interval)?.map(|time| time.as_millis() as u64),
        };
        program.set_service_type(service_type(name, self.service_type, self.pid_file)?);
        let mut nodes = Vec::new();
        for node in &self.nodes {
            let id = find_node(table, node)?.id;
            if !nodes.contains(&id) {
                nodes.push(id);
            }
        }
        let replicas = (!self.everywhere).then_some(self.replicas.unwrap_or(1));
        let definition = Definition {
            program,
            replicas,
            nodes,
            after: self.after,
            levels: self.level,
            fenced: self.fenced,
        };
        definition.validate(name).map_err(invalid)?;
        Ok(definition)
    }
}
