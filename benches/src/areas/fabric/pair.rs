//! Runs a `fabric-worker` server and client for one block.
//!
//! Invariant: both have exited when the block ends, also after an error, so no worker polls while the peer is measured.

use crate::Error;
use crate::areas::own_path;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use tempfile::TempDir;

/// Starts both workers with these space-separated arguments, and returns the client's result.
pub fn measure(server: &str, client: &str) -> Result<f64, Error> {
    let mut server = Worker::start(&format!("{server} serve"))?;
    let address_and_key = server.line()?;
    Ok(Worker::start(&format!("{client} {address_and_key}"))?.line()?.parse()?)
}

/// A worker process of the fabric benchmarks, killed on drop.
struct Worker {
    args: String,
    child: Child,
    /// Its working directory, where the shared-memory provider keeps its files.
    _dir: TempDir,
}

impl Worker {
    fn start(args: &str) -> Result<Worker, Error> {
        let dir = tempfile::tempdir()?;
        let mut command = Command::new(own_path()?);
        command.arg("fabric-worker").args(args.split_whitespace()).current_dir(dir.path());
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        Ok(Worker { args: args.to_owned(), child, _dir: dir })
    }

    /// Reads the one line that the worker prints.
    fn line(&mut self) -> Result<String, Error> {
        let output = self.child.stdout.as_mut().ok_or("the worker has no output")?;
        let line = BufReader::new(output).lines().next().transpose()?;
        line.ok_or_else(|| format!("fabric-worker {} failed", self.args).into())
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // The worker may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
