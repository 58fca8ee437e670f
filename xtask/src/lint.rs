//! `cargo xtask lint`: the checks of the layers and the Rust version, rustfmt and clippy, with warnings as errors, and
//! the check of what releases offered.

use crate::error::Error;
use crate::paths::cargo;
use crate::run::Cmd;
use crate::{layers, promise, rust_version};

const CLIPPY: &str = "--workspace --all-targets -- -D warnings";
/// The rustup component, its cargo subcommand and the arguments.
const CHECKS: [(&str, &str, &str); 2] = [("rustfmt", "fmt", "--all --check"), ("clippy", "clippy", CLIPPY)];

/// Runs all checks, installing a missing tool through rustup.
pub fn command() -> Result<(), Error> {
    layers::check()?;
    crate::book::check_links()?;
    rust_version::check()?;
    for (component, subcommand, arguments) in CHECKS {
        if cargo(subcommand).args(["--version"]).checked().is_err() {
            install(component)?;
        }
        println!("lint: $ cargo {subcommand} {arguments}");
        cargo(&format!("{subcommand} {arguments}")).on_terminal()?;
    }
    promise::check(cargo(&format!("clippy --message-format=json {CLIPPY}")))
}

fn install(component: &str) -> Result<(), Error> {
    let rustup = Cmd::new(["rustup", "component", "add", component]);
    println!("setup: $ {}", rustup.command_line());
    rustup.on_terminal().map_err(|error| match error {
        Error::Interrupted => error,
        _ => {
            Error::Missing(format!("{component} is missing: install it, or run `cargo xtask test --no-lint`"))
        }
    })
}
