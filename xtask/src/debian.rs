//! The releases of Debian on which the tests run.

use std::path::Path;

use crate::error::Error;
use crate::run::Cmd;

/// A release of Debian.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Release {
    Debian12,
    Debian13,
}

impl Release {
    pub const ALL: [Self; 2] = [Self::Debian12, Self::Debian13];

    /// The host's release. Any other system counts as Debian 12.
    pub fn of_host() -> Self {
        let text = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
        let codename = text.lines().find_map(|line| line.strip_prefix("VERSION_CODENAME="));
        Self::ALL.into_iter().find(|release| codename == Some(release.codename())).unwrap_or(Self::Debian12)
    }

    pub fn codename(self) -> &'static str {
        match self {
            Self::Debian12 => "bookworm",
            Self::Debian13 => "trixie",
        }
    }

    /// Makes a minimal system in `tree`, with further options of mmdebstrap. Only root can.
    pub fn bootstrap(self, options: &[&str], tree: &Path) -> Result<(), Error> {
        println!("setup: bootstrapping Debian {} in {}", self.codename(), tree.display());
        // In a mount namespace of its own, so that an interrupted run leaves nothing mounted.
        Cmd::line("unshare --mount sh -c")
            .args([r#"umask 022; exec mmdebstrap --quiet --variant=apt "$@""#, "sh"])
            .args(options)
            .args([self.codename()])
            .args([tree])
            .on_terminal()
    }
}
