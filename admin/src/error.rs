//! Errors of admin requests.

use crate::wire::ErrorKind;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// There is no node here.
    #[error("no cluster in {}: start one with `ssi cluster up`, or name it with --dir or SSI_DIR", .0.display())]
    NoNode(PathBuf),
    /// Cannot connect to the daemon.
    #[error("no ssid answers at {}: {source} (is the node started? `ssi node start`, `ssi cluster up`)", path.display())]
    NoDaemon {
        /// The admin socket.
        path: PathBuf,
        /// The connection error.
        source: io::Error,
    },
    /// The reply timed out.
    #[error(
        "ssid at {} has not answered for {} s: it is hung or stopped, and its node is STALLED; try another node (--dir)",
        path.display(), waited.as_secs()
    )]
    Silent {
        /// The admin socket.
        path: PathBuf,
        /// How long we waited.
        waited: Duration,
    },
    /// An I/O error on the connection.
    #[error("ask ssid: {0}")]
    Broken(#[source] io::Error),
    /// The daemon closed the connection before replying.
    #[error("ssid closed the connection before replying; try again")]
    Closed,
    /// The daemon sent a malformed frame.
    #[error("protocol error on the admin socket: {0}")]
    Frame(#[from] base::FrameError),
    /// The daemon refused the request.
    #[error("{text}")]
    Refused {
        /// The kind of refusal.
        why: ErrorKind,
        /// The message for the user.
        text: String,
    },
    /// A signal came while we waited.
    #[error("interrupted by a signal")]
    Interrupted,
    /// An invalid argument.
    #[error("{0}")]
    Invalid(String),
    /// The operation is not supported.
    #[error("{0}")]
    Unsupported(&'static str),
    /// There is no such transition (yet).
    #[error("there is no such transition")]
    NoTransition,
    /// Transitions that follow this position are no longer retained; query the membership again.
    #[error("the transitions after {0} are no longer kept; query the current membership again")]
    TooOld(u64),
}

impl Error {
    /// Which kind of refusal this is, if it is one.
    pub fn why(&self) -> Option<ErrorKind> {
        match self {
            Error::Refused { why, .. } => Some(*why),
            _ => None,
        }
    }
}
