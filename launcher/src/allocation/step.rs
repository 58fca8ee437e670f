//! An idle Slurm job step, by which `ssirun` learns of the signals that Slurm sends to steps only: the warning of
//! `sbatch --signal`, those of `scancel --signal`, and the end of an allocation under `salloc`.

use super::{BatchNotice, slurm};
use libc::{SIGALRM, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGURG, SIGUSR1, SIGUSR2, SIGXCPU};
use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::mpsc::Sender;
use std::time::Duration;

/// The delay before restarting a Slurm step that has ended while the allocation lives.
const RETRY: Duration = Duration::from_secs(30);
const SIGNALS: [i32; 9] = [SIGHUP, SIGINT, SIGQUIT, SIGUSR1, SIGUSR2, SIGALRM, SIGTERM, SIGURG, SIGXCPU];
/// A script that prints each of the signals named in its arguments when it arrives. Its stdin is a pipe from `ssirun`,
/// so it exits when `ssirun` does.
const SCRIPT: &str = r#"trap '' "$@"; exec 3<&0; cat <&3 & reader=$!
for number; do trap "echo $number" $number; done
while kill -0 $reader; do wait $reader; done"#;

/// Keeps a step running and reports its signals, until the job has ended.
pub fn watch(job: &str, notices: &Sender<BatchNotice>) {
    let has_ended = || slurm::show_job(job).is_ok_and(|shown| slurm::has_ended(&shown, job));
    'job: loop {
        let mut step = Command::new("srun");
        step.args(["--jobid", job, "--overlap", "--nodes=1", "--ntasks=1", "--mem=0", "--mpi=none"]);
        step.args(["--job-name=ssirun", "/bin/sh", "-c", SCRIPT, "ssirun"]);
        step.args(SIGNALS.map(|number| number.to_string()));
        // These variables would make srun prefix the step's output lines with the rank, or redirect them.
        step.env_remove("SLURM_LABELIO").env_remove("SLURM_STDOUTMODE").env_remove("SLURM_STDINMODE");
        if let Ok(mut step) =
            step.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).process_group(0).spawn()
        {
            let _pipe = step.stdin.take();
            let lines = step
                .stdout
                .take()
                .into_iter()
                .flat_map(|out| BufReader::new(out).lines().map_while(Result::ok));
            for number in lines.filter_map(|line| line.parse().ok()) {
                // While the Slurm job still runs, SIGTERM is only an early warning and is forwarded like other signals.
                if number == SIGTERM && has_ended() {
                    break 'job;
                }
                let _ = notices.send(BatchNotice::Signal(number));
            }
            let _ = step.wait();
        }
        if has_ended() {
            break;
        }
        std::thread::park_timeout(RETRY);
    }
    let _ = notices.send(BatchNotice::Abort(format!("Slurm job {job} has ended")));
}
