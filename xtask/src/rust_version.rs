//! The check of the minimum Rust version: `rust-version` covers the locked dependencies, and the manual names it.

use std::time::Duration;

use crate::error::Error;
use crate::paths::{cargo, root};

/// The workspace's `rust-version`.
const DECLARED: &str = env!("CARGO_PKG_RUST_VERSION");
/// The pages that tell a user which Rust to install.
const PAGES: [&str; 2] = ["README.md", "docs/install.md"];
/// Cargo may have to download the dependencies first.
const TIMEOUT: Duration = Duration::from_secs(900);

/// Checks the declared version against the dependencies and the manual.
pub fn check() -> Result<(), Error> {
    let platform = format!("{}-unknown-linux-gnu", std::env::consts::ARCH);
    let metadata = cargo("metadata --locked --format-version 1 --filter-platform").args([platform]);
    let mut found = too_new(&metadata.timeout(TIMEOUT).checked()?.text(), DECLARED)?;
    for page in PAGES {
        let text = std::fs::read_to_string(root().join(page)).map_err(Error::io(format!("read {page}")))?;
        if !text.contains(&format!("Rust {DECLARED}")) {
            found.push(format!("{page} does not name Rust {DECLARED}"));
        }
    }
    let why = format!("the minimum Rust version is not {DECLARED}, as rust-version in Cargo.toml says");
    if found.is_empty() { Ok(()) } else { Err(Error::check(why, found.join("\n"))) }
}

/// A line for each package in cargo's metadata that needs a newer Rust than `declared`.
///
/// This scans the text. Quotes inside strings are escaped, so the patterns match only keys.
fn too_new(metadata: &str, declared: &str) -> Result<Vec<String>, Error> {
    const KEY: &str = r#""rust_version":""#;
    if !metadata.contains(KEY) {
        return Err(Error::check("cargo metadata names no rust_version", metadata));
    }
    let up_to_quote = |text: &'_ str| text.split('"').next().unwrap_or_default().to_owned();
    let complaint = |(at, _)| {
        let (before, after) = metadata.split_at(at);
        let needed = up_to_quote(&after[KEY.len()..]);
        let id = up_to_quote(before.rsplit(r#""id":""#).next().unwrap_or_default());
        let package = id.rsplit('#').next().unwrap_or_default();
        (numbers(&needed) > numbers(declared)).then(|| format!("{package} needs Rust {needed}"))
    };
    Ok(metadata.match_indices(KEY).filter_map(complaint).collect())
}

/// The major, minor and patch numbers of a version. Missing ones are 0.
fn numbers(version: &str) -> [u32; 3] {
    let mut parts = version.split('.').map(|part| part.parse().unwrap_or(0));
    std::array::from_fn(|_| parts.next().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_as_numbers() {
        let metadata = r#"{"packages":[{"id":"r#old@1.0.0","rust_version":"1.9"},{"id":"r#any@1.0.0","rust_version":null},
            {"id":"r#same@2.0.0","rust_version":"1.90.0"},{"id":"r#new@3.1.0","rust_version":"1.100"}]}"#;
        assert_eq!(too_new(metadata, "1.90").unwrap(), ["new@3.1.0 needs Rust 1.100"]);
        assert_eq!(too_new(metadata, "1.88").unwrap().len(), 2);
        assert!(too_new(metadata, "1.100").unwrap().is_empty());
        assert!(too_new("{}", "1.90").is_err(), "a changed format must not pass");
    }

    #[test]
    fn the_workspace_names_its_minimum() {
        check().unwrap();
    }
}
