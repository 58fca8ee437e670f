//! A mounted filesystem on some node, and worker processes that start on it at the same moment.

use crate::Error;
use crate::areas::own_path;
use std::fmt;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// One node's mount of the filesystem that is measured.
pub struct ClientMount<'a> {
    /// Makes a command that runs its further arguments where the mount is visible.
    pub enter: Box<dyn Fn() -> Command + 'a>,
    pub mount: PathBuf,
}

/// A directory that is removed when this is dropped. It prints as its path relative to the mount.
pub struct ScratchDirectory<'a> {
    client: &'a ClientMount<'a>,
    number: u32,
}

impl ClientMount<'_> {
    /// /ssi in the view of the node with this state directory.
    pub fn in_view(state_dir: PathBuf) -> ClientMount<'static> {
        let enter = move || {
            let mut ssi = Command::new(ssi_tests::ssi_binary());
            ssi.arg("--dir").arg(&state_dir).args(["shell", "--"]);
            ssi
        };
        ClientMount { enter: Box::new(enter), mount: "/ssi".into() }
    }

    /// A command that runs `program` at the top of the mount.
    pub fn command(&self, program: &str) -> Command {
        let mut command = (self.enter)();
        command.args(["env", "-C"]).arg(&self.mount).arg(program).stdin(Stdio::null());
        command
    }

    /// Runs a script at the top of the mount.
    pub fn shell(&self, script: &str) -> Result<(), Error> {
        let ran = self.command("sh").args(["-ec", script]).output()?;
        match ran.status.success() {
            true => Ok(()),
            false => Err(format!("{script}: {}", String::from_utf8_lossy(&ran.stderr)).into()),
        }
    }

    /// A new, empty directory.
    pub fn scratch(&self) -> Result<ScratchDirectory<'_>, Error> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let dir = ScratchDirectory { client: self, number: NEXT.fetch_add(1, Relaxed) };
        self.shell(&format!("mkdir {dir}"))?;
        Ok(dir)
    }
}

impl fmt::Display for ScratchDirectory<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "bench-{}-{}", std::process::id(), self.number)
    }
}

impl Drop for ScratchDirectory<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.client.shell(&format!("rm -r {self}")) {
            eprintln!("ssi-benches: {error}");
        }
    }
}

/// Runs one [worker](super::worker) for each task, all at once, and returns the numbers that each printed.
pub fn run_workers(tasks: &[(&ClientMount, String)]) -> Result<Vec<Vec<f64>>, Error> {
    let mut workers = Vec::new();
    for (client, task) in tasks {
        let mut command = client.command(&own_path()?);
        command.arg("fs-worker").args(task.split(' ')).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn()?;
        let mut lines = BufReader::new(child.stdout.take().ok_or("no pipe")?).lines();
        lines.next().ok_or_else(|| format!("{task}: the worker did not start"))??;
        workers.push((child, lines, task));
    }
    workers.iter_mut().for_each(|(child, ..)| drop(child.stdin.take()));
    let mut results = Vec::new();
    for (mut child, mut lines, task) in workers {
        child.wait()?;
        let line = lines.next().ok_or_else(|| format!("{task}: the worker failed"))??;
        results.push(line.split(' ').map(str::parse).collect::<Result<_, _>>()?);
    }
    Ok(results)
}

/// `amount` divided by the time from the first worker's start to the last one's end.
pub fn per_second(amount: u64, tasks: &[(&ClientMount, String)]) -> Result<f64, Error> {
    let times = ssi_benches::MedianAndRange::of(&run_workers(tasks)?.concat()).ok_or("no worker")?;
    Ok(amount as f64 / (times.greatest - times.least))
}

/// As [`per_second`], for bytes, in MiB/s.
pub fn mib_per_second(bytes: u64, tasks: &[(&ClientMount, String)]) -> Result<f64, Error> {
    Ok(per_second(bytes, tasks)? / super::MIB as f64)
}
