//! `ssi fs config`.

use crate::cli::commands::{CommandResult, print_json};
use crate::client::files::survey::administer;
use crate::client::files::{WAITING, call, health};
use crate::say;
use admin::SocketPaths;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, value_parser};
use lustre_like_fs::admin::{COPIES_MAX, Call, Settings};
use lustre_like_fs::local as files;
use std::time::Duration;

const HEALTH_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Args)]
pub struct Config {
    /// Copies of the data of all files, old and new, that have no number of their own.
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=i64::from(COPIES_MAX)))]
    copies: Option<u32>,
    /// Nodes with a copy of the metadata, which include small files. A majority of them must be UP.
    #[arg(long, value_name = "N", value_parser = PossibleValuesParser::new(["1", "3", "5", "7"]).try_map(|n| n.parse::<u32>()))]
    metadata_copies: Option<u32>,
    /// The bound on rebuilding and scrubbing copies, for the whole cluster.
    #[arg(long, value_name = "MIB_PER_SECOND", value_parser = value_parser!(u32).range(1..))]
    rebuild_rate: Option<u32>,
    /// How long a store may be out of service before its copies are rebuilt on other nodes.
    #[arg(long, value_name = "SECONDS")]
    rebuild_delay: Option<u32>,
    /// How often all copies are read and repaired in the background, such as 7d or 12h; 0: never.
    #[arg(long, value_name = "TIME", value_parser = interval)]
    scrub_interval: Option<Duration>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Config {
    pub fn run(self, sockets: &SocketPaths) -> CommandResult {
        let Config { copies, metadata_copies, rebuild_rate, rebuild_delay, scrub_interval, json } = self;
        let changes =
            Settings { copies, metadata_copies, rebuild_mib_s: rebuild_rate, rebuild_delay_s: rebuild_delay };
        if let Some(interval) = scrub_interval {
            call(sockets, files::Call::SetScrubInterval(interval.as_secs()), WAITING)?;
        }
        let call = if changes == Settings::default() { Call::Overview(()) } else { Call::Configure(changes) };
        let settings = administer(sockets, call)?.overview.settings;
        let health = health(sockets, HEALTH_TIMEOUT)?;
        let scrub_s = (health.format != 0).then_some(health.scrub.interval_s);
        if json {
            let mut all = serde_json::to_value(settings)?;
            all["scrub_interval_s"] = scrub_s.into();
            return print_json(&all);
        }
        say!("copies           {}", settings.copies())?;
        say!("metadata copies  {}", settings.metadata_copies())?;
        say!("rebuild rate     {} MiB/s", settings.rebuild_mib_s())?;
        say!("rebuild delay    {} s", settings.rebuild_delay_s())?;
        match scrub_s {
            None => {}
            Some(0) => say!("scrub interval   never")?,
            Some(seconds) => {
                say!("scrub interval   {}", humantime::format_duration(Duration::from_secs(seconds)))?
            }
        }
        Ok(0)
    }
}

fn interval(text: &str) -> Result<Duration, String> {
    let interval = if text == "0" {
        Duration::ZERO
    } else {
        humantime::parse_duration(text).map_err(|error| error.to_string())?
    };
    if interval.subsec_nanos() == 0 { Ok(interval) } else { Err("it must be whole seconds".into()) }
}
