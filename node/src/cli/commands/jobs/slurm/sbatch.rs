//! `sbatch` and `salloc`: the commands that create jobs.

use super::arguments::{self, Arguments, Given};
use crate::cli::commands::CommandResult;
use crate::cli::commands::jobs::interactive::{self, Caller};
use crate::cli::commands::jobs::submitted;
use crate::client::jobs::{connect, printable, user};
use crate::{Error, note, say};
use admin::SocketPaths;
use admin::wire::View;
use batch::slurm::table::{ALLOC, BATCH};
use batch::slurm::{BatchScript, MAUI_REFUSAL, Options, Problem, SlurmOptions, Submitter};
use batch::{Id, JobNumber, Subscript};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// The names of the scripts that have no file, and so of their jobs.
const WRAPPED: &str = "wrap";
const PIPED: &str = "sbatch";

/// Names the job after its script or program, unless it has a name.
pub fn name_after(options: &mut Options, path: &OsStr) {
    if options.job.name.is_empty() {
        options.job.name = printable(&Path::new(path).file_name().unwrap_or(path).to_string_lossy());
    }
}

/// Queues the job, and prints the warnings of `command`.
fn submit(
    command: &str,
    sockets: &SocketPaths,
    options: &mut Options,
    script: Vec<u8>,
    run: SlurmOptions,
) -> Result<(View, batch::Client, JobNumber), Error> {
    let (table, local) = crate::client::view(sockets)?;
    let umask = rustix::process::umask(rustix::fs::Mode::RWXO);
    rustix::process::umask(umask);
    let submitter = Submitter {
        view: &table,
        node: base::NodeId(local),
        user: user(rustix::process::geteuid().as_raw()),
        directory: std::env::current_dir().map_err(Error::step("find the working directory"))?,
        env: crate::daemon::view::environment::inherited(sockets),
        login_env: if options.get_user_env { super::login::environment()? } else { Vec::new() },
        umask: umask.bits(),
    };
    let mut submission = options.submission(script.clone(), run.clone(), &submitter)?;
    options.warnings.iter().for_each(|warning| note!("{command}: warning: {warning}"));
    submitted::add_view_defaults(&mut submission);
    submitted::warn_of_local_output(sockets, &table, &submission);
    let mut queue = connect(sockets)?;
    let number = match queue.submit(submission) {
        // Maui needs the same memory and GPUs for each CPU, which an even layout may have.
        Err(launcher::rpc::Error::Refused(reason)) if reason.starts_with(MAUI_REFUSAL) => {
            options.spreads = true;
            let mut even = options.submission(script, run, &submitter)?;
            submitted::add_view_defaults(&mut even);
            queue.submit(even)
        }
        outcome => outcome,
    }?;
    Ok((table, queue, number))
}

pub fn sbatch(sockets: &SocketPaths, Arguments { given, words, .. }: &Arguments<BATCH>) -> CommandResult {
    let script = match (given.iter().find(|(name, _)| *name == "wrap"), words.first()) {
        (Some(_), Some(_)) => {
            return Err(Problem::Expected("a script or --wrap, but not both").at("--wrap").into());
        }
        (Some((_, command)), None) => {
            BatchScript::read(WRAPPED, format!("#!/bin/sh\n{command}\n").as_bytes())
        }
        (None, Some(path)) => {
            let file =
                std::fs::File::open(path).map_err(|source| Error::File { path: path.into(), source })?;
            BatchScript::read(&path.to_string_lossy(), file)
        }
        (None, None) => BatchScript::read(PIPED, std::io::stdin()),
    };
    submit_script(sockets, script?, given, words.get(1..).unwrap_or(&[]), |id, options| match options {
        Options { parsable: true, .. } => say!("{}", id.number.0),
        Options { quiet: true, .. } => Ok(()),
        _ => say!("Submitted batch job {}", id.number.0),
    })
}

/// Queues a script with the arguments `words`. The options `given` override its directives.
pub fn submit_script(
    sockets: &SocketPaths,
    script: BatchScript,
    given: &[Given],
    words: &[OsString],
    print_id: impl Fn(Id, &Options) -> Result<(), Error>,
) -> CommandResult {
    let (mut options, file) = (Options::default(), &script.file);
    if !script.text.starts_with(b"#!") {
        return Err(Problem::Expected("a script whose first line names its shell, such as #!/bin/bash")
            .at(file)
            .into());
    }
    arguments::apply_directives(&mut options, &script)?;
    if options.wrap.is_some() {
        return Err(Problem::Unsupported("--wrap works only on the command line").at(file).into());
    }
    arguments::apply_variables(&mut options, arguments::variables("SBATCH_", BATCH))?;
    arguments::apply(&mut options, "", given)?;
    if script.has_pbs_directives && !options.ignore_pbs {
        if !script.has_directives() {
            return Err(Problem::Unsupported("sbatch does not read #PBS lines; use qsub, or --ignore-pbs")
                .at(file)
                .into());
        }
        options.warnings.push(format!("{file}: ignoring the #PBS lines"));
    }
    options.warnings.extend(script.stray_line.map(|number| {
        format!("{file}, line {number}: this is a comment, because only #SBATCH, in capitals, at the start of a line \
             and before the first command, is a directive")
    }));
    options.warnings.extend(script.line_end_warning());
    name_after(&mut options, file.as_ref());
    let path = std::path::absolute(file).ok().filter(|_| file != WRAPPED && file != PIPED);
    let run = SlurmOptions {
        arguments: words.iter().map(|word| word.as_bytes().into()).collect(),
        command: path.unwrap_or_default().to_string_lossy().into(),
        limits: SlurmOptions::own_limits(),
        ..SlurmOptions::default()
    };
    let (_, _, number) = submit("sbatch", sockets, &mut options, script.text, run)?;
    let subscript = if options.job.array.is_some() { Subscript::All } else { Subscript::None };
    let id = Id { number, subscript };
    print_id(id, &options)?;
    if options.wait { wait(sockets, id) } else { Ok(0) }
}

/// As in Slurm, an array has the highest exit code of its subjobs.
fn wait(sockets: &SocketPaths, id: Id) -> CommandResult {
    let code = submitted::wait(sockets, id)?;
    if code == 0 || id.subscript == Subscript::None {
        return Ok(code);
    }
    let mut queue = connect(sockets)?;
    let array = queue.job(id.number)?.unwrap_or_default();
    Ok(queue
        .subjobs(&array)?
        .iter()
        .filter_map(|job| job.exit_code)
        .fold(code, |most, own| most.max(own as u8)))
}

pub fn salloc(sockets: &SocketPaths, Arguments { given, words, .. }: &Arguments<ALLOC>) -> CommandResult {
    let mut options = Options::default();
    arguments::apply_variables(&mut options, arguments::variables("SALLOC_", ALLOC))?;
    arguments::apply(&mut options, "", given)?;
    name_after(&mut options, words.first().map_or("interactive".as_ref(), OsString::as_os_str));
    let caller = Caller::Salloc { is_quiet: options.quiet };
    allocate(sockets, options, words, caller)
}

/// Runs `command` in a new interactive job.
pub fn allocate(
    sockets: &SocketPaths,
    mut options: Options,
    command: &[OsString],
    caller: Caller,
) -> CommandResult {
    if options.job.warning.is_some_and(|warning| warning.to_script) {
        return Err(Problem::Unsupported("B: needs a batch script").at("--signal").into());
    }
    options.job.interactive = true;
    (options.input, options.output, options.error) = (None, Some("/dev/null".into()), None);
    let (table, queue, id) =
        submit(caller.name(), sockets, &mut options, "#!/bin/sh".into(), SlurmOptions::default())?;
    interactive::run(sockets, &table, queue, id, command, caller)
}
