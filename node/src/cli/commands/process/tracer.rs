//! The node view's wrappers for `gdb`, `strace`, `ltrace` and `gcore`, which run the tool on the traced process's node.
//!
//! ptrace(2) needs both processes on one node. If the arguments name a remote process, the wrapper acts like `onnode -P PID ...`.
//! Otherwise it executes the tool with its arguments unchanged.
//!
//! Invariant: a command line that the wrapper does not understand goes to the local tool.

use super::onnode::run_shadowed;
use crate::Error;
use crate::cli::commands::CommandResult;
use crate::client::view;
use crate::error::ProcessError;
use admin::SocketPaths;
use admin::wire::{RequestKind, View};
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

#[doc(hidden)]
pub use crate::compat::commands_tracer::*;

/// The directory of SSI's commands in a node view.
const OWN_COMMANDS: &str = "/run/ssi/bin";

/// A tracing tool, and the syntax by which its command line names processes.
#[derive(Debug)]
pub struct TracingTool {
    /// The program's name.
    pub name: &'static str,
    /// Short options that take a value; one of them may be -p.
    short: &'static str,
    /// Long options that take a value as the next word.
    long: &'static [&'static str],
    style: PositionalArgs,
}

/// The meaning of a tool's positional arguments.
#[derive(Debug, PartialEq, Eq)]
enum PositionalArgs {
    /// The first positional argument starts a command, which is traced locally.
    Command,
    /// All positional arguments are pids.
    Processes,
    /// A program and then a pid; long options may have one dash.
    Debugger,
}

/// The wrapped tools.
pub const TOOLS: [TracingTool; 4] = [
    TracingTool {
        name: "strace",
        short: "abeEIoOpPsSuUX",
        long: &["attach", "output"],
        style: PositionalArgs::Command,
    },
    TracingTool { name: "ltrace", short: "aDeFlnopsuwxX", long: &["output"], style: PositionalArgs::Command },
    TracingTool { name: "gcore", short: "od", long: &[], style: PositionalArgs::Processes },
    TracingTool {
        name: "gdb",
        short: "",
        long: &[
            "p",
            "pid",
            "x",
            "ex",
            "ix",
            "iex",
            "eval-command",
            "init-eval-command",
            "command",
            "init-command",
            "cd",
            "d",
            "directory",
            "s",
            "symbols",
            "e",
            "exec",
            "se",
            "c",
            "core",
            "b",
            "l",
            "tty",
            "i",
            "interpreter",
            "D",
            "data-directory",
        ],
        style: PositionalArgs::Debugger,
    },
];

impl TracingTool {
    /// The tool that the first argument names.
    pub fn called(arguments: &[OsString]) -> Option<&'static TracingTool> {
        let name = Path::new(arguments.first()?).file_name()?;
        TOOLS.iter().find(|tool| name == tool.name)
    }

    /// Executes the tool, locally or on the traced process's node.
    pub fn run(&self, arguments: Vec<OsString>) -> CommandResult {
        let pids = self.processes(&arguments[1..]);
        if !pids.is_empty()
            && let Ok(sockets) = SocketPaths::find(None)
            && sockets.in_view
            && let Ok((table, local)) = view(&sockets)
        {
            match remote_node(&sockets, &pids, local, &table) {
                Ok(Some(node)) => {
                    let line = std::iter::once(self.name.into()).chain(arguments.into_iter().skip(1));
                    return run_shadowed(self.name, &sockets, &table, node, line.collect());
                }
                // If the process cannot be located, let the local tool report what it finds.
                Ok(None) | Err(Error::Admin(_)) => {}
                Err(error) => return Err(error),
            }
        }
        self.exec_local(&arguments[1..])
    }

    /// Executes the next program of this name in PATH.
    fn exec_local(&self, arguments: &[OsString]) -> CommandResult {
        let Some(program) = next_program(self.name) else {
            let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
            eprintln!("{}: command not found on {host}", self.name);
            return Ok(127);
        };
        let error = crate::sys::exec(Command::new(&program).arg0(self.name).args(arguments));
        eprintln!("{}: {error}", program.display());
        Ok(126)
    }

    /// The processes that the arguments name.
    fn processes(&self, arguments: &[OsString]) -> Vec<u32> {
        let words: Option<Vec<&str>> = arguments.iter().map(|word| word.to_str()).collect();
        let (mut pids, mut names) = (Vec::new(), 0);
        let mut words = words.unwrap_or_default().into_iter();
        while let Some(word) = words.next() {
            match self.option(word) {
                ArgKind::Word if self.style == PositionalArgs::Command => break,
                ArgKind::Word => {
                    names += 1;
                    // gdb PROGRAM PID.
                    if self.style == PositionalArgs::Processes || names == 2 {
                        pids.extend(numbers(word));
                    }
                }
                ArgKind::End => break,
                ArgKind::Flag => {}
                ArgKind::Value { pid, value } => {
                    let Some(value) = value.or_else(|| words.next()) else { break };
                    if pid {
                        pids.extend(numbers(value));
                    }
                }
            }
        }
        pids
    }

    fn option<'a>(&self, word: &'a str) -> ArgKind<'a> {
        let debugger = self.style == PositionalArgs::Debugger;
        let name = match (word.strip_prefix("--"), word.strip_prefix('-')) {
            (Some(""), _) => return ArgKind::End,
            (Some(name), _) => name,
            (None, None | Some("")) => return ArgKind::Word,
            (None, Some(name)) if debugger => name,
            (None, Some(cluster)) => return self.cluster(cluster),
        };
        let (name, value) = name.split_once('=').map_or((name, None), |(name, value)| (name, Some(value)));
        match name {
            "args" if debugger => ArgKind::End,
            _ if value.is_some() || self.long.contains(&name) => {
                ArgKind::Value { pid: ["p", "pid", "attach"].contains(&name), value }
            }
            _ => ArgKind::Flag,
        }
    }

    /// Classifies bundled short options such as `-fp7`: flags, then perhaps an option with its value.
    fn cluster<'a>(&self, cluster: &'a str) -> ArgKind<'a> {
        let Some(at) = cluster.find(|letter| self.short.contains(letter)) else { return ArgKind::Flag };
        let value = cluster.get(at + 1..).filter(|value| !value.is_empty());
        ArgKind::Value { pid: cluster[at..].starts_with('p'), value }
    }
}

/// The program that PATH would select without the node view's own commands.
pub fn next_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let others = std::env::split_paths(&path).filter(|directory| directory != Path::new(OWN_COMMANDS));
    others.map(|directory| directory.join(name)).find(|file| file.is_file())
}

/// The kind of a command-line word.
#[derive(Debug, PartialEq, Eq)]
enum ArgKind<'a> {
    Word,
    Flag,
    Value { pid: bool, value: Option<&'a str> },
    End,
}

/// Parses `12`, or strace's `12,13` and `12 13`.
fn numbers(text: &str) -> impl Iterator<Item = u32> {
    text.split([',', ' ', '\n']).filter_map(|number| number.parse().ok())
}

/// The remote node on which all of `pids` run; `None` if they are local.
fn remote_node(sockets: &SocketPaths, pids: &[u32], local: u32, table: &View) -> Result<Option<u32>, Error> {
    let mut found: Option<(u32, u32)> = None;
    for pid in pids {
        let Some(node) = sockets.ask(RequestKind::WherePid(*pid))?.nodes.first().copied() else { continue };
        match found {
            Some((first, other)) if other != node => {
                return Err(ProcessError::TracedOnTwoNodes {
                    first_node: table.name_of(other),
                    node: table.name_of(node),
                    first,
                    pid: *pid,
                }
                .into());
            }
            _ => found = Some((*pid, node)),
        }
    }
    Ok(found.map(|(_, node)| node).filter(|node| *node != local))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_view_links_every_tool() {
        assert_eq!(TOOLS.map(|tool| tool.name), crate::programs::TRACERS);
    }

    fn pids(line: &str) -> Vec<u32> {
        let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        TracingTool::called(&words).unwrap().processes(&words[1..])
    }

    #[test]
    fn the_processes_are_found_as_each_tool_is_told_them() {
        for (line, found) in [
            ("strace -f -p 70 -o out", &[70][..]),
            ("/run/ssi/bin/strace -fp70", &[70]),
            ("strace -fp 70 -p71,72", &[70, 71, 72]),
            ("strace --attach=70", &[70]),
            ("ltrace -c -p 70", &[70]),
            ("gcore -o core.x 70 71", &[70, 71]),
            ("gdb -p 70", &[70]),
            ("gdb -batch -ex bt --pid=70", &[70]),
            ("gdb -q -pid 70", &[70]),
            ("gdb ./a.out 70", &[70]),
        ] {
            assert_eq!(pids(line), found, "{line}");
        }
    }

    #[test]
    fn what_belongs_to_a_traced_command_is_not_looked_at() {
        for line in [
            "strace -o out kill -p 70",
            "strace ls -p 70",
            "strace -e trace=file -- x -p 70",
            "gdb --args ./a.out -p 70",
            "gdb -x 70 ./a.out",
            "ltrace ./a.out 70",
            "gdb",
        ] {
            assert_eq!(pids(line), &[] as &[u32], "{line}");
        }
    }
}
