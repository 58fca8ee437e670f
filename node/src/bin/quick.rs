//! `ssi-quick`: the commands of [`node::cli::quick`], without the rest of `ssi`.
//!
//! It uses C's `main`. Rust's start-up code takes 0.15 ms, mostly to read the process's memory map for stack overflow reports;
//! `node::sys::init_process` does the part that is needed.
#![no_main]
#![allow(unsafe_code)]

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// The path of the full `ssi` binary in a node view.
const FULL_BINARY: &str = "/run/ssi/bin/ssi";

// SAFETY: the only `main` of this program; the C library calls it once, as C promises.
#[unsafe(no_mangle)]
extern "C" fn main() -> i32 {
    node::sys::init_process();
    // std gets the arguments from the C library even without Rust's `main`.
    let arguments: Vec<OsString> = std::env::args_os().collect();
    if let Some(code) = node::cli::quick::main(&arguments) {
        std::process::exit(code.into());
    }
    let mut words = arguments.into_iter();
    let name = words.next().unwrap_or_default();
    let error = node::sys::exec(Command::new(FULL_BINARY).arg0(name).args(words));
    eprintln!("exec {FULL_BINARY}: {error}");
    std::process::exit(126)
}
