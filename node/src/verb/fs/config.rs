//! `ssi fs config`.

use super::survey::administer;
use crate::verb::{Outcome, print_json};
use crate::{Error, say};
use admin::Place;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, value_parser};
use lustre_like_fs::admin::{COPIES_MAX, Call, Settings};

#[derive(Debug, Args)]
pub struct Config {
    /// Copies of the data of all files, old and new, that have no number of their own.
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=i64::from(COPIES_MAX)))]
    copies: Option<u32>,
    /// Nodes with a copy of the metadata, which include small files. A majority of them must be UP.
    #[arg(long, value_name = "N", value_parser = PossibleValuesParser::new(["1", "3", "5", "7"]).try_map(|n| n.parse::<u32>()))]
    metadata_copies: Option<u32>,
    /// The bound on rebuilding copies, for the whole cluster.
    #[arg(long, value_name = "MIB_PER_SECOND", value_parser = value_parser!(u32).range(1..))]
    rebuild_rate: Option<u32>,
    /// How long a store may be out of service before its copies are rebuilt on other nodes.
    #[arg(long, value_name = "SECONDS")]
    rebuild_delay: Option<u32>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Config {
    pub fn run(self, place: &Place) -> Outcome {
        let Config { copies, metadata_copies, rebuild_rate, rebuild_delay, json } = self;
        let changes =
            Settings { copies, metadata_copies, rebuild_mib_s: rebuild_rate, rebuild_delay_s: rebuild_delay };
        let call = if changes == Settings::default() { Call::Overview(()) } else { Call::Configure(changes) };
        let settings = administer(place, call)?.overview.settings;
        if json {
            return print_json(&serde_json::to_value(settings).map_err(Error::said)?);
        }
        say!("copies           {}", settings.copies())?;
        say!("metadata copies  {}", settings.metadata_copies())?;
        say!("rebuild rate     {} MiB/s", settings.rebuild_mib_s())?;
        say!("rebuild delay    {} s", settings.rebuild_delay_s())?;
        Ok(0)
    }
}
