//! `loadlevel`: switches automatic load levelling, and opts processes in.

use super::migrate::set_placement;
use crate::cli::commands::{CommandResult, change, find_node, print_json, print_table};
use crate::client::view;
use crate::error::{ProcessError, UsageError};
use crate::note;
use admin::SocketPaths;
use admin::wire::{DescribeRequest, Node, Property, TableChange};
use clap::Args;
use loadlevel::{PROGRAMS_PROPERTY, SWITCH_PROPERTY};
use pm::rights::MovePolicy;
use std::ffi::OsString;
use std::path::Path;
use std::process::Command;

/// Let the cluster move processes from busy nodes to idle ones.
#[derive(Debug, Args)]
#[command(
    override_usage = "loadlevel [--json]\n       loadlevel -a|-n NODE on|off\n       loadlevel [-n NODE] --programs LIST\n       \
        loadlevel -p PID [on|off]\n       loadlevel COMMAND [ARGUMENT]...",
    after_help = "Levelling is off by default. Processes move only between nodes where it is on, and only if they have opted in or \
        are listed programs; their children inherit that. Without arguments, shows the settings."
)]
pub struct Loadlevel {
    /// Switch load levelling on or off on all nodes.
    #[arg(short, long, group = "subject")]
    all: bool,
    /// Switch load levelling on or off on one node.
    #[arg(short, long, group = "subject")]
    node: Option<String>,
    /// Opt a running process in, or out with `off`.
    #[arg(short, long, group = "subject", value_parser = clap::value_parser!(u32).range(1..=i64::from(i32::MAX)))]
    pid: Option<u32>,
    /// Names of programs that need not opt in, separated by commas. Replaces the list; an empty one clears it.
    #[arg(long, value_name = "LIST", conflicts_with = "pid")]
    programs: Option<String>,
    /// Print the settings as JSON.
    #[arg(long, conflicts_with_all = ["subject", "programs", "command"])]
    json: bool,
    /// `on` or `off`; otherwise a command to run opted in.
    #[arg(trailing_var_arg = true)]
    command: Vec<OsString>,
}

impl Loadlevel {
    /// Shows or changes the settings, or executes the command.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let sockets = SocketPaths::find(dir)?;
        let has_subject = self.all || self.node.is_some() || self.pid.is_some() || self.programs.is_some();
        let switch = match &self.command[..] {
            [] if !has_subject => return show(&sockets, self.json),
            [word] if !has_subject && (word == "on" || word == "off") => {
                return Err(UsageError::NoNodeChosen.into());
            }
            [program, arguments @ ..] if !has_subject => return execute(&sockets, program, arguments),
            [] if self.pid.is_some() || self.programs.is_some() => None,
            [word] if word == "on" || word == "off" => Some(word == "on"),
            _ => return Err(UsageError::NotOnOrOff.into()),
        };
        if let Some(pid) = self.pid {
            return opt_in(&sockets, pid, switch != Some(false));
        }
        let (table, _) = view(&sockets)?;
        let nodes = match &self.node {
            Some(name) => vec![find_node(&table, name)?],
            None => table.nodes.iter().collect(),
        };
        let programs = self.programs.as_deref().map(|list| (PROGRAMS_PROPERTY, names(list)));
        let switch = switch.map(|on| (SWITCH_PROPERTY, if on { "on".into() } else { String::new() }));
        for (key, value) in programs.into_iter().chain(switch) {
            for node in nodes.iter().filter(|node| property(node, key) != value) {
                let property = Some(Property { key: key.into(), value: value.clone() });
                change(&sockets, TableChange::Describe(DescribeRequest { node: node.id, property }))?;
            }
        }
        Ok(0)
    }
}

/// The file names in a list of programs.
fn names(list: &str) -> String {
    let words = list.split([',', '\n']).map(|word| word.trim_start_matches('\u{feff}').trim());
    words
        .filter_map(|word| word.rsplit('/').next())
        .filter(|name| !name.is_empty())
        .collect::<Vec<_>>()
        .join(",")
}

fn property<'a>(node: &'a Node, key: &str) -> &'a str {
    node.info.iter().find(|property| property.key == key).map_or("", |property| &property.value)
}

fn opt_in(sockets: &SocketPaths, pid: u32, on: bool) -> CommandResult {
    let limits = std::fs::read_to_string(format!("/proc/{pid}/limits"));
    if sockets.in_view && limits.is_ok_and(|text| MovePolicy::in_limits(&text) == MovePolicy::Pinned) {
        return Err(ProcessError::Pinned { pid }.into());
    }
    set_placement(sockets, pid, if on { MovePolicy::Levelled } else { MovePolicy::Manual })
}

fn execute(sockets: &SocketPaths, program: &OsString, arguments: &[OsString]) -> CommandResult {
    set_placement(sockets, 0, MovePolicy::Levelled)?;
    let error = crate::sys::exec(Command::new(program).args(arguments));
    note!("loadlevel: {}: {error}", program.display());
    Ok(if error.kind() == std::io::ErrorKind::NotFound { 127 } else { 126 })
}

fn show(sockets: &SocketPaths, json: bool) -> CommandResult {
    let (table, _) = view(sockets)?;
    let is_on = |node: &Node| property(node, SWITCH_PROPERTY) == "on";
    if json {
        let row = |node: &Node| {
            let programs: Vec<&str> = property(node, PROGRAMS_PROPERTY).split_terminator(',').collect();
            serde_json::json!({ "node": node.id, "name": node.name, "on": is_on(node), "programs": programs })
        };
        return print_json(&table.nodes.iter().map(row).collect());
    }
    let row = |node: &Node| {
        let switch = if is_on(node) { "on" } else { "off" };
        vec![node.id.to_string(), node.name.clone(), switch.into(), property(node, PROGRAMS_PROPERTY).into()]
    };
    print_table(&["NODE", "NAME", "LEVELLING", "PROGRAMS"], &table.nodes.iter().map(row).collect::<Vec<_>>())
        .map(|()| 0)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_list_of_programs_may_have_paths_spaces_and_line_ends() {
        assert_eq!(super::names("\u{feff}/usr/bin/xz, povray\r\nmy job,,"), "xz,povray,my job");
    }
}
