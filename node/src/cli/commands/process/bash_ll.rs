//! `bash-ll`: a bash that runs each command on the least loaded node.
//!
//! bash calls a handler function for any command that it cannot find. So it gets a PATH in which it finds none, and the handler
//! runs the command through `fast`. The handler runs in the process that bash forked for the command, after its redirections, so
//! pipelines, `$!`, job control and exit codes work as usual.

use crate::Error;
use crate::cli::commands::CommandResult;
use crate::error::UsageError;
use admin::SocketPaths;
use clap::Args;
use rustix::fs::MemfdFlags;
use std::ffi::OsString;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::Command;

/// bash's start-up script. `@FD@` stands for the descriptor from which it is read.
const START: &str = include_str!("bash_ll/start.sh");

/// A bash whose commands run where the load is least.
#[derive(Debug, Args)]
#[command(
    after_help = "Each program named without a slash runs through `fast`: interactively, in a script (`bash-ll \
        SCRIPT`) or with -c. Builtins, functions and programs named with a slash (/bin/ls) run locally, as \
        do their children. A login shell (-l) does no load levelling.\n\nExit code: that of bash."
)]
pub struct BashLl {
    /// Arguments for bash.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

impl BashLl {
    /// Executes bash; returns only on failure.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        if !SocketPaths::find(dir)?.in_view {
            return Err(UsageError::BashOutsideView.into());
        }
        let start =
            rustix::fs::memfd_create("bash-ll", MemfdFlags::empty()).map_err(Error::step("make a file"))?;
        let number = start.as_raw_fd().to_string();
        rustix::io::write(&start, START.replace("@FD@", &number).as_bytes())
            .map_err(Error::step("write a file"))?;
        let file = format!("/dev/fd/{number}");
        let mut bash = Command::new("bash");
        bash.arg("--rcfile").arg(&file).args(self.arguments).env("BASH_ENV", &file);
        let error = crate::sys::exec(&mut bash);
        Err(Error::Step { what: "exec bash".into(), source: error })
    }
}
