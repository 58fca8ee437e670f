//! `ssi volume`: mirrored block devices. A subcommand that needs another node, or is given on the host, runs again in that node's view.

mod doctor;
mod read_only;

pub(super) use doctor::findings;

use super::process::onnode::{run_spec, spec, tasks};
use super::{CommandResult, node_or, print_json, print_table};
use crate::client::files::PROGRESS_INTERVAL;
use crate::client::view;
use crate::client::volumes::{HEAD, cells, state};
use crate::{Error, note, say};
use admin::SocketPaths;
use clap::Subcommand;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use keepalive::wire::ServiceStatus;
use keepalive::{Definition, Phase};
use read_only::MountTables;
use serde_json::json;
use std::ffi::OsString;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Instant;
use volume::catalog::{self, VolumeStatus};
use volume::{Filesystem, Name};

/// The subcommands of `ssi volume`.
#[derive(Debug, Subcommand)]
pub enum Volume {
    /// List the volumes, and the node that has each.
    List {
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// The subcommands for root.
    #[command(flatten)]
    Change(Change),
}

/// The subcommands of `ssi volume` that need root and a node view.
#[derive(Debug, Subcommand)]
pub enum Change {
    /// Create and format a volume. It takes space only as it is written.
    Create {
        /// The volume's name.
        name: Name,
        /// Its size, such as 500M or 20G.
        #[arg(value_parser = size)]
        size: u64,
        /// Its filesystem.
        #[arg(long, default_value = "ext4", value_parser = filesystems())]
        fs: Filesystem,
        /// The number of copies, on different nodes [default: as for other files].
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=3))]
        copies: Option<u32>,
        /// Replace a volume of this name, and destroy its data.
        #[arg(long)]
        force: bool,
    },
    /// Resize a volume and its filesystem. It can grow while it is in use.
    Resize {
        /// The volume.
        name: Name,
        /// The new size, such as 500M or 20G.
        #[arg(value_parser = size)]
        size: u64,
        /// Shrink it although it has been used.
        #[arg(long)]
        force: bool,
    },
    /// Remove a volume that is not in use.
    Remove {
        /// The volume.
        name: Name,
        /// Remove it although it has been used, and destroy its data.
        #[arg(long)]
        force: bool,
    },
    /// Mount a volume for the cluster's processes on one node.
    Mount {
        /// The volume.
        name: Name,
        /// An empty directory outside /ssi. It is created if it is missing.
        #[arg(value_hint = clap::ValueHint::DirPath)]
        directory: PathBuf,
        /// Name or number of the node [default: the local node].
        #[arg(long)]
        node: Option<String>,
    },
    /// Make a volume a block device of one node, and print the device's path.
    Attach {
        /// The volume.
        name: Name,
        /// Name or number of the node [default: the local node].
        #[arg(long)]
        node: Option<String>,
    },
    /// Unmount or detach a volume, on whichever node has it.
    #[command(visible_alias = "detach", alias = "umount")]
    Unmount {
        /// The volume.
        name: Name,
        /// Kill the processes that use it.
        #[arg(long)]
        force: bool,
    },
}

fn size(text: &str) -> Result<u64, &'static str> {
    // "+1G" looks like an increase.
    let bytes = super::jobs::resource_limits::bytes(text).ok().filter(|_| !text.starts_with('+'));
    bytes.ok_or("give the whole size, from 16M to 15T, such as 500M or 20G")
}

fn filesystems() -> impl TypedValueParser<Value = Filesystem> {
    const ALL: [Filesystem; 3] = [Filesystem::Ext4, Filesystem::Xfs, Filesystem::None];
    PossibleValuesParser::new(ALL.map(Filesystem::name))
        .map(|name| ALL.into_iter().find(|each| each.name() == name).expect("clap has checked the name"))
}

fn to_row(volume: &VolumeStatus, mounts: &MountTables) -> Vec<String> {
    let mut row = cells(volume);
    if !volume.is_unavailable && mounts.is_read_only(volume) == Some(true) {
        row[1] = "read-only".into();
    }
    row
}

fn to_json(volume: &VolumeStatus, mounts: &MountTables) -> serde_json::Value {
    let is_known = !volume.is_unavailable;
    json!({
        "name": volume.name,
        "state": state(volume),
        "read_only": mounts.is_read_only(volume),
        "size_bytes": is_known.then_some(volume.size),
        "allocated_bytes": is_known.then_some(volume.allocated),
        "filesystem": is_known.then_some(volume.label.filesystem().name()),
        "copies": is_known.then_some(volume.copies),
        "node": volume.node,
        "path": volume.label.path,
        "owner": volume.label.owner,
    })
}

impl Volume {
    /// Runs the subcommand.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let sockets = &SocketPaths::find(dir)?;
        let list =
            || with_progress("waiting for the filesystem", || catalog::list(sockets, catalog::TIMEOUT));
        match self {
            Volume::List { json } => {
                let volumes = list()?;
                let mounts = MountTables::fetch(sockets, &volumes);
                if json {
                    return print_json(&volumes.iter().map(|volume| to_json(volume, &mounts)).collect());
                }
                let rows: Vec<_> = volumes.iter().map(|volume| to_row(volume, &mounts)).collect();
                print_table(&HEAD, &rows).map(|()| 0)
            }
            Volume::Change(change) => change.run(sockets),
        }
    }
}

impl Change {
    fn run(mut self, sockets: &SocketPaths) -> CommandResult {
        if !rustix::process::geteuid().is_root() {
            return Err(volume::Error::NotRoot.into());
        }
        if let Change::Mount { directory, .. } = &mut self {
            *directory = std::path::absolute(&directory).map_err(Error::step("find the directory"))?;
        }
        let node = match &self {
            Change::Mount { node, .. } | Change::Attach { node, .. } => node.clone(),
            Change::Resize { name, .. } => catalog::find(sockets, name)?.node,
            Change::Unmount { name, .. } => match catalog::find(sockets, name)?.node {
                None => return say!("{name} is not in use").map(|()| 0),
                holder => holder,
            },
            Change::Create { .. } | Change::Remove { .. } => None,
        };
        let (table, local) = view(sockets)?;
        let (node, tasks) = (node_or(local, &table, node.as_deref())?, tasks(sockets)?);
        // This command's own directory must not keep a volume busy, and may be missing on the other node.
        std::env::set_current_dir("/").map_err(Error::step("enter /"))?;
        if sockets.in_view && node == local {
            volume::enter_view()?;
            return self.run_here(sockets, &table.name_of(node)).map(|()| 0);
        }
        let mut spec = spec(sockets, self.command_line())?;
        spec.env.retain(|variable| !variable.starts_with(b"SSI_DIR="));
        // Forwarding would consume the input of the caller's script.
        let null = std::fs::File::open("/dev/null");
        null.and_then(|null| Ok(rustix::stdio::dup2_stdin(null)?)).map_err(Error::step("close the input"))?;
        run_spec("ssi volume", tasks, (node, &table.name_of(node)), spec, false)
    }

    /// The same subcommand, for the node on which it runs.
    fn command_line(&self) -> Vec<OsString> {
        let (words, force) = match self {
            Change::Create { name, size, fs, copies, force } => {
                let copies = copies.map(|copies| format!("--copies {copies}")).unwrap_or_default();
                (format!("create {name} {size} --fs {} {copies}", fs.name()), *force)
            }
            Change::Resize { name, size, force } => (format!("resize {name} {size}"), *force),
            Change::Remove { name, force } => (format!("remove {name}"), *force),
            Change::Mount { name, .. } => (format!("mount {name}"), false),
            Change::Attach { name, .. } => (format!("attach {name}"), false),
            Change::Unmount { name, force } => (format!("unmount {name}"), *force),
        };
        let words = ["/run/ssi/bin/ssi", "volume"].into_iter().chain(words.split_whitespace());
        let directory =
            if let Change::Mount { directory, .. } = self { Some(directory.into()) } else { None };
        words.chain(force.then_some("--force")).map(OsString::from).chain(directory).collect()
    }

    fn run_here(self, sockets: &SocketPaths, node: &str) -> Result<(), Error> {
        match self {
            Change::Create { name, size, fs, copies, force } => {
                with_progress("formatting", || volume::create(&name, size, fs, copies, force))?;
                doctor::warn_of_space(sockets);
                Ok(())
            }
            Change::Resize { name, size, force } => {
                let volume = catalog::find(sockets, &name)?;
                let holds_data =
                    volume.label.filesystem() == Filesystem::Ext4 && volume.label.empty_at.is_none();
                if holds_data && volume.node.is_none() {
                    note!(
                        "ssi: warning: an unmounted ext4 can be damaged if {node} fails while it is resized"
                    );
                }
                with_progress("resizing", || volume::resize(&name, size, force))?;
                doctor::warn_of_space(sockets);
                Ok(())
            }
            Change::Remove { name, force } => {
                if let Some(service) = service_of(sockets, &name)? {
                    return Err(
                        volume::Error::Needed { name, owner: format!("service {}", service.name) }.into()
                    );
                }
                check_unexported(sockets, &name)?;
                with_progress("removing", || volume::remove(&name, force))
            }
            Change::Mount { name, directory, .. } => {
                with_progress("mounting", || volume::mount(&name, &directory, None))?;
                say!("{name} is mounted at {} in the view of {node}", directory.display())
            }
            Change::Attach { name, .. } => say!("{}", with_progress("attaching", || volume::attach(&name))?),
            Change::Unmount { name, force } => {
                // Its processes would go on in the directory underneath.
                let runs = |service: &ServiceStatus| {
                    service
                        .instances
                        .iter()
                        .any(|own| matches!(own.report.phase(), Phase::Starting | Phase::Running))
                };
                if force && let Some(service) = service_of(sockets, &name)?.filter(runs) {
                    return Err(
                        volume::Error::Owned { name, owner: format!("service {}", service.name) }.into()
                    );
                }
                if force {
                    check_unexported(sockets, &name)?;
                }
                with_progress("writing back", || volume::unmount(&name, force))
            }
        }
    }
}

/// The service whose definition names the volume.
fn service_of(sockets: &SocketPaths, name: &Name) -> Result<Option<ServiceStatus>, Error> {
    let names_it = |own: &Definition| own.program.mounts().iter().any(|(_, volume)| volume == name);
    let mut services = crate::client::services::current(sockets)?.into_iter();
    Ok(services.find(|service| service.definition.as_ref().is_some_and(names_it)))
}

/// Refuses a volume that an export names.
pub(super) fn check_unexported(sockets: &SocketPaths, name: &Name) -> Result<(), Error> {
    let entries = exports::client::call(&sockets.admin_socket(), exports::wire::Operation::List(()))?.entries;
    let mut definitions = entries.into_iter().map(|entry| entry.definition);
    match definitions.find(|own| own.kind() == exports::Kind::Volume && own.source == name.as_str()) {
        Some(export) => {
            Err(volume::Error::Needed { name: name.clone(), owner: format!("export {}", export.path) }.into())
        }
        None => Ok(()),
    }
}

/// Runs `work`, and shows on a terminal for how long it has been `doing` that.
fn with_progress<T>(doing: &str, work: impl FnOnce() -> Result<T, volume::Error>) -> Result<T, Error> {
    std::thread::scope(|scope| {
        let ((_working, ended), start) = (mpsc::channel::<()>(), Instant::now());
        scope.spawn(move || {
            while ended.recv_timeout(PROGRESS_INTERVAL) == Err(RecvTimeoutError::Timeout)
                && std::io::stderr().is_terminal()
            {
                note!("ssi: {doing} ({} s)", start.elapsed().as_secs());
            }
        });
        Ok(work()?)
    })
}
