//! Remote commands in a job of PBS or Slurm; see [`launcher::allocation::command`].

use super::onnode::exec_or_exit;
use crate::cli::commands::CommandResult;
use crate::error::UsageError;
use crate::{Error, note};
use admin::SocketPaths;
use base::NodeId;
use launcher::allocation::{command, tmpdir};
use pm::batch_job::JOIN_VARIABLE;
use pm::wire::TaskSpec;
use std::ffi::OsString;
use std::process::Command;

/// Makes the task `spec`, which is to run on `nodes`, a part of the batch job that this process runs in, if any.
pub(super) fn include(sockets: &SocketPaths, nodes: &[NodeId], spec: &mut TaskSpec) -> Result<(), Error> {
    if command::is_needed() {
        let (table, local) = crate::client::view(sockets)?;
        match command::request(&table, NodeId(local), nodes) {
            Ok(pair) => spec.env.extend(pair.map(Into::into)),
            Err(error) => note!("ssi: warning: {error}; the command runs outside the batch job"),
        }
    }
    Ok(())
}

/// Joins the batch job on this node, and executes the command `line`.
pub fn join_and_exec(line: &[OsString]) -> CommandResult {
    let (program, arguments) = line.split_first().ok_or(UsageError::NoCommand)?;
    let mut process = Command::new(program);
    process.args(arguments).env_remove(JOIN_VARIABLE);
    let node = SocketPaths::find(None)?.node().unwrap_or_default();
    // A MoM that does not know the job would never remove its directory.
    if let Err(error) = command::join(NodeId(node)) {
        note!("ssi: node {node}: warning: {error}");
    } else if let Some(Err(error)) = std::env::var_os("TMPDIR").map(|path| tmpdir::ensure(path.as_ref())) {
        note!("ssi: node {node}: warning: {error}");
        process.env("TMPDIR", tmpdir::FALLBACK);
    }
    exec_or_exit(&format!("ssi: node {node}"), &mut process)
}
