//! The first work on a run's output files: each is emptied, unless it has a record of `launcher::checkpoint::logs`.

use launcher::checkpoint::logs;
use std::ffi::OsString;

/// The first argument with which the `ssi` binary notes that a log is kept.
pub const ARGUMENT: &str = "job-log";

/// The shell function `prepare LOG MODE IMAGE IS_SHARED`. It starts no program for a log without a record.
pub(super) const PREPARE: &str = r#"prepare() (
    record=${1%/*}/.${1##*/}.ssi-keep PATH=/usr/bin:/bin
    [ "${SSI_RESTART_COUNT:-0}" = 0 ] || [ ! -f "$record" ] || /run/ssi/bin/ssi job-log "$1" "$PBS_JOBID" 2>/dev/null
    [ "$2" = append ] || [ -s "$3" ] && exit
    if [ -s "$1" ]; then
        [ -f "$record" ] && /run/ssi/bin/ssi job-log "$1" "$PBS_JOBID" "$4" 2>/dev/null && exit
        keep_for_old_release "$1" "$record" "$4" && exit
    fi
    [ ! -f "$record" ] || rm -f "$record"
    : >"$1"
)
"#;

/// Runs `ssi job-log LOG JOB IS_SHARED` in the node view, and returns the exit code. Without the last
/// argument, it recovers the launches with `--every` that the last run of the job has lost.
pub fn main(arguments: &[OsString]) -> u8 {
    if let [log, job] = arguments {
        launcher::checkpoint::recover_for_log(log.as_ref(), &job.to_string_lossy());
        return 0;
    }
    let [log, job, shared] = arguments else {
        eprintln!("ssi: only the batch queue starts {ARGUMENT}");
        return 2;
    };
    logs::keep(log.as_ref(), &job.to_string_lossy(), !shared.is_empty()).is_err().into()
}
