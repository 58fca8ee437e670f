//! Interactive jobs. The queue runs a script that only holds the job, and `qsub -I` starts the user's shell as a task with
//! the job's mark. So the shell has a terminal like any remote command, and is contained and ended like the job.
//!
//! The two meet at FIFOs in the job's spool directory. The job ends with the shell's exit code, or with 129 if the shell's
//! task is killed or does not come within a minute.

use crate::job::Job;
use crate::runner::environment::{Environment, carry_past_shell, parse};
use crate::runner::path_in_view;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

pub(crate) const FIFOS: [&str; 2] = ["attached", "exit-code"];
/// A file that [`HOLDER`] empties if the shell has gone without an exit code. The job then counts as cancelled. Emptying
/// a file works on a full disk too.
pub(crate) const CONNECTED_FILE: &str = "connected";
pub(crate) const HANG_UP_MESSAGE: &str = "qsub -I or its terminal has gone away";

/// The job's script. Its `$0` is the spool directory.
pub(crate) const HOLDER: &str = r#"exec 8<>"$0/exit-code" 7<"$0/exit-code" 8>&-
timeout 60 sh -c ': <"$0"' "$0/attached" && read -r code <&7 && exit "$code"
: >"$0/connected"
exit 129"#;

/// Attaches a task to the job. The arguments are the spool directory, the directory to start in, and the command.
const ATTACH: &str = r#"exec 9<>"$0/exit-code"
: >"$0/attached"
cd 2>/dev/null
[ -z "$1" ] || cd "$1" || { echo 2 >&9; exit 2; }
shift
"#;
/// Follows [`ATTACH`], and runs the user's command.
const WRAPPER: &str = r#"trap : INT QUIT
"$@" 9>&-
code=$?
echo $code >&9
exit $code"#;

/// How to start the shell of an interactive job that is running.
#[derive(Clone, Debug)]
pub struct Session {
    /// The job's first node.
    pub node: u32,
    /// The whole environment of [`Session::command`].
    pub env: Environment,
    /// The words before and behind the text of the wrapper.
    prefix: [Vec<OsString>; 2],
    shell: OsString,
}

impl Session {
    /// `job` has the script's environment, directory and shell in its payload.
    pub(crate) fn new(job: &Job, payload: &crate::JobPayload, limit_mark: Option<u64>) -> Session {
        let mut env = parse(&payload.env);
        let shell = (!payload.shell.is_empty()).then(|| OsStr::from_bytes(&payload.shell).into());
        let shell =
            shell.or_else(|| env.get(OsStr::new("SHELL")).cloned()).unwrap_or_else(|| "/bin/sh".into());
        let marker = limit_mark.into_iter().flat_map(crate::mark::limit_command);
        let before = marker.map(OsString::from).chain(["/bin/sh", "-c"].map(OsString::from)).collect();
        let mut behind = vec![path_in_view(job, "").into(), OsStr::from_bytes(&payload.directory).into()];
        behind.extend(carry_past_shell(&mut env));
        let prefix = [before, behind];
        Session { node: job.slots.first().map_or(0, |first| first.node), env, prefix, shell }
    }

    /// The command line of the task that runs `command`, or the user's shell if that is empty.
    pub fn command(&self, command: &[OsString]) -> Vec<OsString> {
        self.wrap(WRAPPER, if command.is_empty() { std::slice::from_ref(&self.shell) } else { command })
    }

    /// The command line of a task that becomes `command`, which therefore gets the task's signals. It must call
    /// [`Session::end_job`], or else the job counts as cancelled.
    #[doc(hidden)]
    pub fn command_in_place(&self, command: &[OsString]) -> Vec<OsString> {
        self.wrap(r#"exec "$@""#, command)
    }

    /// Ends the caller's job with this exit code.
    #[doc(hidden)]
    pub fn end_job(number: u64, code: u8) -> std::io::Result<()> {
        std::fs::write(path_in_view(&Job { number, ..Job::default() }, FIFOS[1]), format!("{code}\n"))
    }

    fn wrap(&self, rest: &str, command: &[OsString]) -> Vec<OsString> {
        [&self.prefix[0][..], &[[ATTACH, rest].concat().into()], &self.prefix[1], command].concat()
    }
}
