//! The commands' side.

use crate::Program;
use crate::wire::{HALT_SERVICE, Operation, Reply, Request, SERVICE};
use base::NodeId;
use std::io;
use std::path::Path;

pub use crate::task::Error as ProbeError;

/// Looks for a program as execvp(3) does. The arguments are the directory, the program and the search path.
/// A directory with the mode of a [cover](pm::cover) passes, because the start explains that failure.
const PROBE: &str = r#"cd -- "$1" 2>/dev/null || { [ -u "$1" ] && [ -k "$1" ] && exit; printf 'cannot enter the directory %s' "$1"; exit 1; }
case $2 in */*) [ -f "$2" ] && [ -x "$2" ] && exit; printf '%s is not an executable file' "$2"; exit 1; esac
set -f; IFS=:
for directory in $3; do [ -f "$directory/$2" ] && [ -x "$directory/$2" ] && exit; done
printf 'there is no program %s in %s; give its full path' "$2" "$3"; exit 1"#;

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The daemon is not there.
    #[error("no reply from this node's ssid: {0}")]
    Connection(#[from] io::Error),
    /// The daemon's reason.
    #[error("{0}")]
    Refused(String),
}

/// A connection to a node's `ssid`.
#[derive(Debug)]
pub struct Client(base::Client);

impl Client {
    /// Connects to the admin socket.
    ///
    /// # Errors
    /// No daemon listens there.
    pub fn open(socket: &Path) -> Result<Client, Error> {
        Ok(Client(base::Client::open(socket, SERVICE)?))
    }

    /// Tells the services of all nodes to stop, in the order of `--after`. They stay off while the connection lasts.
    ///
    /// # Errors
    /// See [`Error`]. A daemon of an older release refuses.
    pub fn halt_all(socket: &Path) -> Result<Client, Error> {
        let mut client = Client(base::Client::open(socket, HALT_SERVICE)?);
        client.call(Operation::Leave(())).map(|_| client)
    }

    /// Sends one request.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn call(&mut self, operation: Operation) -> Result<Reply, Error> {
        let reply: Reply = self.0.call(&Request { operation: Some(operation) })?;
        if reply.error.is_empty() { Ok(reply) } else { Err(Error::Refused(reply.error)) }
    }
}

/// Checks that the calling user finds the program and its directory on `node`, unless they are on its volumes.
///
/// # Errors
/// What is missing, or why the node cannot tell.
pub fn probe(socket: &Path, node: NodeId, program: &Program) -> Result<(), ProbeError> {
    let (mounts, executable) = (program.mounts(), program.executable());
    let is_on_volume = |path: &str| {
        mounts.iter().any(|(directory, _)| Path::new(&program.directory).join(path).starts_with(directory))
    };
    let is_hidden = match executable.contains('/') {
        true => is_on_volume(&executable),
        false => program.search_path().split(':').any(is_on_volume),
    };
    let directory = if is_on_volume(".") { "/" } else { &program.directory };
    let executable = if is_hidden { "/bin/sh" } else { &executable };
    let command = ["/bin/sh", "-c", PROBE, "sh", directory, executable, program.search_path()];
    crate::task::run(socket, node, &command, None)
}
