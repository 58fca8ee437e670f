//! `ssi cap`: shows a process's cluster rights, or runs a command with fewer.

use crate::cli::commands::{CommandResult, print_json};
use crate::error::ProcessError;
use crate::{Error, say};
use clap::{Args, ValueEnum};
use pm::rights::{Right, Rights};
use std::ffi::OsString;
use std::process::Command;

/// The values of `--drop`.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum RightArg {
    /// Migrate to another node.
    Migrate,
    /// Start processes on other nodes; dropping it also drops `migrate`.
    Rfork,
    /// See and signal remote processes, other than commands started from this node; dropping it drops all rights.
    Cluster,
}

/// Show what a process may do in the cluster, or run a command that may do less.
#[derive(Debug, Args)]
#[command(
    after_help = "Children inherit the rights on every node, also through setuid programs. Only root can restore them \
        (prlimit --locks=unlimited --pid PID).\n\nExamples:\n  ssi cap --drop rfork make -j8     # onnode, \
        fast and ssirun are refused\n  ssi cap --drop cluster bash       # a shell that sees only this \
        node\n  ssi cap --pid 16400"
)]
pub struct Cap {
    /// Run the command without this right and those that depend on it.
    #[arg(long, value_name = "RIGHT", requires = "command")]
    drop: Option<RightArg>,
    /// Show the rights of this process, on any node.
    #[arg(long, value_name = "PID", conflicts_with = "command")]
    pid: Option<u32>,
    /// Print JSON.
    #[arg(long, conflicts_with = "command")]
    json: bool,
    /// The command and its arguments.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<OsString>,
}

impl Cap {
    /// Prints the rights, or executes the command.
    pub fn run(self) -> CommandResult {
        if self.command.is_empty() {
            return self.show();
        }
        let right = self.drop.map(|named| match named {
            RightArg::Migrate => Right::Migrate,
            RightArg::Rfork => Right::Rfork,
            RightArg::Cluster => Right::Cluster,
        });
        let mut command = self.command;
        if let Some(right) = right {
            own().without(right).take_on().map_err(Error::step("drop a right"))?;
        }
        if matches!(right, Some(Right::Cluster)) {
            // The cluster-wide /proc would still show remote processes to the command.
            command.insert(0, "localview".into());
        }
        let error = crate::sys::exec(Command::new(&command[0]).args(&command[1..]));
        eprintln!("cap: exec {}: {error}", command[0].to_string_lossy());
        Ok(if error.kind() == std::io::ErrorKind::NotFound { 127 } else { 126 })
    }

    fn show(&self) -> CommandResult {
        let rights = match self.pid {
            None => own(),
            Some(pid) => {
                let text = std::fs::read_to_string(format!("/proc/{pid}/limits"));
                let text = text.map_err(|error| ProcessError::Inaccessible { pid, error })?;
                in_limits(&text).ok_or(ProcessError::UnreadableLimits { pid })?
            }
        };
        let names: Vec<&str> =
            Right::ALL.into_iter().filter(|right| rights.include(*right)).map(Right::name).collect();
        if self.json {
            return print_json(&serde_json::json!(names));
        }
        say!("{}", if names.is_empty() { "none".to_owned() } else { names.join(" ") })?;
        Ok(0)
    }
}

fn own() -> Rights {
    Rights::of(std::process::id()).unwrap_or(Rights::ALL)
}

/// Reads a process's rights from the text of /proc/PID/limits, where the hard limit of `Max file locks` encodes them.
fn in_limits(text: &str) -> Option<Rights> {
    let line = text.lines().find_map(|line| line.strip_prefix("Max file locks"))?;
    let hard = line.split_ascii_whitespace().nth(1)?;
    Some(if hard == "unlimited" { Rights::ALL } else { Rights::from_limit(hard.parse().ok()?) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rights_are_found_among_the_limits_of_a_process() {
        let text = std::fs::read_to_string("/proc/self/limits").unwrap();
        assert_eq!(in_limits(&text), Some(own()));
        assert_eq!(in_limits("Max file locks            2     1     locks\n"), Some(Rights::from_limit(1)));
        assert_eq!(in_limits("Max file size 1 1 bytes"), None);
    }
}
