//! `ssi root`: one system tree for all nodes.

use super::{CommandResult, find_node, print_json, print_table};
use crate::client::files;
use crate::config::StateDir;
use crate::setup::doctor::{self, Finding};
use crate::{Error, note, say};
use admin::SocketPaths;
use admin::wire::RequestKind;
use clap::{Args, Subcommand, ValueHint};
use lustre_like_fs::local::Call;
use provision::Client;
use provision::root::{
    self, Creation, HOST, Manager, Name, NodeRoot, Placement, Roots, Source, Tree, TreePath,
};
use serde_json::json;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const CHECK: &str = "root";
const METADATA_TIMEOUT: Duration = Duration::from_secs(30);

/// The subcommands of `ssi root`.
#[derive(Debug, Subcommand)]
pub enum Root {
    /// Copy a system to the cluster's filesystem. Repeat the command to resume an interrupted copy.
    Create {
        /// The new root's name.
        name: Name,
        /// A directory, a tar archive, or "host" for this machine's own system.
        #[arg(long, value_name = "DIR|TARBALL|host", value_hint = ValueHint::AnyPath)]
        from: PathBuf,
        /// Leave out this path of the system; may be repeated.
        #[arg(long, value_name = "PATH")]
        exclude: Vec<TreePath>,
        /// The paths that are not shared.
        #[command(flatten)]
        paths: Paths,
    },
    /// Copy a root, for example to try an upgrade.
    Clone {
        /// The root to copy.
        original: Name,
        /// The new root's name.
        name: Name,
    },
    /// Choose the root that nodes have from their next start.
    Use {
        /// A root, or "host" for each machine's own system.
        name: String,
        /// Names or numbers of nodes [default: all of the root's architecture, also future ones].
        #[arg(long, visible_alias = "node", value_delimiter = ',')]
        nodes: Vec<String>,
    },
    /// List the roots, and the nodes that use each.
    List {
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Show which paths of a root are not shared, or change that from each node's next start.
    Paths {
        /// The root.
        name: Name,
        /// The changes.
        #[command(flatten)]
        paths: Paths,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Run a command in a root alone, to upgrade or repair it. The root need not be in use.
    Chroot {
        /// The root.
        name: Name,
        /// The command and its arguments.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, default_value = "/bin/sh")]
        command: Vec<OsString>,
    },
    /// Delete a root that no node uses, with all its files.
    Remove {
        /// The root.
        name: Name,
    },
}

/// Where paths of a root are.
#[derive(Debug, Default, Args)]
#[group(skip)]
pub struct Paths {
    /// Give each node its own copy of this path, like /tmp, /var/log, /var/tmp, /mnt and /etc/machine-id; may be repeated.
    #[arg(long, value_name = "PATH")]
    per_node: Vec<TreePath>,
    /// Show each host's own files at this path, such as an NFS /home; may be repeated.
    #[arg(long, value_name = "PATH")]
    from_host: Vec<TreePath>,
    /// Show the root's own files at this path again; may be repeated.
    #[arg(long, value_name = "PATH")]
    shared: Vec<TreePath>,
}

impl Paths {
    fn changes(self) -> Vec<(TreePath, Placement)> {
        let lists = [
            (self.per_node, Placement::PerNode),
            (self.from_host, Placement::FromHost),
            (self.shared, Placement::Shared),
        ];
        lists
            .into_iter()
            .flat_map(|(paths, placement)| paths.into_iter().map(move |path| (path, placement)))
            .collect()
    }
}

impl Root {
    /// Runs the subcommand.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let client = &Client(SocketPaths::find(dir)?);
        match self {
            Root::Create { name, from, exclude, paths } => {
                let path = if from.as_os_str() == HOST { "/".into() } else { from };
                create(client, &name, Source::Path(path), exclude, paths)?;
            }
            Root::Clone { original, name } => {
                create(client, &name, Source::Tree(original.clone()), Vec::new(), Paths::default())?;
                note!(
                    "ssi: warning: {name} has its own /etc/passwd and /home. What changes in {original} from now on, \
                     or changed during the copy, may be missing there"
                );
            }
            Root::Use { name, nodes } => choose(client, &name, &nodes)?,
            Root::List { json } => return list(client, json),
            Root::Paths { name, paths, json } => return place(client, &name, paths, json),
            Root::Chroot { name, command } => {
                let status = Manager::open(client)?.chroot(&name, &command[0], &command[1..])?;
                let (roots, view) = (client.get::<Roots>()?, client.view()?);
                let mut nodes = roots.nodes(&view);
                nodes.retain(|own| own.current == Some(&name.to_string()) && !own.is_waiting);
                doctor::warn(&failures(client, &nodes));
                return Ok(status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0)) as u8);
            }
            Root::Remove { name } => Manager::open(client)?.remove(&name)?,
        }
        Ok(0)
    }
}

fn create(
    client: &Client,
    name: &Name,
    source: Source,
    excluded: Vec<TreePath>,
    paths: Paths,
) -> Result<(), Error> {
    let (manager, sockets) = (Manager::open(client)?, &client.0);
    let mut space = sockets.ask_data(RequestKind::Space(()))?.space;
    space.retain(|store| store.total > 0);
    let copies = files::overview_within(sockets, METADATA_TIMEOUT)?.settings.copies().min(space.len() as u32);
    let config = StateDir(sockets.run_dir.with_file_name("")).load().ok();
    let sync = || files::call(sockets, Call::SyncCluster(()), "waiting for the disks");
    let creation = Creation {
        source,
        excluded,
        stores: config
            .into_iter()
            .flat_map(|config| config.ost_dirs.into_iter().chain(config.ost_dir).chain(config.mdt_dir))
            .collect(),
        placements: paths.changes(),
        room: space.iter().map(|store| store.free).sum::<u64>() / u64::from(copies.max(1)),
        profile: crate::daemon::view::environment::profile(""),
        commands: ["ssi"].into_iter().chain(crate::programs::COMMANDS).collect(),
        sync: &|| sync().map(drop).map_err(|error| provision::Error::Relayed(error.to_string())),
    };
    for mount in manager.create(name, &creation)? {
        note!("ssi: left out {}, which is another filesystem", mount.display());
    }
    say!("the root {name} is ready; choose it with `ssi root use {name}`")
}

fn choose(client: &Client, name: &str, nodes: &[String]) -> Result<(), Error> {
    let view = client.view()?;
    let nodes: Vec<_> = nodes.iter().map(|node| find_node(&view, node)).collect::<Result<_, _>>()?;
    let tree = (name != HOST).then(|| name.parse()).transpose().map_err(provision::Error::Root)?;
    root::choose(client, tree.as_ref(), &nodes)?;
    let roots: Roots = client.get()?;
    let mut left = roots.nodes(&view);
    left.retain(|own| own.next == name && needs_restart(own));
    for former in BTreeSet::from_iter(left.iter().filter_map(|own| own.current)) {
        if former != HOST {
            note!("ssi: warning: the accounts and the shared /home of the root {former} stay in that root");
        }
    }
    match &names(&left, |_| true)[..] {
        [] => say!("no node needs a restart"),
        nodes => say!("restart these nodes to give them the root {name}: {}", nodes.join(", ")),
    }
}

fn needs_restart(own: &NodeRoot) -> bool {
    !own.is_waiting && own.current.is_some_and(|current| current != own.next)
}

fn names<'a>(nodes: &[NodeRoot<'a>], is_meant: impl Fn(&NodeRoot) -> bool) -> Vec<&'a str> {
    nodes.iter().filter(|own| is_meant(own)).map(|own| own.node).collect()
}

fn list(client: &Client, as_json: bool) -> CommandResult {
    let (roots, view) = (client.get::<Roots>()?, client.view()?);
    let (nodes, mut rows, mut objects) = (roots.nodes(&view), Vec::new(), Vec::new());
    for (name, tree) in
        [(HOST, None)].into_iter().chain(roots.trees.iter().map(|(name, tree)| (&**name, Some(tree))))
    {
        let failed = names(&nodes, |own| own.current == Some(name) && own.error.is_some());
        let using = names(&nodes, |own| own.current == Some(name) && !own.is_waiting);
        let next = names(&nodes, |own| own.next == name);
        let state = match tree {
            Some(Tree { is_complete: false, .. }) => "unfinished",
            _ if !failed.is_empty() => "failing",
            _ => "ready",
        };
        let (arch, source) = (tree.map(|tree| &*tree.arch), tree.map(|tree| &*tree.source));
        objects.push(json!({"name": name, "state": state, "arch": arch, "source": source,
            "nodes": using, "failed_nodes": failed, "next_start": next}));
        let cells =
            [name, state, arch.unwrap_or(""), &using.join(","), &next.join(","), source.unwrap_or("")];
        rows.push(cells.map(|cell| if cell.is_empty() { "-" } else { cell }.to_owned()).to_vec());
    }
    if as_json {
        return print_json(&objects.into());
    }
    print_table(&["NAME", "STATE", "ARCH", "NODES", "NEXT-START", "SOURCE"], &rows).map(|()| 0)
}

fn place(client: &Client, name: &Name, paths: Paths, as_json: bool) -> CommandResult {
    let changes = paths.changes();
    if !changes.is_empty() {
        Manager::open(client)?.place(name, &changes)?;
    }
    let tree = client.get::<Roots>()?.trees.remove(&name.to_string());
    let tree = tree.ok_or_else(|| provision::Error::Root(root::Refusal::Unknown(name.clone())))?;
    let [per_node, from_host] =
        [Placement::PerNode, Placement::FromHost].map(|placement| tree.placed(placement));
    if as_json {
        return print_json(&json!({"per_node": per_node, "from_host": from_host}));
    }
    let rows = |paths: Vec<&str>, kind: &str| {
        Vec::from_iter(paths.into_iter().map(|path| vec![path.into(), kind.into()]))
    };
    print_table(&["PATH", "KIND"], &[rows(per_node, "per-node"), rows(from_host, "from-host")].concat())
        .map(|()| 0)
}

/// Brings the nodes' shared roots up to date, and tells which of `nodes` cannot use theirs.
fn failures(client: &Client, nodes: &[NodeRoot]) -> Vec<Finding> {
    let shared: Vec<_> = nodes.iter().filter(|own| own.current.is_some_and(|name| name != HOST)).collect();
    let reports = if shared.is_empty() { Vec::new() } else { client.check_roots().unwrap_or_default() };
    let failure = |own: &NodeRoot| {
        let report = reports.iter().find(|report| report.name == own.node);
        let error = report.map_or(own.error, |report| report.problem.as_deref())?;
        let detail = format!("{} cannot use the root {}: {error}", own.node, own.current?);
        Some(Finding::failed(CHECK, detail, "repair it, or choose another one with `ssi root use`"))
    };
    shared.into_iter().filter_map(failure).collect()
}

/// The checks of `ssi doctor`.
pub(super) fn findings(client: &Client) -> Vec<Finding> {
    let (Ok(roots), Ok(view)) = (client.cached::<Roots>(), client.view()) else { return Vec::new() };
    let nodes = roots.nodes(&view);
    let mut findings = failures(client, &nodes);
    let late = names(&nodes, needs_restart).join(", ");
    if roots.trees.is_empty() {
        return findings;
    } else if !late.is_empty() {
        findings.push(Finding::warning(
            CHECK,
            format!("another root is chosen for {late}"),
            "restart these nodes",
        ));
    } else if findings.is_empty() {
        findings.push(Finding::ok(CHECK, "every running node has its chosen root"));
    }
    findings
}
