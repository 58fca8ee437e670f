//! `ssi monitor`: serves Prometheus metrics and a status page.

use super::CommandResult;
use crate::{Error, say};
use admin::SocketPaths;
use clap::Args;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::time::Duration;

const INTERVALS: std::ops::RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(3_600);

/// Serve Prometheus metrics at /metrics and a status page at /.
#[derive(Debug, Args)]
#[command(
    after_help = "There is no login: anyone who can connect sees the jobs that you can see, which for root is all jobs."
)]
pub struct Monitor {
    /// Where to listen.
    #[arg(long, env = "SSI_MONITOR_LISTEN", value_name = "ADDRESS:PORT", default_value = "127.0.0.1:7190")]
    listen: SocketAddr,
    /// The time between samples, 100ms to 1h.
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = interval)]
    interval: Duration,
}

fn interval(text: &str) -> Result<Duration, &'static str> {
    let time = humantime::parse_duration(text).ok().filter(|time| INTERVALS.contains(time));
    time.ok_or("expected a time from 100ms to 1h, such as 5s")
}

impl Monitor {
    /// Serves HTTP until the process is killed.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let sockets = SocketPaths::find(dir)?;
        let listener =
            TcpListener::bind(self.listen).map_err(Error::step(format!("listen on {}", self.listen)))?;
        say!("listening on http://{}/", listener.local_addr().unwrap_or(self.listen))?;
        crate::monitor::serve(sockets, listener, self.interval).map(|()| 0)
    }
}
