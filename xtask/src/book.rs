//! `cargo xtask book`: renders the manual with mdBook, with contents and search.
//!
//! `manual` reads the pages, `links` checks them without mdBook, and `source` lays them out for it.

mod links;
mod manual;
mod markdown;
mod source;

use std::fs;
use std::path::{Path, PathBuf};

use crate::error::Error;
use crate::paths::{self, cargo, root};
use crate::run::Cmd;
use manual::Manual;

/// The version of mdBook that is built if the machine has none of its series. Debian 12 has no package.
const MDBOOK_VERSION: &str = "0.5.4";
/// How the output of `mdbook --version` begins for the versions that take our settings.
const MDBOOK_SERIES: &str = "mdbook v0.5.";

/// Fails on a dead link or anchor in any Markdown file, and on a page that is missing from the book's contents.
pub fn check_links() -> Result<(), Error> {
    links::check(&Manual::read(&root())?)
}

/// Runs `cargo xtask book`.
pub fn command() -> Result<(), Error> {
    check_links()?;
    let target = paths::target()?;
    let mdbook = mdbook(&target)?;
    let (source, book) = (target.join("book-source"), target.join("book"));
    source::write(&Manual::read(&root())?, &source)?;
    Cmd::new([mdbook]).args(["build", "--dest-dir"]).args([&book, &source]).on_terminal()?;
    println!("book: open {} in a browser", book.join("index.html").display());
    Ok(())
}

/// Finds mdBook, or builds it below cargo's target.
fn mdbook(target: &Path) -> Result<PathBuf, Error> {
    let prefix = target.join("mdbook");
    let (own, build) = (prefix.join("bin/mdbook"), prefix.join("build"));
    for program in [own.clone(), PathBuf::from("mdbook")] {
        let version = Cmd::new([&program]).args(["--version"]).checked();
        if version.is_ok_and(|version| version.text().starts_with(MDBOOK_SERIES)) {
            return Ok(program);
        }
    }
    println!("setup: building mdBook {MDBOOK_VERSION} in {}, which takes some minutes", prefix.display());
    // Optimisation and mdBook's web server would take far longer to build than they could save.
    cargo("install mdbook --locked --force --no-default-features --features search --debug")
        .args(["--config", "profile.dev.debug=false", "--version", MDBOOK_VERSION])
        .args([Path::new("--root"), &prefix, Path::new("--target-dir"), &build])
        .on_terminal()?;
    fs::remove_dir_all(&build).map_err(Error::io(format!("remove {}", build.display())))?;
    Ok(own)
}
