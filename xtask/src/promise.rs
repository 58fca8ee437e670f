//! The promise to programs: what a release offered stays. The lint checks it, and `record-release` adds a release.
//!
//! `record` holds the facts of all releases, so the check needs no history. Those about Rust items come from `rustdoc`.
//! To check them, `program` turns them into code, and `compiler` compiles that against what clippy has left. rustc thus
//! sees through hidden items, aliases and moved definitions, as it does for a user. `names` finds and checks the other
//! facts.

#[cfg(test)]
mod canaries;
mod compiler;
mod names;
mod program;
mod record;
mod rustdoc;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::error::Error;
use crate::paths::{cargo, root, target};
use crate::run::Cmd;
use compiler::Compiler;
use record::{Entry, Fact};
use rustdoc::Crate;

/// The directory of the record, in the repository.
const RECORD: &str = "xtask/released";
/// Only a hung step takes this long, even on a slow machine.
const TIMEOUT: Duration = Duration::from_secs(30 * 60);

#[derive(Debug, clap::Args)]
pub struct Options {
    /// The commit that is released
    #[arg(default_value = "HEAD")]
    commit: String,
}

/// Checks the workspace against the record. `clippy` has run already, and now only lists its files as JSON.
pub fn check(clippy: Cmd) -> Result<(), Error> {
    let begin = Instant::now();
    let entries = record::read(&root().join(RECORD))?;
    let compiler = Compiler::after(clippy, &target()?.join("released"))?;
    let found = violations(&entries, &compiler, &root())?;
    if !found.is_empty() {
        let why = format!(
            "released programs would break (failed facts: {}); keep what they use, as CONTRIBUTING.md says",
            found.len()
        );
        return Err(Error::check(why, found.join("\n")));
    }
    let count = entries.iter().filter(|entry| !entry.is_lost).count();
    println!("lint: the {count} facts in {RECORD} hold ({:.1} s)", begin.elapsed().as_secs_f32());
    Ok(())
}

/// A line for each entry that does not hold for the source in `tree`, whose crates `compiler` knows.
fn violations(entries: &[Entry], compiler: &Compiler, tree: &Path) -> Result<Vec<String>, Error> {
    let entries = entries.iter().filter(|entry| !entry.is_lost);
    let is_name = |fact: &Fact| names::SUBJECTS.contains(&fact.subject.as_str());
    let broken = compiler.broken(entries.clone().map(|entry| &entry.fact).filter(|fact| !is_name(fact)))?;
    let current = names::facts(tree)?;
    let line = |Entry { fact, place, .. }: &Entry| {
        let reason =
            if is_name(fact) { names::violation(fact, &current)? } else { broken.get(fact)?.clone() };
        Some(format!("{RECORD}/{place}: {}: `{}`: {reason}", fact.subject, fact.claim))
    };
    Ok(entries.filter_map(line).collect())
}

/// Runs `cargo xtask record-release`.
pub fn record_release(options: &Options) -> Result<(), Error> {
    let git = |words: &str| Cmd::line(words).directory(root());
    let found = git("git rev-parse --quiet --verify --end-of-options")
        .args([format!("{}^{{commit}}", options.commit)]);
    let commit = found.output()?.text();
    let Some(release) = commit.get(..7) else {
        return Err(Error::Usage(format!(
            "this clone has no commit `{}`; check the name, or fetch it",
            options.commit
        )));
    };
    let file = root().join(RECORD).join(format!("{release}.txt"));
    if file.exists() {
        return Err(Error::Usage(format!("{release} is recorded already, in {}", file.display())));
    }
    let known: BTreeSet<Fact> =
        record::read(&root().join(RECORD))?.into_iter().map(|entry| entry.fact).collect();

    let scratch = target()?.join("released");
    let (tree, archive) = (scratch.join(release), scratch.join("release.tar"));
    std::fs::create_dir_all(&tree).map_err(Error::io(format!("create {}", tree.display())))?;
    git("git archive").args([commit.trim(), "--output"]).args([&archive]).checked()?;
    // With the times of the commit, cargo would take the build of another release of the same version as fresh.
    Cmd::line("tar --touch -xf").args([&archive]).directory(&tree).checked()?;
    let (crates, compiler) = document(&tree, &scratch)?;
    println!("record-release: checking the facts of {} crates against {release} itself", crates.len());
    let facts = &rustdoc::facts(&crates, &compiler)? | &names::facts(&tree)?;

    let new = &facts - &known;
    std::fs::write(&file, record::format(release, &new))
        .map_err(Error::io(format!("write {}", file.display())))?;
    println!("record-release: {} of {} facts are new; commit {}", new.len(), facts.len(), file.display());
    Ok(())
}

/// Checks and documents the libraries of the workspace in `tree`.
fn document(tree: &Path, scratch: &Path) -> Result<(Vec<Crate>, Compiler), Error> {
    // Build scripts react to RUSTC_BOOTSTRAP, so it would spoil the usual target directory.
    let run = |words: &str| {
        let command = cargo(words).args(["--workspace", "--lib", "--locked"]).directory(tree);
        let command = command.env("CARGO_TARGET_DIR", scratch.join("build")).env("CARGO_INCREMENTAL", "0");
        command.env("RUSTC_BOOTSTRAP", "1").env("RUSTDOCFLAGS", rustdoc::OPTIONS)
    };
    run("check").on_terminal()?;
    let compiler = Compiler::after(run("check --message-format=json"), scratch)?;
    // The directory may have the files of another release, under the same names.
    let documentation = scratch.join("build/doc");
    let failed = || Error::io(format!("use {}", documentation.display()));
    if documentation.exists() {
        std::fs::remove_dir_all(&documentation).map_err(failed())?;
    }
    run("doc --no-deps").on_terminal()?;
    let files =
        std::fs::read_dir(&documentation).and_then(|files| files.map(|file| Ok(file?.path())).collect());
    let files: BTreeSet<PathBuf> = files.map_err(failed())?;
    let files = files.iter().filter(|file| file.extension().is_some_and(|extension| extension == "json"));
    Ok((files.map(|file| Crate::read(file)).collect::<Result<_, _>>()?, compiler))
}
