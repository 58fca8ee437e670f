//! The demo's build, which is a part of the tests' build.

use std::path::PathBuf;
use std::time::Duration;

use crate::error::Error;
use crate::{install, paths};

/// The tests can reuse a dependency only if it has the same features here. So this selects the whole workspace, and one
/// small test, which makes cargo add the features of the dev-dependencies.
const BUILD: &str = "build --workspace --bin ssi --bin ssi-quick --test group";

/// The directory of the demo's programs, which docs/getting-started.md goes on with.
pub fn directory() -> Result<PathBuf, Error> {
    Ok(paths::target()?.join("demo"))
}

/// Builds the programs, and copies them out of target/debug, where a later build may replace them.
pub fn programs() -> Result<Duration, Error> {
    let took = paths::build(BUILD)?;
    for (name, _) in install::PROGRAMS {
        install::put_stripped(&paths::target()?.join("debug").join(name), &directory()?.join(name), 0o755)?;
    }
    Ok(took)
}
