//! `sinfo`: lists the nodes, with a line for those that look alike.

use super::job_row::or_null;
use super::listing::Listing;
use super::selection;
use crate::Error;
use crate::cli::commands::CommandResult;
use admin::SocketPaths;
use admin::wire::{Node, NodeState};
use batch::NodeUsage;
use batch::slurm::PARTITION;
use batch::slurm::format::Field;
use std::collections::BTreeMap;

const DEFAULT: &str = "%9P %.5a %.10l %.6D %.6t %N";
const LONG: &str = "%9P %.5a %.10l %.6D %.11T %N";
const SUMMARY: &str = "%9P %.5a %.10l %.16F %N";
const REASONS: &str = "%40E %N";
/// The fields that sum up the nodes of a line. In all others, those nodes are equal.
const SUMS: [&str; 5] = ["NodeList", "Nodes", "NodeAI", "NodeAIOT", "CPUsState"];

const FIELDS: &[Field<Vec<NodeRow>>] = &[
    Field::new('P', "Partition", "PARTITION", |_| format!("{PARTITION}*")),
    Field::new('R', "PartitionName", "PARTITION", |_| PARTITION.into()),
    Field::new('a', "Available", "AVAIL", |_| "up".into()),
    Field::new('l', "Time", "TIMELIMIT", |_| "infinite".into()),
    Field::new('L', "DefaultTime", "DEFAULTTIME", |_| "n/a".into()),
    Field::new('N', "NodeList", "NODELIST", |rows| node_list(rows)),
    Field::new('n', "NodeHost", "HOSTNAMES", |rows| rows[0].node.name.clone()),
    Field::new('D', "Nodes", "NODES", |rows| rows.len().to_string()),
    Field::new('A', "NodeAI", "NODES(A/I)", |rows| shares(rows, 1)[..2].join("/")),
    Field::new('F', "NodeAIOT", "NODES(A/I/O/T)", |rows| shares(rows, 1).join("/")),
    Field::new('t', "StateCompact", "STATE", |rows| rows[0].state().1.into()),
    Field::new('T', "StateLong", "STATE", |rows| rows[0].state().0.into()),
    Field::new('E', "Reason", "REASON", |rows| rows[0].reason()),
    Field::new('c', "CPUs", "CPUS", |rows| rows[0].node.cpus.to_string()),
    Field::new('C', "CPUsState", "CPUS(A/I/O/T)", |rows| shares(rows, u32::MAX).join("/")),
    Field::new('m', "Memory", "MEMORY", |rows| (rows[0].node.memory_bytes >> 20).to_string()),
    Field::new(' ', "AllocMem", "ALLOCMEM", |rows| (rows[0].usage.memory >> 20).to_string()),
    Field::new('f', "Features", "AVAIL_FEATURES", |rows| rows[0].features()),
    Field::new('G', "Gres", "GRES", |rows| rows[0].gpus()),
    Field::new(' ', "GresUsed", "GRES_USED", |rows| format!("gpu:{}", rows[0].usage.gpus)),
];

/// A node, and what jobs occupy of it.
pub struct NodeRow {
    pub node: Node,
    pub usage: NodeUsage,
}

impl NodeRow {
    /// The nodes of a host list, or all.
    pub fn all(sockets: &SocketPaths, list: Option<&str>) -> Result<Vec<NodeRow>, Error> {
        let (cluster, usage) =
            (crate::client::view(sockets)?, crate::client::jobs::connect(sockets)?.usage()?);
        let named = selection::nodes(list, &cluster)?;
        let row = |node: Node| {
            let usage = usage.get(&node.id).copied().unwrap_or_default();
            let cores = if usage.exclusive { node.cpus } else { usage.cores.min(node.cpus) };
            NodeRow { node, usage: NodeUsage { cores, ..usage } }
        };
        Ok(cluster
            .0
            .nodes
            .into_iter()
            .filter(|node| named.is_empty() || named.contains(&node.id))
            .map(row)
            .collect())
    }

    fn is_usable(&self) -> bool {
        self.node.state() == NodeState::Up && !self.node.draining
    }

    fn property(&self, key: &str) -> &str {
        self.node.info.iter().find(|own| own.key == key).map_or("", |own| &own.value)
    }

    /// The long and the short name of the node's state.
    pub fn state(&self) -> (&'static str, &'static str) {
        match (self.node.draining, self.usage.cores) {
            _ if self.node.state() != NodeState::Up => ("down", "down"),
            (true, 0) => ("drained", "drain"),
            (true, _) => ("draining", "drng"),
            (false, 0) => ("idle", "idle"),
            (false, used) if used < self.node.cpus => ("mixed", "mix"),
            (false, _) => ("allocated", "alloc"),
        }
    }

    fn reason(&self) -> String {
        match self.property(batch::DRAIN_REASON_PROPERTY) {
            _ if self.is_usable() => "none".into(),
            "" => self.state().0.into(),
            reason => or_null(reason),
        }
    }

    pub fn features(&self) -> String {
        or_null(&self.property("class").replace(' ', ","))
    }

    pub fn gpus(&self) -> String {
        match batch::gpus_of(&self.node) {
            0 => or_null(""),
            count => format!("gpu:{count}"),
        }
    }
}

pub fn node_list(rows: &[NodeRow]) -> String {
    launcher::hostlist::compress(&Vec::from_iter(rows.iter().map(|row| &row.node.name)))
}

/// The allocated, idle, unusable and total CPUs, of which each node counts at most `most`.
fn shares(rows: &[NodeRow], most: u32) -> [String; 4] {
    let mut sums = [0; 4];
    for row in rows {
        let (used, all) = (row.usage.cores.min(most), row.node.cpus.min(most));
        sums[0] += used;
        sums[if row.is_usable() { 1 } else { 2 }] += all - used;
        sums[3] += all;
    }
    sums.map(|sum| sum.to_string())
}

#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true, infer_long_args = true, args_override_self = true)]
#[command(after_help = "Examples:\n  sinfo\n  sinfo -N -o '%N %c %m %G'")]
pub struct Sinfo {
    /// Give each node a line of its own.
    #[arg(short = 'N', long = "Node")]
    by_node: bool,
    /// Only these nodes.
    #[arg(short, long, value_name = "LIST")]
    nodes: Option<String>,
    /// Only nodes in these states.
    #[arg(short = 't', long, value_name = "LIST", value_delimiter = ',', ignore_case = true)]
    #[arg(value_parser = ["idle", "mix", "mixed", "alloc", "allocated", "drain", "drained", "draining", "down"])]
    states: Vec<String>,
    /// Show one line that counts the nodes.
    #[arg(short, long)]
    summarize: bool,
    /// Show why nodes take no jobs.
    #[arg(short = 'R', long)]
    list_reasons: bool,
    #[arg(short = 'p', long = "partition", hide = true)]
    _partition: Option<String>,
    #[arg(short = 'e', long = "exact", hide = true)]
    _exact: bool,
    #[command(flatten)]
    listing: Listing,
}

impl Sinfo {
    pub fn run(self, sockets: &SocketPaths) -> CommandResult {
        let mut nodes = NodeRow::all(sockets, self.nodes.as_deref())?;
        nodes.retain(|row| {
            let is_named = |state: &String| row.state().0.starts_with(&state.to_ascii_lowercase());
            (self.states.is_empty() || self.states.iter().any(is_named))
                && !(self.list_reasons && row.is_usable())
        });
        let width = nodes.iter().map(|row| row.node.name.len()).fold(9, usize::max);
        let default = match (self.by_node, self.listing.long) {
            _ if self.list_reasons => REASONS,
            _ if self.summarize => SUMMARY,
            (true, true) => &format!("%{width}N %.6D %.9P %.11T %.4c %.8m %14f %E"),
            (true, false) => &format!("%{width}N %.6D %.9P %6t"),
            (false, true) => LONG,
            (false, false) => DEFAULT,
        };
        let format = self.listing.format(FIELDS, "SINFO_FORMAT", default)?;
        let mut lines: BTreeMap<_, Vec<NodeRow>> = BTreeMap::new();
        for alone in nodes.into_iter().map(|row| vec![row]) {
            let fields =
                format.columns.iter().map(|column| column.field).filter(|field| !SUMS.contains(&field.name));
            let key = (
                self.by_node.then_some(alone[0].node.id),
                Vec::from_iter(fields.map(|field| (field.value)(&alone))),
            );
            lines.entry(key).or_default().extend(alone);
        }
        let mut lines = Vec::from_iter(lines.into_values());
        lines.sort_by_key(|rows| rows[0].node.id);
        self.listing.print(FIELDS, &format, lines)
    }
}
