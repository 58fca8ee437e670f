//! One binary that acts as `ssi`, `ssid`, `ssi-init` or a user command, depending on `argv[0]`.
//!
//! It starts without Rust's runtime, which would ignore SIGPIPE: see `node::sys::init_process`.
#![no_main]
#![allow(unsafe_code)]

use node::cli::commands::locks::dlm_tool;
use node::cli::commands::process::tracer::TracingTool;
use node::cli::quick;
use std::ffi::OsString;

/// The exit code of a Rust program that panics.
const PANICKED: u8 = 101;

// SAFETY: the only `main` of this program; the C library calls it once.
#[unsafe(no_mangle)]
extern "C" fn main() -> i32 {
    node::sys::init_process();
    std::process::exit(std::panic::catch_unwind(run).unwrap_or(PANICKED).into())
}

fn run() -> u8 {
    let arguments: Vec<OsString> = std::env::args_os().collect();
    if let Some(code) = quick::main(&arguments) {
        return code;
    }
    if arguments.first().is_some_and(|name| name == launcher::agent::NAME) {
        return launcher::agent::main(&arguments);
    }
    if arguments.first().is_some_and(|name| name == pm::batch_job::JOIN_PROGRAM) {
        return quick::exit_code(
            "onnode",
            node::cli::commands::process::batch_job::join_and_exec(&arguments[1..]),
        );
    }
    if arguments.first().is_some_and(|name| name == batch::runner::NAME) {
        return batch::runner::main();
    }
    if arguments.get(1).is_some_and(|word| word == batch::runner::opening::ARGUMENT)
        && node::cli::called_as(&arguments) == "ssi"
    {
        return batch::runner::opening::main(&arguments[2..]);
    }
    if arguments.get(1).is_some_and(|word| word == keepalive::runner::ARGUMENT) {
        return keepalive::runner::main(&arguments[2..]);
    }
    if arguments.get(1).is_some_and(|word| word == provision::root::helper::ARGUMENT) {
        return provision::root::helper::main(&arguments[2..]);
    }
    if arguments.get(1).is_some_and(|word| word == share::server::ARGUMENT) {
        return share::server::main(&arguments[2..], || node::sys::unshare(libc::CLONE_NEWNS));
    }
    if arguments.get(1).is_some_and(|word| word == volume::helper::ARGUMENT) {
        return volume::helper::main(&arguments[2..]);
    }
    if arguments.get(1).is_some_and(|word| word == forwarder::process::ARGUMENT) {
        return node::daemon::forwarder::main(&arguments[2..]);
    }
    if arguments.get(1).is_some_and(|word| word == forwarder::sentinel::ARGUMENT) {
        return forwarder::sentinel::main();
    }
    if arguments.get(1).is_some_and(|word| word == pm::migrate::checkpoint::helper::ARGUMENT) {
        return node::cli::commands::process::checkpoint::helper_main(&arguments[2..]);
    }
    if arguments.get(1).is_some_and(|word| word == pm::migrate::checkpoint::container::ARGUMENT) {
        return launcher::agent::keeper::main(&arguments[2..]);
    }
    if let Some(tool) = TracingTool::called(&arguments) {
        return quick::exit_code(tool.name, tool.run(arguments));
    }
    if dlm_tool::is_called(&arguments) {
        return quick::exit_code(dlm_tool::NAME, dlm_tool::run(arguments));
    }
    let name = node::cli::called_as(&arguments);
    if let Some(outcome) = node::cli::commands::jobs::pbs::run_real_command(&name, &arguments) {
        return quick::exit_code(&name, outcome);
    }
    let line = node::cli::normalize(arguments);
    let version = node::cli::commands::jobs::pbs::print_version(&line);
    quick::exit_code(&name, version.unwrap_or_else(|| node::cli::run(line)))
}
