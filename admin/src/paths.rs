//! Locates the local node's sockets, from inside a node view or from the host.

use crate::client::{Client, REPLY_TIMEOUT};
use crate::error::Error;
use crate::wire::{RequestKind, Response};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// SSI's runtime directory inside a node view.
const VIEW_DIR: &str = "/run/ssi";
/// The environment variable that names a local cluster or a node's state directory.
const DIR_VARIABLE: &str = "SSI_DIR";
/// The lock manager's socket in the run directory, which programs in the view look for.
pub const LOCK_SOCKET: &str = "dlm.sock";

/// Where a machine keeps its node's state.
pub fn default_state_dir() -> PathBuf {
    PathBuf::from("/var/lib/ssi")
}

/// The default state directory of a local cluster; one for each user.
pub fn default_local_dir() -> PathBuf {
    PathBuf::from(format!("/tmp/ssi-{}", rustix::process::geteuid().as_raw()))
}

/// The location of a node's sockets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SocketPaths {
    /// The run directory of the node.
    pub run_dir: PathBuf,
    /// True inside a node view.
    pub in_view: bool,
}

impl SocketPaths {
    /// Finds the node in `dir`, a local cluster or a state directory. Without `dir`: the current node view, the user's local
    /// cluster, or the machine's node.
    ///
    /// # Errors
    /// [`Error::NoNode`].
    pub fn find(dir: Option<&Path>) -> Result<SocketPaths, Error> {
        let view = Path::new(VIEW_DIR);
        let in_view = view.join("localproc").exists();
        if let (true, None) = (in_view, dir) {
            return Ok(SocketPaths { run_dir: view.join("admin"), in_view });
        }
        let named = dir.map_or_else(default_local_dir, Path::to_path_buf);
        // Fall back to the machine's own node only if the caller named no directory.
        let machine = dir.is_none().then(default_state_dir);
        for state in [named.clone(), named.join("node1")].into_iter().chain(machine) {
            if state.join("node.toml").exists() {
                return Ok(SocketPaths { run_dir: state.join("run"), in_view: false });
            }
        }
        Err(Error::NoNode(named))
    }

    /// The sockets of node `number`, if `find(dir)` finds a local cluster that has such a node.
    pub fn of_node(dir: Option<&Path>, number: u32) -> Option<SocketPaths> {
        let found = SocketPaths::find(dir).ok().filter(|place| !place.in_view)?;
        let state = found.run_dir.parent()?.with_file_name(format!("node{number}"));
        state.join("node.toml").exists().then(|| SocketPaths { run_dir: state.join("run"), in_view: false })
    }

    /// As `find`, with the directory from `SSI_DIR`. An empty value counts as unset.
    ///
    /// # Errors
    /// [`Error::NoNode`].
    pub fn from_environment() -> Result<SocketPaths, Error> {
        let named = std::env::var_os(DIR_VARIABLE).filter(|name| !name.is_empty());
        SocketPaths::find(named.as_deref().map(Path::new))
    }

    /// The number of the node whose node view we are in, read without contacting a daemon.
    pub fn node(&self) -> Option<u32> {
        let written = self.in_view.then(|| std::fs::read_link(Path::new(VIEW_DIR).join("node")).ok())??;
        written.to_str()?.parse().ok()
    }

    /// The admin socket of `ssid`.
    pub fn admin_socket(&self) -> PathBuf {
        self.run_dir.join("admin.sock")
    }

    /// The admin socket of `ssid --data`.
    pub fn data_socket(&self) -> PathBuf {
        self.run_dir.join("data.sock")
    }

    /// The socket of the lock manager.
    pub fn lock_socket(&self) -> PathBuf {
        self.run_dir.join(LOCK_SOCKET)
    }

    /// Sends a request to `ssid`.
    ///
    /// # Errors
    /// No daemon responds, or it returns an error.
    pub fn ask(&self, request_kind: RequestKind) -> Result<Response, Error> {
        self.ask_within(request_kind, REPLY_TIMEOUT)
    }

    /// Sends a request to `ssid`, with the timeout `limit`.
    ///
    /// # Errors
    /// No daemon responds, or it returns an error.
    pub fn ask_within(&self, request_kind: RequestKind, limit: Duration) -> Result<Response, Error> {
        request_at(&self.admin_socket(), request_kind, limit)
    }

    /// Sends a request to `ssid --data`.
    ///
    /// # Errors
    /// No daemon responds, or it returns an error.
    pub fn ask_data(&self, request_kind: RequestKind) -> Result<Response, Error> {
        request_at(&self.data_socket(), request_kind, REPLY_TIMEOUT)
    }
}

fn request_at(socket: &Path, request_kind: RequestKind, limit: Duration) -> Result<Response, Error> {
    let again = (!request_kind.changes()).then(|| request_kind.clone());
    match (connect(socket)?.ask_within(request_kind, limit), again) {
        // The daemon exited before replying: repeat the read-only request with its successor.
        (Err(Error::Closed | Error::Broken(_)), Some(request_kind)) => {
            connect(socket)?.ask_within(request_kind, limit)
        }
        (result, _) => result,
    }
}

/// Connects, retrying when a signal interrupts.
fn connect(socket: &Path) -> Result<Client, Error> {
    loop {
        match Client::connect(socket) {
            Err(Error::Interrupted) => {}
            connected => return connected,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_named_directory_is_a_node_or_a_cluster_or_nothing() {
        let dir = tempfile::tempdir().unwrap();
        assert!(
            matches!(SocketPaths::find(Some(dir.path())), Err(Error::NoNode(named)) if named == dir.path())
        );
        let first = dir.path().join("node1");
        std::fs::create_dir(&first).unwrap();
        std::fs::write(first.join("node.toml"), "").unwrap();
        let found = SocketPaths::find(Some(dir.path())).unwrap();
        assert_eq!(found, SocketPaths { run_dir: first.join("run"), in_view: false });
        assert_eq!(SocketPaths::find(Some(&first)).unwrap(), found);
        assert_eq!(SocketPaths::of_node(Some(dir.path()), 1).as_ref(), Some(&found));
        assert_eq!(SocketPaths::of_node(Some(dir.path()), 2), None);
        assert_eq!(found.admin_socket(), first.join("run/admin.sock"));
    }
}
