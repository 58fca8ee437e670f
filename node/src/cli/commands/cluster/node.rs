//! `ssi node`: joins a machine to a cluster, and starts, stops and administers its node.

use super::NodeOptions;
use super::members::{Describe, NodeArg, Rename, drain};
use crate::cli::commands::CommandResult;
use crate::config::{StateDir, read_key};
use crate::error::{LocalError, SetupError, UsageError};
use crate::setup;
use crate::setup::doctor::{self, CheckStatus, host};
use crate::supervisor::Supervisor;
use crate::{Error, say};
use admin::SocketPaths;
use clap::{Args, Subcommand};
use membership::token::Token;
use std::io::Read;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

#[doc(hidden)]
pub use crate::compat::commands_node::*;

/// How long joining may take.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for joining with a token, which lists several members, of which some may be down.
const TOKEN_JOIN_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum bytes of standard input that are read for a token.
const INPUT_BYTES_MAX: u64 = 4_096;

/// The subcommands of `ssi node`.
#[derive(Debug, Subcommand)]
pub enum Node {
    /// Make this machine a member of a cluster (start it with `ssi node start`).
    Join(Box<Join>),
    /// Run this machine's node in the foreground until it is stopped.
    Start,
    /// Move this machine's services away, kill its node's processes, unmount its volumes and stop it.
    Stop {
        /// On a terminal, stop it although the other nodes need it for their files, volumes or services.
        #[arg(long)]
        force: bool,
    },
    /// Tell whether the filesystem stays available without a node.
    OkToStop(crate::cli::commands::fs::OkToStop),
    /// Restart the two daemons from the installed binary; running jobs continue.
    Reload,
    /// Stop placing new work on a node, and move its services away; other work continues.
    Drain(super::drain::Drain),
    /// Resume placing work on a drained node.
    Undrain(NodeArg),
    /// Rename a node; its number does not change.
    Rename(Rename),
    /// Set properties of a node: KEY=VALUE.
    Describe(Describe),
}

/// Arguments of `ssi node join`.
#[derive(Debug, Args)]
pub struct Join {
    /// Address and port of a node that is UP; not used with --token.
    #[arg(required_unless_present = "token", requires = "key")]
    seed: Option<SocketAddr>,
    /// Join token from `ssi addnode`; "-" reads it from standard input, hidden from other users.
    #[arg(long, conflicts_with_all = ["seed", "key", "cluster"])]
    token: Option<String>,
    /// File with the cluster key.
    #[arg(long, requires = "seed")]
    key: Option<PathBuf>,
    /// The cluster's name.
    #[arg(long, default_value = "ssi")]
    cluster: String,
    #[command(flatten)]
    machine: NodeOptions,
}

/// Parses the token, reading it from standard input for `-`.
fn token(given: &str) -> Result<Token, Error> {
    let mut text = given.to_owned();
    if given == "-" {
        text.clear();
        let mut input = std::io::stdin().take(INPUT_BYTES_MAX);
        input.read_to_string(&mut text).map_err(Error::step("read the token"))?;
    }
    Token::parse(&text).map_err(Error::from)
}

impl Join {
    /// Joins the cluster and returns the node's number.
    fn run(self, state: &StateDir) -> Result<u32, Error> {
        let config = |cluster: &str| self.machine.config(cluster, 1, crate::config::PID_REGION);
        if let Some(given) = &self.token {
            let token = token(given)?;
            return setup::join_with_token(
                state,
                config(&token.cluster),
                Vec::new(),
                &token,
                TOKEN_JOIN_TIMEOUT,
            );
        }
        let (Some(seed), Some(key)) = (self.seed, &self.key) else {
            return Err(UsageError::NoTokenOrKey.into());
        };
        setup::become_member(state, config(&self.cluster), seed, &read_key(key)?, JOIN_TIMEOUT)
    }
}

fn require_node(state: &StateDir) -> Result<(), Error> {
    if matches!(state.config_file().try_exists(), Ok(false)) {
        return Err(SetupError::NotNode { file: state.config_file() }.into());
    }
    Ok(())
}

/// Fails if `state` is no node, and other commands would take `dir` for a whole local cluster.
fn refuse_local_cluster(state: &StateDir, dir: Option<&Path>, command: &'static str) -> Result<(), Error> {
    let dir = dir.map_or_else(admin::default_local_dir, Path::to_path_buf);
    if !state.config_file().exists() && StateDir(dir.join("node1")).is_local() {
        return Err(LocalError::NoNodeNamed { dir, command }.into());
    }
    Ok(())
}

/// Prints the problems that `ssi doctor` would find, and runs the node.
fn start(state: StateDir) -> Result<(), Error> {
    require_node(&state)?;
    let config = state.load()?;
    let supervisor = Supervisor::new(state.clone())?;
    pm::cgroup::claim_origin();
    let address = host::address(config.address);
    let is_reachable = address.status == CheckStatus::Ok;
    doctor::warn(&[host::essentials(), vec![address]].concat());
    // Probing takes seconds if a port is blocked, so a child does it. The supervisor reaps it.
    if let Some(ssi) = std::env::current_exe().ok().filter(|_| is_reachable) {
        let mut doctor = Command::new(ssi);
        doctor
            .args(["doctor", "--startup", "--dir"])
            .arg(&state.0)
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        let _ = doctor.spawn();
    }
    supervisor.run()
}

impl Node {
    /// Runs the subcommand.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let state = StateDir::chosen(dir)?;
        // A node view shows neither its state directory nor its daemons' processes, only their sockets.
        let enclosing_view = SocketPaths::find(dir).ok().filter(|sockets| sockets.in_view);
        match self {
            Node::Join(join) => {
                join.machine.check(true)?;
                super::note_unused_watchdog(&join.machine)?;
                let id = join.run(&state)?;
                crate::cli::commands::doctor::warn_of_network(&state, id);
                say!("this machine is node {id}; start it: ssi node start --dir {}", state.0.display())?;
            }
            Node::Start => start(state)?,
            Node::Reload if enclosing_view.is_some() => return Err(UsageError::ReloadInView.into()),
            Node::Reload => {
                refuse_local_cluster(&state, dir, "reload")?;
                require_node(&state)?;
                crate::supervisor::reload(&state)?;
            }
            Node::OkToStop(question) => return question.run(&SocketPaths::find(dir)?),
            Node::Stop { force } => {
                if enclosing_view.is_none() {
                    refuse_local_cluster(&state, dir, "stop")?;
                }
                let sockets = enclosing_view
                    .unwrap_or_else(|| SocketPaths { run_dir: state.run_dir(), in_view: false });
                super::stop::run(&state, &sockets, force)?;
            }
            Node::Drain(drain) => return drain.run(dir),
            Node::Undrain(named) => return drain(&named, false, dir),
            Node::Rename(rename) => return rename.run(dir),
            Node::Describe(describe) => return describe.run(dir),
        }
        Ok(0)
    }
}
