//! Start-up errors of `ssi-init`. Once it runs, it logs errors and continues.

use std::io;

/// Why the view (the node's namespaces) could not be made or `ssi-init` could not start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configuration that was handed over is unusable.
    #[error("ssi-init: bad configuration: {0}")]
    Config(String),
    /// A required step of building the node view failed.
    #[error("ssi-init: cannot make the view: {step}: {source}{advice}")]
    View {
        /// The step that failed.
        step: String,
        /// The underlying error.
        source: io::Error,
        /// What the user can do; empty if nothing is known.
        advice: &'static str,
    },
    /// The filter that traps foreign pids could not be installed.
    #[error(
        "ssi-init: cannot install the system call filter: {0}; it needs CAP_SYS_ADMIN in its user namespace, a \
         kernel with CONFIG_SECCOMP_FILTER, and no other user-notification filter above it (as container \
         runtimes install)"
    )]
    Filter(io::Error),
    /// Another start-up step failed.
    #[error("ssi-init: {what}: {source}")]
    Start {
        /// The step that failed.
        what: String,
        /// The underlying error.
        source: io::Error,
    },
}
