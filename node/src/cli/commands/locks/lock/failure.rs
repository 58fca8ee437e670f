//! Failures of `ssi lock` and their exit codes, from sysexits(3) as in flock(1).
//!
//! Invariant: none of them uses 1, the default of `-E`: a lock conflict is not a failure.

use dlm::client::status;

/// Invalid command line (EX_USAGE).
pub const USAGE: u8 = 64;
/// The named lock or lockspace does not exist (EX_NOINPUT).
pub const NOT_FOUND: u8 = 66;
/// The command cannot be run, or the lock manager is unavailable (EX_UNAVAILABLE).
pub const UNAVAILABLE: u8 = 69;
/// Any other error (EX_SOFTWARE).
const SOFTWARE: u8 = 70;
/// A system error, or a limit is reached (EX_OSERR).
pub const SYSTEM: u8 = 71;
/// The lock was lost while its command ran (EX_IOERR).
pub const LOST: u8 = 74;
/// Permission denied (EX_NOPERM).
const NOT_PERMITTED: u8 = 77;

/// An error message with its exit code.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExitError {
    pub code: u8,
    /// The error message: the failure, its cause and the remedy.
    pub message: String,
}

impl ExitError {
    pub fn new(code: u8, words: impl std::fmt::Display) -> ExitError {
        ExitError { code, message: words.to_string() }
    }

    /// The lock manager refused a request about `what` with `status`.
    pub fn of_status(what: &str, status: u32) -> ExitError {
        let code = match status {
            status::NOT_FOUND => NOT_FOUND,
            status::NOT_PERMITTED | status::NO_ACCESS => NOT_PERMITTED,
            status::DISCONNECTED | status::LOCKSPACE_REMOVED | status::NO_QUORUM | status::TIMED_OUT => {
                UNAVAILABLE
            }
            status::LIMIT_REACHED | status::NOT_PERSISTED => SYSTEM,
            _ => SOFTWARE,
        };
        ExitError::new(code, format!("{what}: {}", status::describe(status)))
    }

    /// A call about `what` has failed.
    pub fn of_call(what: &str, error: dlm::Error) -> ExitError {
        match error {
            dlm::Error::Refused { status } => ExitError::of_status(what, status),
            error => ExitError::new(UNAVAILABLE, error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_failure_is_taken_for_a_busy_lock() {
        for status in 1..200 {
            let failure = ExitError::of_status("lockspace s on node 3", status);
            assert!((USAGE..78).contains(&failure.code), "{failure:?}");
            assert!(failure.message.starts_with("lockspace s on node 3: "));
        }
        let code = |status| ExitError::of_status("x", status).code;
        assert_eq!(
            [code(status::NO_ACCESS), code(status::NO_QUORUM), code(status::LIMIT_REACHED)],
            [77, 69, 71]
        );
    }
}
