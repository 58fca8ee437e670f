//! The fast-start path, for programs that run in loops: simple `onnode` and `fast` commands, and the helpers that libssi
//! executes.
//!
//! `ssi` is large, and takes longer to start than `sh -c true`. So a node view (the node's namespaces) links these names to `ssi-quick`, a
//! program that consists of this file and its callees. It passes anything else on to `ssi`, which also tries this path first.
//!
//! `ssi-init` is included because every task is forked from it, and a small binary cuts a command's latency by a tenth.

use crate::cli::commands::process::onnode::{Fast, Onnode};
use crate::note;
use crate::programs::{RELEASE, release};
use crate::shadow;
use pm::init::view::QUICK;
use pm::rfork::restorer;
use std::ffi::OsString;
use std::path::Path;

#[doc(hidden)]
pub use crate::compat::quick::*;

/// Runs the command and returns its exit code; `None` if it needs the full parser.
pub fn main(arguments: &[OsString]) -> Option<u8> {
    let name = Path::new(arguments.first()?).file_name()?.to_str()?;
    if RUNNERS.contains(&name) {
        admin::restart::wait_in_this_process();
    }
    match name {
        pm::init::NAME => pm::init::main(),
        shadow::NAME => Some(shadow::main(arguments.to_vec())),
        shadow::EAGER_NAME => Some(shadow::eager_main(arguments.to_vec())),
        restorer::NAME => Some(restorer::main(arguments.to_vec())),
        "onnode" => Some(exit_code(name, Onnode::plain(&arguments[1..])?.run(None))),
        "fast" => Some(exit_code(name, Fast::plain(&arguments[1..])?.run(None))),
        QUICK if arguments.get(1).is_some_and(|word| word == RELEASE) => {
            print!("{}", release());
            Some(0)
        }
        _ => None,
    }
}

/// Commands that exit with the status of the command that they run. Their own failures exit with 255, as in ssh, which few
/// programs use.
const RUNNERS: [&str; 5] = ["onnode", "fast", "localview", "onall", "onclass"];

/// Prints a command's error, if any, and returns its exit code.
pub fn exit_code(name: &str, outcome: crate::cli::commands::CommandResult) -> u8 {
    outcome.unwrap_or_else(|error| {
        note!("{name}: {error}");
        if RUNNERS.contains(&name) { 255 } else { 1 }
    })
}
