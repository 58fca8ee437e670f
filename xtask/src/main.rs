//! Development tasks: set-up, demo, tests, benchmarks, lint, audit and packaging.
//!
//! Invariant: it builds without any system library, because it runs before anything is set up.
//!
//! `cli` parses the command line and `setup` provides the prerequisites. All tasks start programs through `run`, which leaves
//! nothing running.

mod apt;
mod audit;
mod bench;
mod book;
mod cli;
mod cluster;
mod debian;
mod demo;
mod dist;
mod error;
mod fuzz;
mod install;
mod kernel_update;
mod layers;
mod leftovers;
mod lint;
mod low_memory;
mod mixed;
mod paths;
mod peers;
mod picture;
mod promise;
mod provision;
mod release;
mod run;
mod rust_version;
mod setup;
mod shared_disk;
mod shares;
mod sim;
mod soak;
mod summary;
mod surroundings;
mod sys;
mod system;
mod test;
mod upgrade;
mod verbs;
mod vm;
mod workspace;

use std::process::ExitCode;

use clap::Parser as _;

use error::Error;

fn main() -> ExitCode {
    let task = cli::Cli::parse().task;
    match sys::catch_interrupts().map_err(Error::io("catch ^C")).and_then(|()| task.run()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // The last line of `test` is its summary.
            if !matches!(error, Error::TestsFailed) {
                eprintln!("xtask: {error}");
            }
            ExitCode::from(error.exit_code())
        }
    }
}
