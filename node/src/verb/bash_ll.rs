//! `bash-ll`: a bash whose commands run where the load is least.
//!
//! bash asks a function what to do about a command that it does not find. So it is given a PATH in which it finds none, and the
//! function places the command with `fast`. That happens in the process that bash has forked for the command, behind its
//! redirections: pipelines, `$!`, job control and exit codes are as ever.

use super::Outcome;
use crate::Error;
use admin::Place;
use clap::Args;
use rustix::fs::MemfdFlags;
use std::ffi::OsString;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::Command;

/// What bash reads first; `@FD@` is the descriptor that it comes by.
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
    /// Becomes the shell; comes back only with an error.
    pub fn run(self, dir: Option<&Path>) -> Outcome {
        if !Place::find(dir)?.in_view {
            return Err(Error::Said("bash-ll runs only inside the cluster: `ssi shell -- bash-ll`".into()));
        }
        let start =
            rustix::fs::memfd_create("bash-ll", MemfdFlags::empty()).map_err(Error::step("make a file"))?;
        let number = start.as_raw_fd().to_string();
        rustix::io::write(&start, START.replace("@FD@", &number).as_bytes())
            .map_err(Error::step("write a file"))?;
        let file = format!("/dev/fd/{number}");
        let mut bash = Command::new("bash");
        bash.arg("--rcfile").arg(&file).args(self.arguments).env("BASH_ENV", &file);
        let error = crate::sys::become_command(&mut bash);
        Err(Error::Step { what: "exec bash".into(), source: error })
    }
}
