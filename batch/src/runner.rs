//! The process that runs one job's script, as a launch of a single rank.
//!
//! It runs on the host as the submitter, in the directory of the admin socket, and outlives a restart of `ssid`. It reads the
//! job from stdin and writes the exit code to stdout.

pub(crate) mod closing;
pub(crate) mod environment;
pub mod opening;
pub(crate) mod slurm;
pub(crate) mod time_limit;

pub use time_limit::is_save_due;

use crate::job::{Job, JobNumber, JobPayload, SlurmOptions, Submission};
use crate::wire::JobAssignment;
use base::NodeId;
use environment::carry_past_shell;
use launcher::allocation::{Allocation, BatchSystem};
use launcher::checkpoint::logs;
use launcher::{App, LaunchSpec, PmiMode, StdinTarget};
use pm::wire::CgroupLimits;
use prost::Message;
use rustix::process::{Gid, Uid};
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The name under which the `ssi` binary acts as a runner.
pub const NAME: &str = "ssi-job-runner";
/// A file in the spool directory of a subjob that [`Job::truncates`]. It is not empty once the output is truncated.
pub(crate) const TRUNCATED_FILE: &str = "truncated";
/// The line that follows the exit code in the runner's output if the job has reached its time limit.
pub(crate) const TIME_LIMIT_LINE: &str = "time limit";
/// The line before that one if the job should run again, because its save has not succeeded in time.
pub(crate) const UNSAVED_LINE: &str = "unsaved";
/// The placeholder for the subjob's index in an output path.
pub(crate) const INDEX_PATTERN: &str = "^array_index^";
const TIMED_OUT: u8 = 124;

/// Opens the output files inside the node view and runs the script, which is no rank of an MPI job. The arguments are
/// stdout and stderr, each with its mode, the directory, a file to write to once they are open, the job's checkpoint, and the command. The files are opened for appending,
/// because a program that shares a file offset with its parent must write through its home after a move.
/// The test of the directory is that of `pm::cover::is_at`. It follows [`opening::PREPARE`].
const WRAPPER: &str = r#"cd 2>/dev/null
unset PMI_RANK PMI_SIZE MPI_LOCALNRANKS MPI_LOCALRANKID OMPI_COMM_WORLD_RANK OMPI_COMM_WORLD_SIZE
unset OMPI_COMM_WORLD_LOCAL_RANK OMPI_COMM_WORLD_LOCAL_SIZE SSI_RANK0_HOST
prepare "$1" "$2" "$7" "$6" || exit
exec >>"$1"
if [ "$1" = "$3" ]; then exec 2>&1; else prepare "$3" "$4" "$7" "$6" || exit; exec 2>>"$3"; fi
[ -z "$6" ] || echo >"$6"
if [ -u "${5:-$HOME}" ] && [ -k "${5:-$HOME}" ] &&
    [ "$(command -p stat -f -c %T:%b -- "${5:-$HOME}" 2>/dev/null || echo tmpfs:1)" = tmpfs:1 ]; then
    echo "ssi: the job cannot start in ${5:-$HOME}, where a cluster mount has failed (see \`ssi mounts\`)" >&2; exit 1
fi
[ -z "$5" ] || cd "$5" || exit
shift 7
exec "$@""#;

pub(crate) fn spool_path(number: JobNumber) -> String {
    format!("spool/{}", number.0)
}

pub(crate) fn path_in_view(job: &Job, file: &str) -> String {
    format!("/run/ssi/admin/{}/{file}", spool_path(job.id()))
}

/// Runs the job.
pub fn main() -> u8 {
    let _ = rustix::thread::set_name(c"ssi-job-runner");
    let mut bytes = Vec::new();
    let assignment =
        std::io::stdin().read_to_end(&mut bytes).ok().and_then(|_| JobAssignment::decode(&bytes[..]).ok());
    let Some(assignment) = assignment.filter(|assignment| !assignment.submission.job.slots.is_empty()) else {
        eprintln!("{NAME}: only ssid starts this program");
        return 2;
    };
    let Submission { job, payload } = &assignment.submission;
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(payload.umask));
    if std::env::args_os().nth(1).is_some_and(|word| word == closing::ARGUMENT) {
        return closing::main(&assignment.submission);
    }
    if let Some(Err(error)) = assignment.limit_mark().map(crate::mark::set_limit) {
        eprintln!(
            "what it leaves running cannot be found, because ssid has a limit of real-time CPU use: {error}"
        );
    }
    let mut env = environment::of_script(&assignment);
    for (name, log) in logs::VARIABLES.into_iter().zip(reusable_logs(&assignment.submission)) {
        env.remove(OsStr::new(name));
        env.extend(log.map(|path| (name.into(), path)));
    }
    // qalter may have changed `rerunnable` since the last run.
    let is_rerun = job.restarts > 0 && (job.rerunnable || job.checkpoint_ms.is_none());
    let options = SlurmOptions::of(&payload.env);
    if let Some(Err(error)) = options.as_ref().map(SlurmOptions::set_limits) {
        eprintln!("it has not got its submitter's resource limits: {error}");
    }
    let continues = match &options {
        Some(options) => options.appends,
        None => crate::compat::may_restart_old_checkpoint(&payload.script) || is_rerun && !job.truncates,
    };
    let mut arguments = outputs(&assignment.submission, continues).concat();
    arguments.push(OsStr::from_bytes(&payload.directory).into());
    arguments.push(if job.truncates { path_in_view(job, TRUNCATED_FILE).into() } else { OsString::new() });
    let (image, saver) = checkpoints(job, payload, &mut env).unwrap_or_default();
    arguments.push(image);
    if let Some(options) = options.as_ref().filter(|options| !options.stdin.is_empty()) {
        arguments.extend(["/bin/sh", "-c", r#"exec "$@" <"$0""#].map(OsString::from));
        arguments.push(slurm::path(job, options, &options.stdin));
    }
    arguments.extend(carry_past_shell(&mut env));
    arguments.extend(saver);
    if job.interactive {
        arguments.extend(
            ["/bin/sh", "-c", crate::interactive::HOLDER, &path_in_view(job, "")].map(OsString::from),
        );
    } else {
        arguments.extend(interpreter(payload, &env));
        arguments.push(path_in_view(job, "script").into());
        arguments
            .extend(options.iter().flat_map(|own| &own.arguments).map(|word| OsStr::from_bytes(word).into()));
    }
    let directories = if options.is_some() { slurm::CREATE_DIRECTORIES } else { "" };
    let mut launch = shell_launch(
        job,
        &[crate::compat::KEEP_FOR_OLD_RELEASE, opening::PREPARE, directories, WRAPPER].concat(),
        arguments,
        env,
    );
    launch.is_slurm_script = options.is_some();
    launch.timeout = job.walltime.map(Duration::from_secs);
    launch.raised_timeout = Some(time_limit::path(job));
    launch.allowance = (assignment.memory_limit > 0)
        .then(|| CgroupLimits { memory: assignment.memory_limit, ..CgroupLimits::default() });
    launch.allocation =
        Some(Allocation { system: BatchSystem::Ssi, job: job.full_id().to_string(), hosts: Vec::new() });
    let start = Instant::now();
    time_limit::warn_in_time(job, start, options.is_some());
    let deserves_rerun = time_limit::save_in_time(job, start);
    let code = launch.run("admin.sock".as_ref(), None);
    println!("{code}");
    if code == TIMED_OUT && time_limit::current(job, start).is_some_and(|time| time.is_used_up()) {
        if deserves_rerun.load(Ordering::Relaxed) {
            println!("{UNSAVED_LINE}");
        }
        println!("{TIME_LIMIT_LINE}");
    }
    0
}

/// Gives a process with one thread these credentials. It only makes system calls.
pub(crate) fn set_credentials(uid: Uid, gid: Gid, groups: &[Gid]) -> std::io::Result<()> {
    pm::sys::isolation::new_session_keyring(uid.as_raw())?;
    // A user namespace with a single user forbids setgroups, and has nothing to drop.
    if let Err(errno) = rustix::thread::set_thread_groups(groups)
        && uid != rustix::process::geteuid()
    {
        return Err(errno.into());
    }
    rustix::thread::set_thread_res_gid(gid, gid, gid)?;
    Ok(rustix::thread::set_thread_res_uid(uid, uid, uid)?)
}

/// For a checkpointed job: its image, and the command that starts or continues the script.
fn checkpoints(
    job: &Job,
    payload: &JobPayload,
    env: &mut BTreeMap<OsString, OsString>,
) -> Option<(OsString, Vec<OsString>)> {
    let every = format!("--every={}ms", job.checkpoint_ms?);
    // The job's directory would not be there after a restart. The submitter's own choice stands.
    match payload.env.iter().rev().find_map(|pair| pair.strip_prefix(b"TMPDIR=")) {
        Some(own) => env.insert("TMPDIR".into(), OsStr::from_bytes(own).into()),
        None => env.remove(OsStr::new("TMPDIR")),
    };
    let mut image = env.get(OsStr::new("PBS_O_WORKDIR")).cloned().unwrap_or_default();
    // The time tells it from a job of an earlier queue.
    image.push(format!("/job{}.{}.checkpoint", job.number, job.submitted));
    let shares_output =
        job.subjob.is_some() && (is_common_file(&payload.stdout) || is_common_file(&payload.stderr));
    let role = if shares_output { "--for=subjob" } else { "--for=job" };
    let words = ["/run/ssi/bin/ssi", "checkpoint", &every, role, "--file"].map(OsString::from);
    Some((image.clone(), [&words[..], &[image, "--".into()]].concat()))
}

/// Builds a launch that runs a shell script in the node view of the job's first node.
fn shell_launch(
    job: &Job,
    script: &str,
    arguments: Vec<OsString>,
    env: BTreeMap<OsString, OsString>,
) -> LaunchSpec {
    let command = ["/bin/sh", "-c", script, "sh"].map(OsString::from).into_iter().chain(arguments).collect();
    let node = NodeId(job.slots[0].node);
    let mut launch = LaunchSpec::default();
    launch.apps =
        vec![App { command, env, wdir: Some("/".into()), placement: vec![(node, format!("node {node}"))] }];
    launch.mpi = PmiMode::None;
    launch.stdin = StdinTarget::None;
    launch.batch_script = Some(job.name.clone());
    launch
}

/// The script's interpreter: the one in its `#!` line, or else that of `qsub -S`, or the submitter's shell. The script is not executed
/// directly, because the spool directory may be mounted `noexec`.
///
/// `-S` also replaces a plain /bin/sh, which is bash on the systems that many scripts come from.
fn interpreter(payload: &JobPayload, env: &BTreeMap<OsString, OsString>) -> Vec<OsString> {
    let line = payload.script.split(|byte| *byte == b'\n').next().and_then(|line| line.strip_prefix(b"#!"));
    match line.map(<[u8]>::trim_ascii) {
        None | Some(b"/bin/sh") if !payload.shell.is_empty() => {
            vec![OsStr::from_bytes(&payload.shell).into()]
        }
        Some(line) => line
            .splitn(2, u8::is_ascii_whitespace)
            .map(|word| OsStr::from_bytes(word.trim_ascii()).into())
            .collect(),
        None => vec![env.get(OsStr::new("SHELL")).cloned().unwrap_or_else(|| "/bin/sh".into())],
    }
}

/// The job's output files, as far as a later job can have the same ones. A default name has the job's number.
pub(crate) fn reusable_logs(Submission { job, payload }: &Submission) -> [Option<OsString>; 2] {
    let has_id = |path: &[u8]| String::from_utf8_lossy(path).contains("PBS_JOBID");
    [&payload.stdout, &payload.stderr].map(|given| {
        let [path, _] = output(job, payload, given, 'o', false)?;
        (!given.ends_with(b"/") && !has_id(given) && given != b"/dev/null").then_some(path)
    })
}

/// The [`output`] for stdout and for stderr. They are the same if the streams are joined.
fn outputs(Submission { job, payload }: &Submission, continues: bool) -> [[OsString; 2]; 2] {
    let (stdout, stderr) = (
        output(job, payload, &payload.stdout, 'o', continues),
        output(job, payload, &payload.stderr, 'e', continues),
    );
    [stdout.clone().or(stderr.clone()), stderr.or(stdout)].map(Option::unwrap_or_default)
}

/// An output file's path and mode. Subjobs that share a file append to it, once the first has emptied it. So does a job
/// that `continues` a checkpoint or an earlier run.
fn output(
    job: &Job,
    payload: &JobPayload,
    given: &[u8],
    letter: char,
    continues: bool,
) -> Option<[OsString; 2]> {
    let appends = continues || job.subjob.is_some() && is_common_output(payload, given) && !job.truncates;
    let mode = if appends { "append" } else { "truncate" }.into();
    if let Some(options) = SlurmOptions::of(&payload.env) {
        return (!given.is_empty()).then(|| [slurm::path(job, &options, given), mode]);
    }
    let (name, id) = (job.name.replace('/', "_"), job.full_id());
    let index = id.index().map(|index| index.to_string());
    let expand = |path: String, (variable, value): (&str, &str)| {
        path.replace(&format!("${{{variable}}}"), value).replace(&format!("${variable}"), value)
    };
    let mut path: OsString = OsStr::from_bytes(given).into();
    if let Ok(text) = str::from_utf8(given) {
        let mut own = expand(text.into(), ("PBS_JOBID", &id.to_string()));
        if let Some(index) = index.as_deref() {
            own = [("PBS_ARRAY_INDEX", index), ("PBS_ARRAYID", index)]
                .into_iter()
                .fold(own, expand)
                .replace(INDEX_PATTERN, index);
        }
        path = expand(own, ("PBS_JOBNAME", &name)).into();
    }
    if *given.last()? == b'/' {
        path.push(format!("{name}.{letter}{}", id.number.0));
        path.extend(index.map(|index| OsString::from(format!(".{index}"))));
    }
    Some([path, mode])
}

/// As [`is_common_file`], for an output path of this payload, which may be a pattern of Slurm.
pub(crate) fn is_common_output(payload: &JobPayload, path: &[u8]) -> bool {
    is_common_file(path)
        && !(SlurmOptions::of(&payload.env).is_some() && crate::pattern::differs_by_subjob(path))
}

/// True if all subjobs of an array would write to the same file at this output path.
pub(crate) fn is_common_file(path: &[u8]) -> bool {
    let has_variable =
        |text: &str, name| text.contains(&format!("${name}")) || text.contains(&format!("${{{name}}}"));
    let is_own = str::from_utf8(path).is_ok_and(|text| {
        text.contains(INDEX_PATTERN)
            || ["PBS_JOBID", "PBS_ARRAY_INDEX", "PBS_ARRAYID"].iter().any(|name| has_variable(text, name))
    });
    let is_device = path.starts_with(b"/dev/") && !path.starts_with(b"/dev/shm/");
    !(is_own || is_device || path.is_empty() || path.ends_with(b"/"))
}
