//! `ssi accounts`: one set of users and groups, without a shared root.

use super::process::onnode::{run_spec, spec, tasks};
use super::{CommandResult, print_json, print_table};
use crate::Error;
use crate::setup::doctor::{self, Finding};
use admin::SocketPaths;
use clap::{Args, Subcommand};
use provision::accounts::{self, Accounts as Database, Invocation, Tool};
use provision::{Client, NodeReport};
use serde_json::json;
use std::ffi::OsString;
use std::path::Path;

const CHECK: &str = "accounts";
const DIFFERENCES_MAX: usize = 20;

/// The subcommands of `ssi accounts`.
#[derive(Debug, Subcommand)]
pub enum Accounts {
    /// Make every node know the cluster's users and groups, beside its own.
    Enable,
    /// Make the nodes forget them. The cluster keeps them for a later `enable`.
    Disable,
    /// List the cluster's users.
    List {
        /// List the groups instead.
        #[arg(long)]
        groups: bool,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Make users or groups of this machine the cluster's, with their ids, passwords and memberships.
    Import {
        /// Their names.
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Add a user, with the options of useradd(8).
    Useradd(ToolArguments),
    /// Change a user, with the options of usermod(8).
    Usermod(ToolArguments),
    /// Remove a user, with the options of userdel(8).
    Userdel(ToolArguments),
    /// Add a group, with the options of groupadd(8).
    Groupadd(ToolArguments),
    /// Change a group, with the options of groupmod(8).
    Groupmod(ToolArguments),
    /// Remove a group, with the options of groupdel(8).
    Groupdel(ToolArguments),
    /// Set or lock a password, with the options of passwd(1).
    Passwd(ToolArguments),
    /// Set passwords from lines of NAME:PASSWORD, with the options of chpasswd(8).
    Chpasswd(ToolArguments),
}

/// The command line of a standard tool.
#[derive(Debug, Args)]
pub struct ToolArguments {
    /// The tool's options and arguments.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

impl Accounts {
    /// Runs the subcommand.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let client = &Client(SocketPaths::find(dir)?);
        let enable = |is_enabled| {
            client.update(|accounts: &mut Database| {
                Ok(std::mem::replace(&mut accounts.is_enabled, is_enabled))
            })?;
            publish(client, 0)
        };
        match self {
            Accounts::List { groups, json } => list(&client.get()?, groups, json),
            Accounts::Enable => enable(true),
            Accounts::Disable => enable(false),
            Accounts::Import { names } => {
                accounts::import(client, &names)?;
                publish(client, 0)
            }
            Accounts::Useradd(line) => line.run(client, Tool::Useradd),
            Accounts::Usermod(line) => line.run(client, Tool::Usermod),
            Accounts::Userdel(line) => line.run(client, Tool::Userdel),
            Accounts::Groupadd(line) => line.run(client, Tool::Groupadd),
            Accounts::Groupmod(line) => line.run(client, Tool::Groupmod),
            Accounts::Groupdel(line) => line.run(client, Tool::Groupdel),
            Accounts::Passwd(line) => line.run(client, Tool::Passwd),
            Accounts::Chpasswd(line) => line.run(client, Tool::Chpasswd),
        }
    }
}

/// Waits until the running nodes know a change.
fn publish(client: &Client, code: u8) -> CommandResult {
    doctor::warn(&problems(&client.accounts(true)?));
    Ok(code)
}

impl ToolArguments {
    fn run(self, client: &Client, tool: Tool) -> CommandResult {
        let result = match Invocation::parse(tool, &self.arguments).map(Invocation::explicit) {
            // Only the view has the homes, and only there is the owner of a local cluster root.
            Ok(call)
                if !client.0.in_view && (call.touches_home() || !rustix::process::geteuid().is_root()) =>
            {
                return run_in_view(&client.0, tool, &call);
            }
            Ok(call) => accounts::run_tool(client, &call),
            Err(refusal) => Err(refusal.into()),
        };
        if let Err(provision::Error::Accounts(refusal)) = result {
            crate::note!("ssi: {refusal}");
            return Ok(refusal.exit_code());
        }
        let (status, overrides) = result?;
        for text in overrides {
            crate::note!("ssi: warning: {text}");
        }
        publish(client, status.code().unwrap_or(1) as u8)
    }
}

fn run_in_view(sockets: &SocketPaths, tool: Tool, call: &Invocation) -> CommandResult {
    if !tool.reads_input() {
        // Forwarding would consume the input of the caller's script.
        let null = std::fs::File::open("/dev/null");
        null.and_then(|null| Ok(rustix::stdio::dup2_stdin(null)?)).map_err(Error::step("close the input"))?;
    }
    let words = ["/run/ssi/bin/ssi", "accounts", tool.name(), "--"].into_iter().chain(call.arguments());
    let spec = pm::wire::TaskSpec { cwd: b"/".into(), ..spec(sockets, words.map(OsString::from).collect())? };
    let (table, local) = crate::client::view(sockets)?;
    run_spec("ssi accounts", tasks(sockets)?, (local, &table.name_of(local)), spec, false)
}

fn list(accounts: &Database, of_groups: bool, as_json: bool) -> CommandResult {
    let (mut rows, mut objects) = (Vec::new(), Vec::new());
    let cell = |names: &[&str]| if names.is_empty() { "-".into() } else { names.join(",") };
    let head: &[&str] = if of_groups {
        for (name, gid) in &accounts.groups {
            let members: Vec<_> =
                accounts.memberships().filter(|own| own.1 == name).map(|own| own.0).collect();
            objects.push(json!({"name": name, "gid": gid, "members": members}));
            rows.push(vec![name.clone(), gid.to_string(), cell(&members)]);
        }
        &["NAME", "GID", "MEMBERS"]
    } else {
        for (name, accounts::User { uid, gid, gecos, home, shell, .. }) in &accounts.users {
            let groups: Vec<_> =
                accounts.memberships().filter(|own| own.0 == name).map(|own| own.1).collect();
            objects.push(json!({"name": name, "uid": uid, "gid": gid, "groups": groups, "comment": gecos, "home": home, "shell": shell}));
            rows.push(vec![
                name.clone(),
                uid.to_string(),
                gid.to_string(),
                cell(&groups),
                home.clone(),
                shell.clone(),
            ]);
        }
        &["NAME", "UID", "GID", "GROUPS", "HOME", "SHELL"]
    };
    if !accounts.is_enabled {
        crate::note!("ssi: {}", accounts::Refusal::Disabled);
    }
    if as_json { print_json(&objects.into()) } else { print_table(head, &rows).map(|()| 0) }
}

fn problems(nodes: &[NodeReport]) -> Vec<Finding> {
    let problem = |node: &NodeReport| {
        let detail = format!("{} may lack the cluster's accounts: {}", node.name, node.problem.as_ref()?);
        Some(Finding::warning(CHECK, detail, "it catches up by itself once that is fixed"))
    };
    nodes.iter().filter_map(problem).collect()
}

/// The checks of `ssi doctor`.
pub(super) fn findings(client: &Client) -> Vec<Finding> {
    let Ok(nodes) = client.accounts(false) else { return Vec::new() };
    let cluster = nodes.iter().find_map(|node| Some(("the cluster", node.cluster.as_ref()?)));
    let host = |node: &NodeReport| Some((format!("{}'s host", node.name), node.host.as_ref()?.ordinary()));
    let hosts: Vec<_> = nodes.iter().filter_map(host).collect();
    let views = nodes.iter().map(|node| (&*node.name, &node.accounts));
    let places: Vec<_> = views.chain(hosts.iter().map(|(name, own)| (&**name, own))).chain(cluster).collect();
    let mut findings = if cluster.is_some() { problems(&nodes) } else { Vec::new() };
    let mut differences = accounts::differences(&places);
    if differences.len() > DIFFERENCES_MAX {
        let rest = differences.split_off(DIFFERENCES_MAX).len();
        differences.push(format!("and {rest} more"));
    }
    if !differences.is_empty() {
        let remedy = "files and processes go by number: align those that the cluster uses, with `usermod -u` and `groupmod -g`";
        findings.push(Finding::warning(CHECK, differences.join("; "), remedy));
    } else if findings.is_empty() {
        let answers = nodes.iter().filter(|node| node.problem.is_none()).count();
        findings.push(Finding::ok(CHECK, format!("no uid or gid differs among {answers} node(s)")));
    }
    findings
}
