//! A local cluster that xtask starts and stops.
//!
//! Invariant: dropping a `Cluster` stops it, even after a failed start, unless `Cluster::keep` was called.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::time::Duration;

use crate::error::Error;
use crate::leftovers::{self, ClusterFootprint};
use crate::run::{Cmd, Output, RunningCmd};
use crate::sys::{self, Signal, SignalTarget};

const UP_TIMEOUT: Duration = Duration::from_secs(60);
const DOWN_TIMEOUT: Duration = Duration::from_secs(30);
/// A command may run a whole MPI job. Only a hung one takes this long, even on a slow machine.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);

/// A running local cluster, stopped on drop.
pub struct Cluster {
    ssi: PathBuf,
    dir: PathBuf,
    nodes: u32,
    stop_on_drop: bool,
}

/// One row of `ssi nodes`.
#[derive(Debug, PartialEq, Eq)]
pub struct NodeRow {
    pub id: u32,
    pub name: String,
    pub state: String,
    /// The cores that the node offers.
    pub cpus: u32,
}

impl Cluster {
    /// Starts a cluster; returns when all its nodes are UP.
    pub fn up(ssi: PathBuf, dir: PathBuf, nodes: u32) -> Result<Self, Error> {
        Self::up_with(ssi, dir, nodes, &[])
    }

    /// As [`Cluster::up`], with further flags of `ssi cluster up`.
    pub fn up_with(ssi: PathBuf, dir: PathBuf, nodes: u32, flags: &[&str]) -> Result<Self, Error> {
        if dir.exists() {
            return Err(Error::check(
                "the directory of the cluster must not exist yet",
                dir.display().to_string(),
            ));
        }
        let cluster = Self { ssi, dir, nodes, stop_on_drop: true };
        let count = nodes.to_string();
        cluster
            .ssi(["cluster", "up", "--nodes", &count, "--dir"])
            .args([&cluster.dir])
            .args(flags)
            .timeout(UP_TIMEOUT)
            .checked()?;
        Ok(cluster)
    }

    /// Records the cluster's resources, to check for leaks after it stops.
    pub fn footprint(&self) -> ClusterFootprint {
        ClusterFootprint::of(&self.ssi, &self.dir)
    }

    /// The pid of `ssi-local`, whose network has the cluster's bridge.
    pub fn pid(&self) -> Result<u64, Error> {
        let text =
            std::fs::read_to_string(self.dir.join("cluster.json")).map_err(Error::io("read cluster.json"))?;
        let pid = serde_json::from_str::<serde_json::Value>(&text).unwrap_or_default()["pid"].as_u64();
        pid.ok_or_else(|| Error::check("cluster.json must have a pid", text))
    }

    /// The number of nodes at start.
    pub fn nodes(&self) -> u32 {
        self.nodes
    }

    fn ssi<W: AsRef<OsStr>>(&self, args: impl IntoIterator<Item = W>) -> Cmd {
        Cmd::new([&self.ssi]).args(args).isolated()
    }

    fn shell(&self, node: u32, args: &[&str]) -> Cmd {
        let node = node.to_string();
        self.ssi(["shell", "--node", &node, "--"]).args(args).env("SSI_DIR", &self.dir)
    }

    /// Runs a command on a node, under `ssi shell`. A non-zero exit status is an error.
    pub fn run_on(&self, node: u32, args: &[&str]) -> Result<Output, Error> {
        self.shell(node, args).timeout(COMMAND_TIMEOUT).checked()
    }

    /// Runs a command on a node, and returns its trimmed standard output.
    pub fn stdout_of(&self, node: u32, args: &[&str]) -> Result<String, Error> {
        Ok(self.run_on(node, args)?.text().trim().to_owned())
    }

    /// Starts a command on a node in the background.
    pub fn start(&self, node: u32, args: &[&str]) -> Result<RunningCmd, Error> {
        self.shell(node, args).start()
    }

    /// The output of `ssi nodes`, and its parsed rows.
    pub fn table(&self) -> Result<(String, Vec<NodeRow>), Error> {
        let text = self.ssi(["nodes"]).env("SSI_DIR", &self.dir).checked()?.text();
        match node_rows(&text) {
            Some(rows) => Ok((text, rows)),
            None => Err(Error::check("`ssi nodes` must print a table with ID, NAME, STATE and CPUS", text)),
        }
    }

    /// Kills all processes of a node.
    pub fn kill_node(&self, node: u32) -> Result<(), Error> {
        let pids = leftovers::of_node(&self.ssi, &self.dir, node);
        pids.iter().for_each(|pid| sys::send(SignalTarget::Process(*pid), Signal::Kill));
        if pids.is_empty() {
            Err(Error::check(format!("node {node} must be running"), String::new()))
        } else {
            Ok(())
        }
    }

    /// Stops the cluster.
    pub fn down(&mut self) -> Result<(), Error> {
        self.stop_on_drop = false;
        let run = self.ssi(["cluster", "down", "--dir"]).args([&self.dir]);
        run.timeout(DOWN_TIMEOUT).uninterruptible().checked().map(|_| ())
    }

    /// Leaves the cluster running, and returns the commands that enter and stop it.
    pub fn keep(mut self) -> String {
        self.stop_on_drop = false;
        let (ssi, dir) = (self.ssi.display(), self.dir.display());
        format!(
            "    enter it:  SSI_DIR={dir} {ssi} shell --node 2\n    end it:    {ssi} cluster down --dir {dir}"
        )
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if !self.stop_on_drop {
            return;
        }
        if let Err(error) = self.down() {
            eprintln!("xtask: {error}");
        }
        // `cluster down` itself may be broken, so remove any remains by force.
        leftovers::remove_by_force(&self.ssi, &self.dir);
    }
}

/// The rows of a table whose header names the columns.
fn node_rows(text: &str) -> Option<Vec<NodeRow>> {
    let mut lines = text.lines().skip_while(|line| !line.split_whitespace().any(|word| word == "STATE"));
    let header: Vec<&str> = lines.next()?.split_whitespace().collect();
    let column = |name: &str| header.iter().position(|word| *word == name);
    let (id, name, state, cpus) = (column("ID")?, column("NAME")?, column("STATE")?, column("CPUS")?);
    let row = |line: &str| {
        let cells: Vec<&str> = line.split_whitespace().collect();
        Some(NodeRow {
            id: cells.get(id)?.parse().ok()?,
            name: (*cells.get(name)?).to_owned(),
            state: (*cells.get(state)?).to_owned(),
            cpus: cells.get(cpus)?.parse().ok()?,
        })
    };
    lines.filter(|line| !line.trim().is_empty()).map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_of_nodes_is_read_by_its_header() {
        let text = "cluster ssi  epoch 3  master 1\nID  NAME   STATE  ADDRESS        CPUS\n\
                    1   node1  UP     10.0.0.1:7100  2\n2   node2  DOWN   10.0.0.2:7100  4\n";
        let rows = node_rows(text).unwrap();
        assert_eq!(rows[1], NodeRow { id: 2, name: "node2".into(), state: "DOWN".into(), cpus: 4 });
        assert_eq!(rows.len(), 2);
    }

    #[test]
    fn another_text_is_no_table() {
        assert_eq!(node_rows("error: no daemon\n"), None);
        assert_eq!(node_rows("ID NAME STATE CPUS\nx y\n"), None);
    }

    #[test]
    fn a_directory_that_exists_is_refused() {
        assert!(Cluster::up("/bin/true".into(), std::env::temp_dir(), 3).is_err());
    }
}
