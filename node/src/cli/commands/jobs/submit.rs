//! `ssi job submit`: queues a script, as qsub does.

use super::{slurm, submitted};
use crate::cli::commands::{CommandResult, print_json};
use crate::client::view;
use crate::error::JobError;
use crate::{Error, note, say};
use admin::SocketPaths;
use batch::script::Script;
use batch::slurm::{BatchScript, Problem};
use batch::{Id, Subscript};
use clap::Args;
use launcher::hosts::Resolver;
use std::ffi::{OsStr, OsString};
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Options override the script's #PBS lines.
#[derive(Debug, Args)]
#[command(disable_help_flag = true, args_override_self = true)]
pub struct Submit {
    /// The job's name [default: the script's].
    #[arg(short = 'N', long)]
    name: Option<String>,
    /// nodes=N:ppn=P, select=N:ncpus=C:mpiprocs=P:mem=SIZE:ngpus=G:class=NAME, mem=SIZE, ngpus=G, place=scatter:excl, walltime=H:MM:SS [default: one core].
    #[arg(short = 'l', long, value_name = "LIST")]
    resources: Vec<String>,
    /// File or directory for stdout [default: NAME.oNUMBER here].
    #[arg(short, long, value_name = "PATH")]
    output: Option<String>,
    /// File or directory for stderr [default: NAME.eNUMBER here].
    #[arg(short, long, value_name = "PATH")]
    error: Option<String>,
    /// Write both streams to stdout's file (oe) or to stderr's (eo).
    #[arg(short, long, value_name = "HOW")]
    join: Option<String>,
    /// Pass on the whole environment.
    #[arg(short = 'V', long)]
    export_all: bool,
    /// Set or pass on these variables: A=1,B,C='x,y'.
    #[arg(short, long, value_name = "LIST")]
    variables: Vec<String>,
    /// Run once for each index: 1-100, 0-20:5, 1,4,9; %N lets at most N run at once.
    #[arg(short = 'J', long, value_name = "INDICES")]
    array: Option<String>,
    /// Torque's form of -J, which appends the index to the paths of -o and -e.
    #[arg(short = 't', value_name = "INDICES", conflicts_with = "array")]
    torque_array: Option<String>,
    /// depend=afterok:ID:ID (or after, afternotok, afterany), block=true, umask=MASK, group_list=GROUP, max_run_subjobs=N.
    #[arg(short = 'W', long, value_name = "LIST")]
    attributes: Vec<String>,
    /// Hold the job until it is released.
    #[arg(short, long)]
    hold: bool,
    /// Share the job's nodes with no other job, like -l place=excl.
    #[arg(short = 'n')]
    exclusive: bool,
    /// Do not start before [[[[CC]YY]MM]DD]hhmm[.SS].
    #[arg(short = 'a', long, value_name = "TIME")]
    begin: Option<String>,
    /// The shell for a script whose #! line is missing or names /bin/sh.
    #[arg(short = 'S', long, value_name = "PATH")]
    shell: Option<String>,
    /// Start in this directory [default: the home directory].
    #[arg(short = 'd', long, value_name = "PATH")]
    chdir: Option<String>,
    /// Save the job this often, such as 10m, and continue it elsewhere if its node fails. It must be one process.
    #[arg(long, value_name = "TIME", value_parser = crate::cli::commands::process::restart::interval)]
    every: Option<Duration>,
    /// The account that the job's usage is recorded under.
    #[arg(short = 'A', long, value_name = "NAME")]
    account: Option<String>,
    /// With y, the job is queued again if it loses a node, and can be requeued [default: n].
    #[arg(short, long, value_name = "y|n")]
    rerunnable: Option<String>,
    /// Send this signal so many seconds before the time limit: to the ranks if there are any, with B: to the script.
    #[arg(long, value_name = "[B:]SIGNAL@SECONDS")]
    signal: Option<String>,
    /// Wait for the job, and run a shell or the command in it. Of a script, only the #PBS lines are used.
    #[arg(short = 'I', long)]
    interactive: bool,
    /// There is one queue, named batch. Another name gets a warning, as do -m, -M, -P and -k.
    #[arg(short, long, value_name = "NAME")]
    queue: Option<String>,
    #[command(flatten)]
    others: UnsupportedOptions,
    /// Do not print the id.
    #[arg(short = 'z', long)]
    quiet: bool,
    /// Print the id as JSON.
    #[arg(long)]
    json: bool,
    /// Print help.
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
    /// The script, or - for standard input, which is qsub's default.
    script: Option<PathBuf>,
    /// A command with its arguments to run instead of a script.
    #[arg(last = true)]
    command: Vec<OsString>,
}

/// Options of qsub that have no effect, or are refused.
#[derive(Debug, Args)]
struct UnsupportedOptions {
    #[arg(short = 'P', hide = true)]
    project: Option<String>,
    #[arg(short = 'm', hide = true)]
    mail_events: Option<String>,
    #[arg(short = 'M', hide = true)]
    mail_to: Option<String>,
    #[arg(short = 'k', hide = true)]
    keep: Option<String>,
    #[arg(short = 'c', hide = true)]
    checkpoint: Option<String>,
    #[arg(short = 'p', hide = true, allow_hyphen_values = true)]
    priority: Option<String>,
}

/// A script that runs one command.
fn script_of(command: &[OsString]) -> Vec<u8> {
    let quoted = |word: &OsString| {
        let parts: Vec<&[u8]> = word.as_bytes().split(|byte| *byte == b'\'').collect();
        [&b" '"[..], &parts.join(&b"'\\''"[..])[..], b"'"].concat()
    };
    b"#!/bin/sh\nexec".iter().copied().chain(command.iter().flat_map(quoted)).collect()
}

/// False for a word that names no file here, a directory, or a compiled program.
fn is_script(word: &OsStr) -> bool {
    let mut start = [0; 4];
    match std::fs::metadata(word) {
        Ok(found) if found.is_file() => {
            std::fs::File::open(word).and_then(|mut file| file.read_exact(&mut start)).is_err()
                || start != *b"\x7fELF"
        }
        Ok(found) => !found.is_dir(),
        // A mistyped path is reported at once.
        Err(_) => word == "-" || word.as_bytes().contains(&b'/'),
    }
}

fn is_for_slurm(script: &BatchScript) -> bool {
    script.has_directives() && !script.has_pbs_directives
}

impl Submit {
    /// The entry point of `ssi job submit`. Unlike qsub it requires a script, treats a single word after `--` that names a
    /// script as that, and prints help for a lone `-h`.
    pub fn run_with_script(mut self, dir: Option<&Path>) -> CommandResult {
        if self.script.is_none()
            && self.command.len() == 1
            && !self.interactive
            && is_script(&self.command[0])
        {
            self.script = self.command.pop().map(PathBuf::from);
        }
        if self.script.is_some() || !self.command.is_empty() || self.interactive {
            let text = self.text()?;
            return if is_for_slurm(&text) {
                self.run_as_sbatch(dir, text)
            } else {
                self.run_as_qsub(dir, &text)
            };
        }
        if self.hold {
            crate::cli::Cli::read(["ssi", "job", "submit", "--help"].map(OsString::from).into());
        }
        note!("ssi: name a script, or - for standard input");
        Ok(2)
    }

    fn text(&self) -> Result<BatchScript, Error> {
        let script = match (&self.script, &self.command[..]) {
            (Some(_), [_, ..]) => return Err(JobError::ScriptAndCommand.into()),
            (None, _) if self.interactive => BatchScript::read("STDIN", &b"#!/bin/sh"[..]),
            (None, [_, ..]) => BatchScript::read("STDIN", &script_of(&self.command)[..]),
            (Some(path), []) if path != Path::new("-") => {
                let file =
                    std::fs::File::open(path).map_err(|source| Error::File { path: path.clone(), source })?;
                BatchScript::read(&path.to_string_lossy(), file)
            }
            _ => BatchScript::read("STDIN", std::io::stdin()),
        };
        Ok(script?)
    }

    /// The options of the command line, by their letters in qsub.
    fn options(&self) -> Vec<(char, String)> {
        let mut options = Vec::new();
        let (export_all, hold) = (self.export_all.then(String::new), self.hold.then(String::new));
        let signal = self.signal.as_ref().map(|signal| format!("signal={signal}"));
        for (letter, values) in [
            ('N', self.name.as_slice()),
            ('l', &self.resources),
            ('o', self.output.as_slice()),
            ('e', self.error.as_slice()),
            ('j', self.join.as_slice()),
            ('V', export_all.as_slice()),
            ('v', &self.variables),
            ('J', self.array.as_slice()),
            ('t', self.torque_array.as_slice()),
            ('W', &self.attributes),
            ('h', hold.as_slice()),
            ('n', self.exclusive.then(String::new).as_slice()),
            ('a', self.begin.as_slice()),
            ('S', self.shell.as_slice()),
            ('d', self.chdir.as_slice()),
            ('q', self.queue.as_slice()),
            ('m', self.others.mail_events.as_slice()),
            ('M', self.others.mail_to.as_slice()),
            ('r', self.rerunnable.as_slice()),
            ('A', self.account.as_slice()),
            ('W', signal.as_slice()),
            ('P', self.others.project.as_slice()),
            ('k', self.others.keep.as_slice()),
            ('c', self.others.checkpoint.as_slice()),
            ('p', self.others.priority.as_slice()),
        ] {
            options.extend(values.iter().map(|value| (letter, value.clone())));
        }
        options
    }

    /// Queues a script that has only `#SBATCH` lines. Options are taken if they mean the same to both systems.
    fn run_as_sbatch(&self, dir: Option<&Path>, script: BatchScript) -> CommandResult {
        let refuse = |option: &str| {
            Problem::Unsupported(
                "the script has #SBATCH lines, so give Slurm's options to `ssi slurm sbatch`",
            )
            .at(option)
        };
        if self.interactive || self.every.is_some() {
            return Err(refuse(if self.interactive { "-I" } else { "--every" }).into());
        }
        let translate = |(letter, value): (char, String)| {
            let name = match (letter, &value[..]) {
                ('N', _) => "job-name",
                ('o', _) => "output",
                ('e', _) => "error",
                ('J', _) => "array",
                ('h', _) => "hold",
                ('n', _) => "exclusive",
                ('d', _) => "chdir",
                ('q', _) => "partition",
                ('A', _) => "account",
                ('W', "block=true") => "wait",
                _ => return Err(refuse(&format!("-{letter} {value}"))),
            };
            Ok((name, value))
        };
        let given: Vec<_> = self.options().into_iter().map(translate).collect::<Result<_, _>>()?;
        slurm::submit_script(&SocketPaths::find(dir)?, script, &given, &[], |id, _| self.print_id(id))
    }

    fn print_id(&self, id: Id) -> Result<(), Error> {
        if self.json {
            print_json(&serde_json::json!({ "id": id.to_string() }))?;
        } else if !self.quiet {
            say!("{id}")?;
        }
        Ok(())
    }

    /// Queues the job and prints its id.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let text = self.text()?;
        if is_for_slurm(&text) {
            let remedy = "qsub does not read #SBATCH lines; use `ssi slurm sbatch`, or add #PBS lines";
            return Err(Problem::Unsupported(remedy).at(text.file).into());
        }
        self.run_as_qsub(dir, &text)
    }

    fn run_as_qsub(self, dir: Option<&Path>, text: &BatchScript) -> CommandResult {
        let sockets = SocketPaths::find(dir)?;
        let (table, local) = view(&sockets)?;
        let mut script =
            Script::read(&text.file, &text.text[..], Resolver::new(&table, base::NodeId(local)))?;
        self.options().iter().try_for_each(|(letter, value)| script.option(*letter, value))?;
        script.warnings.extend(text.line_end_warning());
        for warning in script.all_warnings() {
            note!("ssi: warning: {warning}");
        }
        let directory = std::env::current_dir().map_err(Error::step("find the working directory"))?;
        // Reading the umask changes it, but this command creates no file.
        let umask = rustix::process::umask(rustix::fs::Mode::RWXO).bits();
        let blocks = script.blocks;
        let group = script.group.as_deref().map(|name| {
            crate::sys::group_id(name)
                .ok_or_else(|| Error::from(JobError::UnknownGroup { name: name.to_string() }))
        });
        let mut submission =
            script.finish(&directory, &crate::daemon::view::environment::inherited(&sockets), umask)?;
        submitted::add_view_defaults(&mut submission);
        submission.payload.group = group.transpose()?;
        submission.job.checkpoint_ms = self.every.map(|every| every.as_millis() as u64);
        if self.every.is_some() && !matches!(&submission.job.chunks[..], [chunk] if chunk.count == 1) {
            return Err(JobError::CheckpointedChunks.into());
        }
        let path = directory.join(std::ffi::OsStr::from_bytes(&submission.payload.directory));
        if self.every.is_some()
            && sockets.in_view
            && !pm::migrate::checkpoint::is_shared(&path.canonicalize().unwrap_or(path.clone()))
        {
            let reason = "it would be lost with the node; submit from a directory on /ssi".into();
            return Err(crate::error::ProcessError::BadDestination { path, reason }.into());
        }
        if self.interactive {
            if self.output.is_some() || self.error.is_some() {
                note!("ssi: warning: ignoring -o and -e: an interactive job writes to this terminal");
            }
            submission.job.interactive = true;
            (submission.payload.stdout, submission.payload.stderr) = ("/dev/null".into(), Vec::new());
            let mut queue = crate::client::jobs::connect(&sockets)?;
            let id = queue.submit(submission)?;
            return super::interactive::run(
                &sockets,
                &table,
                queue,
                id,
                &self.command,
                super::interactive::Caller::Qsub,
            );
        }
        submitted::warn_of_local_output(&sockets, &table, &submission);
        let subscript = if submission.job.array.is_some() { Subscript::All } else { Subscript::None };
        let id = Id { number: crate::client::jobs::connect(&sockets)?.submit(submission)?, subscript };
        self.print_id(id)?;
        if blocks { submitted::wait(&sockets, id) } else { Ok(0) }
    }
}
