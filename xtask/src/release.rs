//! `cargo xtask check-release`: runs the checks of a release in a clone of one commit, and resumes where it stopped.
//!
//! Invariant: a result is stored under the commit of the clone in which its check ran, and only after the check ended.

mod results;
#[cfg(test)]
mod tests;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use crate::error::Error;
use crate::paths;
use crate::run::{self, Cmd};
use results::{Outcome, Record, clock};

/// One row of the table.
struct Check {
    name: &'static str,
    /// One command of the shell.
    command: &'static str,
}

impl Check {
    const fn new(name: &'static str, command: &'static str) -> Self {
        Self { name, command }
    }
}

/// The first check gets a fresh clone, and the others use its builds.
const CHECKS: [Check; 17] = [
    Check::new("demo", "cargo xtask demo"),
    Check::new("test", "cargo xtask test"),
    Check::new("local", "cargo xtask test --long --no-lint --part=local"),
    Check::new("verbs", "cargo xtask test --long --no-lint --part=verbs"),
    Check::new("packages", "cargo xtask test --long --no-lint --part=packages"),
    Check::new("low-memory", "cargo xtask test --long --no-lint --part=low-memory"),
    Check::new("shares", "cargo xtask test --long --no-lint --part=shares"),
    Check::new("kernel-update", "cargo xtask test --long --no-lint --part=kernel-update"),
    Check::new("mixed", "cargo xtask test --long --no-lint --part=mixed"),
    Check::new("shared-disk", "cargo xtask test --long --no-lint --part=shared-disk"),
    Check::new("debian13", "cargo xtask test --long --no-lint --part=debian13"),
    Check::new("rdma", "cargo xtask demo --rdma"),
    Check::new("upgrade", "cargo xtask test-upgrade"),
    Check::new("bench-fs", "cargo xtask bench fs --only programs,io500"),
    Check::new("bench-launch", "cargo xtask bench launch --only starts,array1000"),
    Check::new("bench-failure", "cargo xtask bench membership --only default_timeouts"),
    // This is by far the longest.
    Check::new("repeats", "cargo xtask test --long --no-lint --part=repeats"),
];
/// Prefixes of the variables with which a developer changes what is built, tested or measured.
const HIDDEN: [&str; 5] = ["SSI_", "CARGO_PROFILE_", "CARGO_INCREMENTAL", "RUSTFLAGS", "GIT_"];
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);
const GIT_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, Default, clap::Args)]
pub struct Options {
    /// Run only these checks, even if they have a result [default: all that have none]
    #[arg(value_name = "CHECK", value_parser = CHECKS.map(|check| check.name))]
    checks: Vec<String>,
    /// Only show the results so far
    #[arg(long, conflicts_with = "checks")]
    status: bool,
    /// Print the table as JSON
    #[arg(long)]
    json: bool,
}

/// Runs `cargo xtask check-release`.
pub fn command(options: &Options) -> Result<(), Error> {
    let candidate = Candidate::new(paths::root(), paths::target()?.join("check-release"))?;
    let _lock = (!options.status).then(|| candidate.lock()).transpose()?;
    let ran = candidate.run(&CHECKS, options);
    let records = candidate.records(&CHECKS)?;
    if options.json {
        println!("{:#}", serde_json::Value::from_iter(records.iter().map(Record::to_json)));
    } else {
        print!("{}", results::table(&records));
    }
    ran.and_then(|()| results::verdict(&records))
}

/// The full hash of a commit.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Commit(String);

/// The commit that is to be released.
struct Candidate {
    repository: PathBuf,
    commit: Commit,
    /// Holds the clone, and a directory of results for each commit.
    directory: PathBuf,
}

impl Candidate {
    fn new(repository: PathBuf, directory: PathBuf) -> Result<Self, Error> {
        Ok(Self { commit: clean_commit(&repository)?, repository, directory })
    }

    /// Keeps other runs from using the clone, until the file is closed.
    fn lock(&self) -> Result<File, Error> {
        let path = self.directory.join("lock");
        let file = fs::create_dir_all(&self.directory).and_then(|()| File::create(&path));
        let file = file.map_err(failed_to("create", &path))?;
        match file.try_lock() {
            Ok(()) => Ok(file),
            Err(fs::TryLockError::Error(error)) => Err(failed_to("lock", &path)(error)),
            Err(_) => {
                Err(Error::Usage("another check-release is running; --status shows its results".into()))
            }
        }
    }

    fn file(&self, check: &Check, extension: &str) -> PathBuf {
        self.directory.join(&self.commit.0).join(check.name).with_extension(extension)
    }

    fn records(&self, checks: &[Check]) -> Result<Vec<Record>, Error> {
        checks.iter().map(|check| Record::load(&self.file(check, "json"), check, &self.commit)).collect()
    }

    /// Runs the checks that `options` select. It goes on after one has failed.
    fn run(&self, checks: &[Check], options: &Options) -> Result<(), Error> {
        for (index, (check, mut record)) in checks.iter().zip(self.records(checks)?).enumerate() {
            let is_wanted = match &options.checks[..] {
                [] => !options.status && record.outcome == Outcome::NotRun,
                names => names.iter().any(|name| name == check.name),
            };
            if !is_wanted {
                continue;
            }
            let command = check.command;
            let title = format!("[{}/{}] {}", index + 1, checks.len(), check.name);
            let mut logs = (1..u32::MAX).map(|attempt| self.file(check, &format!("{attempt}.log")));
            let log = logs.find(|log| !log.exists()).expect("a number is free");
            eprintln!("{title}: $ {command} > {}", log.display());
            let results = self.directory.join(&self.commit.0);
            fs::create_dir_all(&results).map_err(failed_to("create", &results))?;
            let clone = self.checkout(index == 0)?;

            let begin = Instant::now();
            let ended = with_progress(&title, &log, || logged(command, &clone, &log).on_terminal());
            run::stop_if_interrupted()?;
            let seconds = begin.elapsed().as_secs();
            (record.outcome, record.notes) = match ended {
                Ok(()) => results::of_success(&read_log(&log)?),
                Err(Error::Command { why, .. }) => (Outcome::Failed, vec![why]),
                Err(error) => return Err(error),
            };
            (record.seconds, record.log) = (Some(seconds), Some(log.display().to_string()));
            record.save(&self.file(check, "json"))?;
            eprintln!("{title}: {} after {}", record.outcome.name(), clock(seconds));
        }
        Ok(())
    }

    /// Provides an unchanged clone of the commit.
    fn checkout(&self, must_be_fresh: bool) -> Result<PathBuf, Error> {
        let clone = self.directory.join("clone");
        if !must_be_fresh && clean_commit(&clone).is_ok_and(|commit| commit == self.commit) {
            return Ok(clone);
        }
        run::stop_if_interrupted()?;
        if clone.exists() {
            // A test that was killed may have left a mount in it.
            Cmd::line("rm -rf --one-file-system").args([&clone]).on_terminal()?;
        }
        let copy = Cmd::line("git clone --quiet --no-checkout").args([&self.repository, &clone]);
        copy.isolated().timeout(GIT_TIMEOUT).checked()?;
        git(&clone, &format!("checkout --quiet --detach {}", self.commit.0))?;
        Ok(clone)
    }
}

fn git(tree: &Path, words: &str) -> Result<String, Error> {
    // Without --git-dir, git would take a half-made clone for a part of the repository around it.
    let git = Cmd::line(&format!("git --git-dir=.git {words}")).directory(tree);
    Ok(git.isolated().timeout(GIT_TIMEOUT).checked()?.text().trim_end().to_owned())
}

/// The commit of a working tree. Any difference from it is an error.
fn clean_commit(tree: &Path) -> Result<Commit, Error> {
    let changes = git(tree, "status --porcelain --untracked-files=normal")?;
    if !changes.is_empty() {
        return Err(Error::check("only a commit can be checked, so commit or stash your changes", changes));
    }
    git(tree, "rev-parse HEAD").map(Commit)
}

/// `command` in the clone, with its output in `log`. No shell stays in between, so a signal lets it clean up.
fn logged(command: &str, clone: &Path, log: &Path) -> Cmd {
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    let hidden = names.filter(|name| HIDDEN.iter().any(|prefix| name.starts_with(prefix)));
    Cmd::new(["env"])
        .args(hidden.map(|name| format!("--unset={name}")))
        .args(["sh", "-c", &format!(r#"exec > "$1" 2>&1; exec {command}"#), "sh"])
        .args([log])
        .env("CARGO_TARGET_DIR", clone.join("target"))
        .directory(clone)
}

/// Does `work`, and regularly shows the last line of its log.
fn with_progress<T>(title: &str, log: &Path, work: impl FnOnce() -> T) -> T {
    let begin = Instant::now();
    std::thread::scope(|scope| {
        let (_working, ended) = mpsc::channel::<()>();
        scope.spawn(move || {
            while ended.recv_timeout(PROGRESS_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let text = read_log(log).unwrap_or_default();
                let last = text.trim_end().lines().next_back().unwrap_or_default();
                eprintln!("{title}: {} {last:.100}", clock(begin.elapsed().as_secs()));
            }
        });
        work()
    })
}

fn read_log(log: &Path) -> Result<String, Error> {
    Ok(String::from_utf8_lossy(&fs::read(log).map_err(failed_to("read", log))?).into_owned())
}

fn failed_to(verb: &str, path: &Path) -> impl FnOnce(std::io::Error) -> Error {
    Error::io(format!("{verb} {}", path.display()))
}
