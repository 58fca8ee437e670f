//! The paths of the repository and the build output, and cargo commands.
//!
//! Invariant: every path is absolute, so no task depends on the working directory.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::error::Error;
use crate::run::Cmd;

/// The root of the repository.
pub fn root() -> PathBuf {
    let here = std::env::var_os("CARGO_MANIFEST_DIR")
        .map_or_else(|| PathBuf::from(env!("CARGO_MANIFEST_DIR")), PathBuf::from);
    here.parent().map_or(here.clone(), Path::to_path_buf)
}

/// The path of the program `name` in the directory of this executable.
pub fn built(name: &str) -> Result<PathBuf, Error> {
    let own = std::env::current_exe().map_err(Error::io("find this program"))?;
    Ok(own.with_file_name(name))
}

/// Cargo's target directory.
pub fn target() -> Result<PathBuf, Error> {
    // Programs are in target/debug or target/release, and test binaries somewhere below.
    let own = built("")?;
    let profile = own.ancestors().find(|path| path.join(".cargo-lock").exists());
    profile
        .and_then(Path::parent)
        .map(Path::to_path_buf)
        .ok_or_else(|| Error::check("this program stands in cargo's target", own.display().to_string()))
}

/// A cargo command that runs at the root of the repository.
pub fn cargo(words: &str) -> Cmd {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    Cmd::new([cargo]).args(words.split_whitespace()).directory(root())
}

/// Runs a cargo build on the terminal, and returns its duration.
pub fn build(words: &str) -> Result<Duration, Error> {
    let begin = Instant::now();
    cargo(words).on_terminal()?;
    Ok(begin.elapsed())
}
