//! Parsers for the values of `ssirun`'s options. Their errors become clap's messages.

use launcher::{PmiMode, RANKS_MAX, StdinTarget, TopologyLevel};
use std::time::Duration;

#[derive(Clone, Copy, Debug, Default)]
pub struct MapBy {
    pub level: Option<TopologyLevel>,
    pub cyclic: bool,
    pub per_node: Option<u32>,
    pub width: Option<u32>,
    pub oversubscribe: bool,
}

#[derive(Clone, Copy, Debug)]
pub struct BindTo {
    pub level: TopologyLevel,
    pub width: Option<u32>,
}

pub fn count(text: &str) -> Result<u32, String> {
    text.parse()
        .ok()
        .filter(|count| (1..=RANKS_MAX).contains(count))
        .ok_or_else(|| format!("{text:?} is not a number from 1 to {RANKS_MAX}"))
}

fn level(name: &str, others: &str) -> Result<TopologyLevel, String> {
    match name.strip_suffix('s').unwrap_or(name) {
        "none" | "no" => Ok(TopologyLevel::Machine),
        "socket" | "package" => Ok(TopologyLevel::Package),
        "numa" | "ldom" => Ok(TopologyLevel::Numa),
        "l3cache" => Ok(TopologyLevel::L3Cache),
        "core" => Ok(TopologyLevel::Core),
        "hwthread" | "thread" => Ok(TopologyLevel::Thread),
        _ => Err(format!("expected {others}, socket, numa, l3cache, core or hwthread")),
    }
}

pub fn map_by(text: &str) -> Result<MapBy, String> {
    let text = text.to_ascii_lowercase();
    let mut words = text.split([':', ',']);
    let mut map_by = MapBy::default();
    match words.next().unwrap_or_default() {
        "" | "slot" | "block" => {}
        "node" | "cyclic" => map_by.cyclic = true,
        "ppr" => match (words.next(), words.next()) {
            (Some(ranks), Some("node")) => map_by.per_node = Some(count(ranks)?),
            _ => {
                return Err(
                    "only ppr:N:node is supported; for ranks per socket, use --ppn with --map-by socket"
                        .into(),
                );
            }
        },
        name => map_by.level = Some(level(name, "slot, node, ppr:N:node")?),
    }
    for word in words {
        match word.strip_prefix("pe=") {
            Some(width) => map_by.width = Some(count(width)?),
            None if word == "oversubscribe" => map_by.oversubscribe = true,
            None => return Err(format!("unknown modifier {word:?}; expected PE=N or OVERSUBSCRIBE")),
        }
    }
    Ok(map_by)
}

pub fn bind_to(text: &str) -> Result<BindTo, String> {
    let text = text.to_ascii_lowercase();
    let (name, modifier) = text.split_once(':').unwrap_or((&text, ""));
    let level = level(name, "none")?;
    let width = match (modifier, level) {
        ("" | "overload-allowed", _) => None,
        (width, TopologyLevel::Core | TopologyLevel::Thread) => Some(count(width)?),
        _ => return Err("only core and hwthread take a count".into()),
    };
    Ok(BindTo { level, width })
}

pub fn mpi(text: &str) -> Result<PmiMode, &'static str> {
    match text {
        "auto" => Ok(PmiMode::Auto),
        // Accept `pmi2` too: in Slurm, that is the name of the plugin that serves PMI-1.
        "pmi1" | "pmi2" => Ok(PmiMode::Pmi1),
        "pmix" | "pmix_v3" | "pmix_v4" | "pmix_v5" => Ok(PmiMode::Pmix),
        "none" => Ok(PmiMode::None),
        _ => Err("expected auto, pmi1, pmix or none"),
    }
}

pub fn stdin(text: &str) -> Result<StdinTarget, &'static str> {
    match text {
        "all" => Ok(StdinTarget::All),
        "none" => Ok(StdinTarget::None),
        rank => rank.parse().map(StdinTarget::Rank).map_err(|_| "expected a rank, all or none"),
    }
}

pub fn duration(text: &str) -> Result<Duration, &'static str> {
    let units = [('s', 1.0), ('m', 60.0), ('h', 3_600.0), ('d', 86_400.0)];
    let (text, unit) = units
        .into_iter()
        .find_map(|(suffix, unit)| Some((text.strip_suffix(suffix)?, unit)))
        .unwrap_or((text, 1.0));
    let number = text
        .splitn(3, ':')
        .try_fold(0.0, |sum, part| Some(sum * 60.0 + part.parse().ok().filter(|part: &f64| *part >= 0.0)?));
    number
        .and_then(|number| Duration::try_from_secs_f64(number * unit).ok())
        .ok_or("expected a time such as 90, 15m, 2h or 1:30:00")
}

pub fn interval(text: &str) -> Result<Duration, &'static str> {
    Some(duration(text)?).filter(|time| !time.is_zero()).ok_or("expected a time above zero, such as 30m")
}

pub fn ambiguous(in_srun: &str, in_open_mpi: &str) -> Result<u32, String> {
    Err(format!("this option means {in_srun} in srun and {in_open_mpi} in Open MPI; write one of those"))
}
