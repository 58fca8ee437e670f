//! `ssi checkpoint`: saves a process, or starts a command that is saved regularly.

use super::onnode::{run_spec, runs_on, spec, tasks};
use super::restart::{Continuation, Role, RunOptions, exit_code, resolve, sockets_in_view};
use crate::cli::commands::{CommandResult, print_json};
use crate::error::ProcessError;
use crate::units::format_bytes;
use crate::{Error, note};
use clap::Args;
use launcher::checkpoint::logs::{self, Claim};
use pm::migrate::checkpoint::{self, Progress, helper, is_shared};
use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const PROGRESS_EVERY: Duration = Duration::from_secs(3);

/// Save a process to a file, or run a command that is saved regularly and survives its node.
#[derive(Debug, Args)]
#[command(
    override_usage = "ssi checkpoint PID FILE [--kill] [--json]\n       ssi checkpoint --every TIME [OPTIONS] COMMAND...",
    after_help = "`ssi restart FILE` continues a saved process. Saving it to the same file again adds only what has changed. \
        One with children, connections, locks or writable node-local files is refused, and runs on."
)]
pub struct Checkpoint {
    /// Kill the process once it is saved. It does nothing after the checkpoint.
    #[arg(long, conflicts_with = "every")]
    kill: bool,
    /// Print the result as JSON.
    #[arg(long, conflicts_with = "every")]
    json: bool,
    /// With --every: the checkpoint, on /ssi [default: COMMAND.NUMBER.checkpoint here].
    #[arg(long, requires = "every")]
    file: Option<PathBuf>,
    #[command(flatten)]
    options: RunOptions,
    /// Run on this node only, and continue from the file if it exists.
    #[arg(long = "for", hide = true, requires = "file")]
    role: Option<Role>,
    /// PID and FILE; with --every, the command and its arguments.
    #[arg(value_name = "ARGUMENT", trailing_var_arg = true, required = true)]
    words: Vec<OsString>,
}

impl Checkpoint {
    /// Saves the process, or runs the command.
    pub fn run(mut self, dir: Option<&Path>) -> CommandResult {
        if let Some(interval) = self.options.every {
            return exit_code(self.start(dir, interval));
        }
        // Options after the first word are left to a command, so clap has not seen these.
        for (flag, is_set) in [("--kill", &mut self.kill), ("--json", &mut self.json)] {
            *is_set |= self.words.extract_if(.., |word| word == flag).count() > 0;
        }
        let pid = self.words.first().and_then(|word| word.to_str()?.parse::<i32>().ok());
        match (pid, &self.words[..], &self.options.node) {
            (Some(pid @ 1..), [_, file], None) if !file.as_encoded_bytes().starts_with(b"-") => {
                self.save(dir, pid.cast_unsigned(), resolve(file.as_ref())?)
            }
            _ => {
                note!(
                    "ssi: give PID FILE [--kill], or --every TIME and then a command; see ssi checkpoint --help"
                );
                Ok(2)
            }
        }
    }

    fn save(&self, dir: Option<&Path>, pid: u32, path: PathBuf) -> CommandResult {
        let sockets = sockets_in_view(dir)?;
        let node = runs_on(&sockets, pid)?;
        if sockets.node() != Some(node) {
            if !is_shared(&path) {
                let reason =
                    format!("process {pid} runs on node {node}; name a file on /ssi, or run this there");
                return Err(ProcessError::BadDestination { path, reason }.into());
            }
            let mut command =
                vec!["/run/ssi/bin/ssi".into(), "checkpoint".into(), pid.to_string().into(), path.into()];
            command.extend(
                self.kill.then(|| "--kill".into()).into_iter().chain(self.json.then(|| "--json".into())),
            );
            let nothing = std::fs::File::open("/dev/null").map_err(Error::step("open /dev/null"))?;
            rustix::stdio::dup2_stdin(nothing).map_err(|errno| Error::Io(errno.into()))?;
            let spec = pm::wire::TaskSpec { cwd: "/".into(), ..spec(&sockets, command)? };
            return run_spec("ssi", tasks(&sockets)?, (node, &format!("node {node}")), spec, true);
        }
        logs::claim_for(pid, &Claim::image(&path));
        let began = Instant::now();
        let mut shown = began;
        let show = |Progress { read_bytes, memory_bytes }| {
            if shown.elapsed() >= PROGRESS_EVERY {
                shown = Instant::now();
                note!(
                    "process {pid}: {} of {} saved",
                    format_bytes(read_bytes.min(memory_bytes)),
                    format_bytes(memory_bytes)
                );
            }
        };
        let report = checkpoint::save(pid, &path, self.kill, show)
            .map_err(|error| ProcessError::NotSaved { pid, error })?;
        for warning in &report.warnings {
            note!("ssi: warning: process {pid}: {warning}");
        }
        if !self.json {
            return Ok(0);
        }
        print_json(&serde_json::json!({
            "pid": pid, "node": node, "file": path.to_string_lossy(), "memory_bytes": report.memory_bytes,
            "written_bytes": report.written_bytes, "frozen_us": report.frozen.as_micros() as u64,
            "elapsed_us": began.elapsed().as_micros() as u64, "warnings": report.warnings,
        }))
    }

    fn start(self, dir: Option<&Path>, interval: Duration) -> CommandResult {
        let sockets = sockets_in_view(dir)?;
        let first = self.options.first_node(&sockets)?;
        let path = self.claim_file()?;
        let run = Continuation { sockets, path, policy: self.options.policy(), role: self.role, first };
        run.supervise(self.words, interval)
    }

    /// Creates the image, which stays empty until the first checkpoint.
    fn claim_file(&self) -> Result<PathBuf, Error> {
        let name = Path::new(&self.words[0]).file_name().unwrap_or_default().to_string_lossy();
        let mut number = std::process::id();
        loop {
            let path =
                resolve(&self.file.clone().unwrap_or_else(|| format!("{name}.{number}.checkpoint").into()))?;
            let create = || std::fs::File::options().write(true).create_new(true).mode(0o600).open(&path);
            let reason = match is_shared(&path).then(create) {
                None => "it would be lost with the node; use a directory or a --file on /ssi".into(),
                Some(Err(error)) if error.kind() != ErrorKind::AlreadyExists => error.to_string(),
                Some(Err(_)) if self.file.is_none() => {
                    number += 1;
                    continue;
                }
                Some(Err(_)) if self.role.is_none() => {
                    "it exists; remove it, or continue it with `ssi restart --every`".into()
                }
                Some(_) => return Ok(path),
            };
            return Err(ProcessError::BadDestination { path, reason }.into());
        }
    }
}

/// The first program of a task that is checkpointed or restarted.
#[doc(hidden)]
pub fn helper_main(arguments: &[OsString]) -> u8 {
    let words = helper::main(arguments);
    let mut command = std::process::Command::new(&words[0]);
    let error = crate::sys::exec(command.args(&words[1..]).env_remove(helper::CHANNEL_VARIABLE));
    note!("ssi: exec {}: {error}", words[0].to_string_lossy());
    if error.kind() == ErrorKind::NotFound { 127 } else { 126 }
}
