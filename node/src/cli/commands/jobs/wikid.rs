//! `ssi wikid`: lets Maui schedule the cluster's batch queue.

use crate::cli::commands::CommandResult;
use crate::{Error, say, sys};
use admin::SocketPaths;
use clap::Args;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::Path;

/// Serve Maui's WIKI protocol, so that Maui schedules the batch queue.
#[derive(Debug, Args)]
#[command(
    after_help = "From its first start, queued jobs wait for Maui, also while wikid is not running. --release undoes that."
)]
pub struct Wikid {
    /// Where to listen.
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:7321")]
    listen: SocketAddr,
    /// The number that Maui was built with (--with-key), for AUTHTYPE=CHECKSUM.
    #[arg(long, env = "SSI_WIKI_KEY", hide_env_values = true)]
    key: Option<u32>,
    /// The user that Maui runs as, if not root.
    #[arg(long, value_parser = |name: &str| sys::user_id(name).ok_or("no such user"))]
    user: Option<u32>,
    /// Accept connections from this other machine. Every user there can then control all jobs.
    #[arg(long, value_name = "ADDRESS")]
    trust: Vec<IpAddr>,
    /// Let the queue start jobs in order again, and exit.
    #[arg(long)]
    release: bool,
}

impl Wikid {
    /// Serves the Wiki protocol until the process is killed.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let sockets = SocketPaths::find(dir)?;
        let set_external = |external| {
            batch::Client::connect(&sockets.admin_socket())
                .and_then(|mut queue| queue.set_external_scheduler(external))
                .map_err(Error::from)
        };
        if self.release {
            return set_external(false).map(|()| 0);
        }
        let listener =
            TcpListener::bind(self.listen).map_err(Error::step(format!("listen on {}", self.listen)))?;
        set_external(true)?;
        say!("listening on {}", listener.local_addr().unwrap_or(self.listen))?;
        let Wikid { key, user, trust: trusted, .. } = self;
        batch::wiki::Server {
            place: sockets,
            key,
            user,
            trusted,
            user_name: sys::user_name,
            group_name: sys::group_name,
        }
        .run(&listener);
        Ok(0)
    }
}
