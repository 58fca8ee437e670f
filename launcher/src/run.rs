//! A simplified interface for running a job of one program.

use crate::{App, LaunchSpec};
use base::NodeId;
use pm::wire::CgroupLimits;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// The options of a job of one program, without its placement. [`LaunchSpec`] has every option.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Variables set in every rank's environment, over what `ssirun` itself has.
    pub env: Vec<(OsString, OsString)>,
    /// Working directory of the ranks; `None`: that of `ssirun`.
    pub wdir: Option<PathBuf>,
    /// Put `[rank] ` in front of each line of output.
    pub prepend_rank: bool,
    /// What the job may use on each node.
    pub allowance: Option<CgroupLimits>,
    /// The program and its arguments.
    pub command: Vec<OsString>,
}

/// Runs rank r on `placement[r]` (a node and its name), through the `ssid` that listens at `socket`; see [`LaunchSpec::run`].
pub fn run(options: Options, placement: Vec<(NodeId, String)>, socket: &Path) -> i32 {
    let Options { env, wdir, prepend_rank, allowance, command } = options;
    let app = App { command, env: std::env::vars_os().chain(env).collect(), wdir, placement };
    LaunchSpec { apps: vec![app], label: prepend_rank, allowance, ..LaunchSpec::default() }
        .run(socket, None)
        .into()
}
