//! The process that runs one job's script, as a launch of a single rank.
//!
//! It runs on the host as the submitter, in the directory of the admin socket, and outlives a restart of `ssid`. It reads the
//! job from stdin and writes the exit code to stdout.

use crate::job::{Job, Number, Payload, Submission};
use base::NodeId;
use launcher::allocation::{Allocation, System};
use launcher::{App, Launch, Mpi, Stdin};
use prost::Message;
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

/// The name under which the `ssi` binary acts as a runner.
pub const NAME: &str = "ssi-job-runner";

/// Opens the output files inside the node view and runs the script, which is no rank of an MPI job.
const WRAPPER: &str = r#"cd 2>/dev/null
unset PMI_RANK PMI_SIZE MPI_LOCALNRANKS MPI_LOCALRANKID OMPI_COMM_WORLD_RANK OMPI_COMM_WORLD_SIZE
unset OMPI_COMM_WORLD_LOCAL_RANK OMPI_COMM_WORLD_LOCAL_SIZE
exec >"$1"
if [ "$1" = "$2" ]; then exec 2>&1; else exec 2>"$2"; fi
shift 2
exec "$@""#;

pub(crate) fn spool_path(number: Number) -> String {
    format!("spool/{}", number.0)
}

fn path_in_view(job: &Job, file: &str) -> String {
    format!("/run/ssi/admin/{}/{file}", spool_path(job.id()))
}

/// Runs the job.
pub fn main() -> u8 {
    let _ = rustix::thread::set_name(c"ssi-job-runner");
    let mut bytes = Vec::new();
    let submission =
        std::io::stdin().read_to_end(&mut bytes).ok().and_then(|_| Submission::decode(&bytes[..]).ok());
    let Some(Submission { job, payload }) = submission.filter(|submission| !submission.job.slots.is_empty())
    else {
        eprintln!("{NAME}: only ssid starts this program");
        return 2;
    };
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(payload.umask));
    let env = environment(&job, &payload);
    let (stdout, stderr) = (output_path(&job, &payload.stdout, 'o'), output_path(&job, &payload.stderr, 'e'));
    let mut command: Vec<OsString> = ["/bin/sh", "-c", WRAPPER, "sh"].map(OsString::from).into();
    command.extend([stdout.clone().or(stderr.clone()), stderr.or(stdout)].map(Option::unwrap_or_default));
    command.extend(interpreter(&payload.script, &env));
    command.push(path_in_view(&job, "script").into());
    let node = NodeId(job.slots[0].node);
    let mut launch = Launch::default();
    launch.apps =
        vec![App { command, env, wdir: Some("/".into()), placement: vec![(node, format!("node {node}"))] }];
    launch.mpi = Mpi::None;
    launch.stdin = Stdin::None;
    launch.timeout = job.walltime.filter(|_| !job.external).map(Duration::from_secs);
    launch.allocation =
        Some(Allocation { system: System::Ssi, job: job.id().to_string(), hosts: Vec::new() });
    launch.batch_script = Some(job.name);
    println!("{}", launch.run("admin.sock".as_ref(), None));
    0
}

/// What the `#!` line names, or else the submitter's shell. The spool may be mounted `noexec`.
fn interpreter(script: &[u8], env: &BTreeMap<OsString, OsString>) -> Vec<OsString> {
    match script.split(|byte| *byte == b'\n').next().and_then(|line| line.strip_prefix(b"#!")) {
        Some(line) => line
            .trim_ascii()
            .splitn(2, u8::is_ascii_whitespace)
            .map(|word| OsStr::from_bytes(word.trim_ascii()).into())
            .collect(),
        None => vec![env.get(OsStr::new("SHELL")).cloned().unwrap_or_else(|| "/bin/sh".into())],
    }
}

fn output_path(job: &Job, given: &[u8], letter: char) -> Option<OsString> {
    let name = job.name.replace('/', "_");
    let expand = |path: String, (variable, value): (&str, String)| {
        path.replace(&format!("${{{variable}}}"), &value).replace(&format!("${variable}"), &value)
    };
    let mut path: OsString = match str::from_utf8(given) {
        Ok(text) => [("PBS_JOBID", job.id().to_string()), ("PBS_JOBNAME", name.clone())]
            .into_iter()
            .fold(text.into(), expand)
            .into(),
        Err(_) => OsStr::from_bytes(given).into(),
    };
    if *given.last()? == b'/' {
        path.push(format!("{name}.{letter}{}", job.number));
    }
    Some(path)
}

fn environment(job: &Job, payload: &Payload) -> BTreeMap<OsString, OsString> {
    let split = |pair: &Vec<u8>| {
        let mut parts = pair.splitn(2, |byte| *byte == b'=').map(|part| OsStr::from_bytes(part).to_owned());
        parts.next().zip(parts.next())
    };
    let chunk = job.chunks.first().map_or(1, |chunk| chunk.cores);
    let pbs = [
        ("PBS_JOBID", job.id().to_string()),
        ("PBS_JOBNAME", job.name.clone()),
        ("PBS_NODEFILE", path_in_view(job, "nodes")),
        ("PBS_ENVIRONMENT", "PBS_BATCH".into()),
        ("PBS_QUEUE", "batch".into()),
        ("PBS_O_QUEUE", "batch".into()),
        ("PBS_NP", job.ranks().to_string()),
        ("PBS_NUM_NODES", job.slots.len().to_string()),
        ("PBS_NUM_PPN", chunk.to_string()),
        ("NCPUS", chunk.to_string()),
    ];
    let pbs = pbs.into_iter().chain(job.walltime.map(|seconds| ("PBS_WALLTIME", seconds.to_string())));
    payload.env.iter().filter_map(split).chain(pbs.map(|(name, value)| (name.into(), value.into()))).collect()
}
