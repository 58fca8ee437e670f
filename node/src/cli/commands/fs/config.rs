//! `ssi fs config`.

use crate::cli::commands::{CommandResult, find_node, print_json};
use crate::client::files::stores::request;
use crate::client::files::survey::administer;
use crate::client::files::{WAITING, call, explained, health, try_call};
use crate::client::view;
use crate::error::FilesError;
use crate::{Error, say};
use admin::SocketPaths;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, value_parser};
use lustre_like_fs::admin::{COPIES_MAX, Call, Settings};
use lustre_like_fs::local::{self as files, NodeList, StorageChanges, StoresCall};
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
    /// The nodes that should hold the metadata, separated by commas; `auto`: the cluster's voters.
    #[arg(long, value_name = "NODES", value_delimiter = ',')]
    metadata_nodes: Option<Vec<String>>,
    /// The bound on rebuilding and scrubbing copies, for each disk.
    #[arg(long, value_name = "MIB_PER_SECOND", value_parser = value_parser!(u32).range(1..))]
    store_rebuild_rate: Option<u32>,
    /// A further bound on rebuilding and scrubbing copies, for the whole cluster; 0: none.
    #[arg(long, value_name = "MIB_PER_SECOND")]
    rebuild_rate: Option<u32>,
    /// How long a store may be out of service before its copies are rebuilt on other nodes.
    #[arg(long, value_name = "SECONDS")]
    rebuild_delay: Option<u32>,
    /// How often all copies are read and repaired in the background, such as 7d or 12h; 0: never.
    #[arg(long, value_name = "TIME", value_parser = interval)]
    scrub_interval: Option<Duration>,
    /// How long removed and replaced files stay in the trash, such as 1d; 0: there is no trash, and what it has is
    /// discarded.
    #[arg(long, value_name = "TIME", value_parser = interval)]
    trash: Option<Duration>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Config {
    pub fn run(self, sockets: &SocketPaths) -> CommandResult {
        let Config { copies, metadata_copies, rebuild_rate, rebuild_delay, scrub_interval, json, .. } = self;
        let rebuild_mib_s = rebuild_rate.filter(|rate| *rate > 0);
        let changes = Settings { copies, metadata_copies, rebuild_mib_s, rebuild_delay_s: rebuild_delay };
        let storage = StorageChanges {
            store_rebuild_mib_s: self.store_rebuild_rate,
            lifts_cluster_rate: rebuild_rate == Some(0),
            metadata_nodes: self.metadata_nodes.map(|names| node_list(sockets, &names)).transpose()?,
        };
        if storage != StorageChanges::default() {
            match try_call(sockets, request(StoresCall::Configure(storage)), WAITING)? {
                Err(files::CallError::Failed { errno: libc::ENOENT, .. }) => {
                    return Err(FilesError::DisklessMetadata.into());
                }
                changed => changed.map_err(explained)?,
            };
        }
        if let Some(interval) = scrub_interval {
            call(sockets, files::Call::SetScrubInterval(interval.as_secs()), WAITING)?;
        }
        if let Some(time) = self.trash {
            call(sockets, files::Call::SetTrashRetention(time.as_secs()), WAITING)?;
        }
        let trash_s = match try_call(sockets, files::Call::TrashRetention(()), WAITING)? {
            Err(files::CallError::Failed { errno: libc::ENOSYS, .. }) => 0,
            response => response.map_err(explained)?.trash_retention_s,
        };
        let call = if changes == Settings::default() { Call::Overview(()) } else { Call::Configure(changes) };
        let settings = administer(sockets, call)?.overview.settings;
        let health = health(sockets, HEALTH_TIMEOUT)?;
        let scrub_s = (health.format != 0).then_some(health.scrub.interval_s);
        let cap = health.rebuild.map_or(Some(settings.rebuild_mib_s()), |rebuild| rebuild.cluster_mib_s);
        let store_rate = health.rebuild.map(|rebuild| rebuild.store_mib_s);
        if json {
            let mut all = serde_json::to_value(settings)?;
            all["scrub_interval_s"] = scrub_s.into();
            all["rebuild_cap_mib_s"] = cap.into();
            all["store_rebuild_mib_s"] = store_rate.into();
            all["trash_s"] = trash_s.into();
            all["metadata_nodes"] = health.metadata_nodes.into();
            return print_json(&all);
        }
        say!("copies           {}", settings.copies())?;
        say!("metadata copies  {}", settings.metadata_copies())?;
        match &health.metadata_nodes.iter().map(u32::to_string).collect::<Vec<_>>()[..] {
            [] => say!("metadata nodes   auto")?,
            nodes => say!("metadata nodes   {}", nodes.join(","))?,
        }
        store_rate.iter().try_for_each(|rate| say!("store rate       {rate} MiB/s"))?;
        say!(
            "rebuild rate     {}",
            cap.map_or("no bound for the cluster".into(), |cap| format!("{cap} MiB/s"))
        )?;
        say!("rebuild delay    {} s", settings.rebuild_delay_s())?;
        match scrub_s {
            None => {}
            Some(0) => say!("scrub interval   never")?,
            Some(seconds) => {
                say!("scrub interval   {}", humantime::format_duration(Duration::from_secs(seconds)))?
            }
        }
        match trash_s {
            0 => say!("trash            off")?,
            seconds => say!("trash            {}", humantime::format_duration(Duration::from_secs(seconds)))?,
        }
        Ok(0)
    }
}

fn node_list(sockets: &SocketPaths, names: &[String]) -> Result<NodeList, Error> {
    let (table, mut nodes) = (view(sockets)?.0, std::collections::BTreeSet::new());
    for name in names.iter().filter(|_| names != ["auto"]) {
        let node = find_node(&table, name)?;
        nodes.insert(node.id);
    }
    Ok(NodeList { nodes: nodes.into_iter().collect() })
}

pub(super) fn interval(text: &str) -> Result<Duration, String> {
    let interval = if text == "0" {
        Duration::ZERO
    } else {
        humantime::parse_duration(text).map_err(|error| error.to_string())?
    };
    if interval.subsec_nanos() == 0 { Ok(interval) } else { Err("it must be whole seconds".into()) }
}
