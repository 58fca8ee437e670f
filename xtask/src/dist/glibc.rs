//! The version of glibc that a build needs, which decides on which systems its packages install.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

use crate::debian::Release;
use crate::error::Error;
use crate::install;
use crate::run::Cmd;

/// A version of glibc, without its patch level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Glibc(u32, u32);

/// That of RHEL 9, the oldest supported system.
pub const SUPPORTED: Glibc = Glibc(2, 34);

impl Glibc {
    /// The limit for packages that are only tested. Rust's library uses newer functions where the host has them.
    pub fn for_tests() -> Self {
        match Release::of_host() {
            Release::Debian12 => SUPPORTED,
            Release::Debian13 => Glibc(2, 41),
        }
    }
}

impl FromStr for Glibc {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut numbers = text.split('.').map(|number| number.parse().ok());
        let version = numbers.next().flatten().zip(numbers.next().flatten());
        version
            .map(|(major, minor)| Glibc(major, minor))
            .ok_or_else(|| format!("{text:?} is no version, such as 2.34"))
    }
}

impl fmt::Display for Glibc {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}.{}", self.0, self.1)
    }
}

/// The newest version that a program or library in `built` asks for. Fails if that is newer than `limit`.
pub fn needed(built: &Path, limit: Glibc) -> Result<Glibc, Error> {
    let mut newest = Glibc(2, 0);
    for (name, _) in install::PROGRAMS.into_iter().chain(install::LIBRARIES) {
        let read = Cmd::line("readelf --dyn-syms --wide").args([built.join(name)]).env("LC_ALL", "C");
        let symbols = read.checked()?.text();
        let mut too_new = Vec::new();
        for symbol in symbols.split_whitespace() {
            let Some(version) = symbol.split_once("@GLIBC_").and_then(|(_, version)| version.parse().ok())
            else {
                continue;
            };
            newest = newest.max(version);
            too_new.extend((version > limit).then_some(symbol));
        }
        if !too_new.is_empty() {
            let why = format!(
                "{name} needs glibc {newest}, so it would not run on systems with {limit}; avoid these symbols, build on \
                 an older system, or pass --max-glibc {newest}"
            );
            return Err(Error::check(why, too_new.join("\n")));
        }
    }
    Ok(newest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_build_that_needs_a_newer_glibc_fails_and_names_the_symbols() {
        let dir = tempfile::tempdir().unwrap();
        let built = install::tests::stand_in_build(dir.path());
        // Every program that is linked with glibc 2.34 or newer needs that version's `__libc_start_main`.
        assert_eq!(needed(&built, SUPPORTED).unwrap(), Glibc(2, 34));
        let error = needed(&built, Glibc(2, 4)).unwrap_err().to_string();
        assert!(error.contains("needs glibc 2.34") && error.contains("__libc_start_main"), "{error}");
    }
}
