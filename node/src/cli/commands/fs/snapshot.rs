//! `ssi fs snapshot`.

use super::config::interval;
use super::names::{escaped, in_view, resolved_below_mount, timestamp};
use crate::cli::commands::{CommandResult, print_json, print_table};
use crate::client::files::responses::about;
use crate::client::files::{WAITING, try_call};
use crate::error::FilesError;
use crate::units::format_bytes;
use crate::{Error, say};
use admin::SocketPaths;
use clap::{Subcommand, value_parser};
use lustre_like_fs::local::{
    self as files, Call, CallError, OWNER_SNAPSHOTS_MAX, SNAPSHOTS_MAX, SnapshotName, SnapshotPolicy,
    SnapshotResponse,
};
use serde_json::json;
use std::path::{Path, PathBuf};
use std::time::Duration;

#[derive(Debug, Subcommand)]
pub enum Snapshot {
    /// Take a snapshot, which everybody can then read at DIR/.snapshots/NAME with the permissions of this moment.
    Create {
        /// /ssi, or a directory that has a quota.
        #[arg(value_name = "DIR")]
        directory: PathBuf,
        /// The snapshot's name.
        #[arg(value_parser = name)]
        name: String,
    },
    /// List snapshots, with the space that the removal of each would free, and the schedules.
    List {
        /// Only those of this directory.
        #[arg(value_name = "DIR")]
        directory: Option<PathBuf>,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Remove a snapshot, and free the data that only it has kept.
    Remove {
        /// The directory that it is of.
        #[arg(value_name = "DIR")]
        directory: PathBuf,
        /// The snapshot's name.
        name: String,
    },
    /// Take snapshots of a directory regularly, and remove the oldest of them.
    Schedule {
        /// /ssi, or a directory that has a quota.
        #[arg(value_name = "DIR")]
        directory: PathBuf,
        /// The time between two snapshots, such as 1h or 1d; 0 ends the schedule, and leaves its snapshots.
        #[arg(long, value_name = "TIME", value_parser = interval)]
        every: Duration,
        /// How many scheduled snapshots are kept.
        #[arg(long, value_name = "N", default_value_t = 24)]
        #[arg(value_parser = value_parser!(u32).range(1..=SNAPSHOTS_MAX as i64 - 1))]
        keep: u32,
    },
    /// Let a directory's owner take, remove and schedule its snapshots.
    Allow {
        /// A directory that has a quota.
        #[arg(value_name = "DIR")]
        directory: PathBuf,
        /// Take that right away again.
        #[arg(long)]
        cancel: bool,
    },
}

fn name(text: &str) -> Result<String, &'static str> {
    let is_valid = (1..=255).contains(&text.len())
        && !matches!(text, "." | "..")
        && !text.contains(|letter: char| letter == '/' || letter.is_control());
    is_valid
        .then(|| text.into())
        .ok_or("it must be a file name of at most 255 bytes, without control characters")
}

/// Turns the errors that concern the snapshots of a directory into their remedies.
pub fn explained(directory: &Path, name: &str, error: CallError) -> Error {
    let (path, name) = (directory.to_owned(), name.to_owned());
    match error {
        CallError::Failed { errno: libc::EOPNOTSUPP, .. } => FilesError::NoSnapshotRoot { path }.into(),
        CallError::Failed { errno: libc::EPERM, .. } => FilesError::SnapshotsNotAllowed { path }.into(),
        CallError::Failed { errno: libc::EEXIST, .. } => FilesError::SnapshotExists { path, name }.into(),
        CallError::Failed { errno: libc::ESTALE, .. } => FilesError::NoSuchSnapshot { path, name }.into(),
        CallError::Failed { errno: libc::EMLINK, .. } => {
            FilesError::TooManySnapshots { most: SNAPSHOTS_MAX }.into()
        }
        CallError::Failed { errno: libc::EUSERS, .. } => {
            FilesError::TooManyOwnerSnapshots { path, most: OWNER_SNAPSHOTS_MAX }.into()
        }
        CallError::Failed { errno: libc::EOVERFLOW, .. } => FilesError::SnapshotNumbersUsedUp.into(),
        error => about(directory, error),
    }
}

fn ask(
    sockets: &SocketPaths,
    call: fn(SnapshotName) -> Call,
    directory: &Path,
    name: &str,
    waiting: &str,
) -> Result<SnapshotResponse, Error> {
    let call = call(SnapshotName { path: Some(resolved_below_mount(directory)?), name: name.into() });
    Ok(try_call(sockets, call, waiting)?.map_err(|error| explained(directory, name, error))?.snapshots)
}

fn set_policy(sockets: &SocketPaths, directory: &Path, policy: SnapshotPolicy) -> CommandResult {
    let call = Call::SetSnapshotPolicy(SnapshotPolicy { path: resolved_below_mount(directory)?, ..policy });
    try_call(sockets, call, WAITING)?.map(|_| 0).map_err(|error| explained(directory, "", error))
}

impl Snapshot {
    pub fn run(self, sockets: &SocketPaths) -> CommandResult {
        match self {
            Snapshot::Create { directory, name } => {
                let why =
                    ask(sockets, Call::CreateSnapshot, &directory, &name, "waiting for the writers")?.failure;
                if why.is_empty() { Ok(0) } else { Err(FilesError::SnapshotFailed { why }.into()) }
            }
            Snapshot::Remove { directory, name } => {
                ask(sockets, Call::RemoveSnapshot, &directory, &name, "freeing its data").map(|_| 0)
            }
            Snapshot::List { directory: Some(directory), json } => {
                print(&ask(sockets, Call::ListSnapshots, &directory, "", WAITING)?, json)
            }
            Snapshot::List { directory: None, json } => print(
                &crate::client::files::call(sockets, Call::ListSnapshots(SnapshotName::default()), WAITING)?
                    .snapshots,
                json,
            ),
            Snapshot::Schedule { directory, every, keep } => {
                let policy = SnapshotPolicy {
                    every_s: Some(every.as_secs()),
                    keep: Some(keep),
                    ..SnapshotPolicy::default()
                };
                set_policy(sockets, &directory, policy)
            }
            Snapshot::Allow { directory, cancel } => set_policy(
                sockets,
                &directory,
                SnapshotPolicy { owner_may: Some(!cancel), ..SnapshotPolicy::default() },
            ),
        }
    }
}

fn print(SnapshotResponse { snapshots, policies, .. }: &SnapshotResponse, json: bool) -> CommandResult {
    if json {
        let snapshots = snapshots.iter().map(|snapshot| {
            json!({"directory": in_view(&snapshot.path), "name": snapshot.name, "created": timestamp(snapshot.created),
                "scheduled": snapshot.is_scheduled, "frees_bytes": snapshot.own_bytes})
        });
        let policies = policies.iter().map(|policy| {
            json!({"directory": in_view(&policy.path), "owner_may": policy.owner_may(), "every_s": policy.every_s(),
                "keep": policy.keep()})
        });
        return print_json(
            &json!({"snapshots": Vec::from_iter(snapshots), "policies": Vec::from_iter(policies)}),
        );
    }
    let row = |snapshot: &files::Snapshot| {
        vec![
            in_view(&snapshot.path),
            escaped(snapshot.name.as_bytes()),
            timestamp(snapshot.created),
            format_bytes(snapshot.own_bytes),
        ]
    };
    print_table(&["DIRECTORY", "NAME", "CREATED", "FREES"], &Vec::from_iter(snapshots.iter().map(row)))?;
    for policy in policies {
        let (directory, every) =
            (in_view(&policy.path), humantime::format_duration(Duration::from_secs(policy.every_s())));
        if policy.every_s() > 0 {
            say!("{directory}: a snapshot every {every}, of which {} are kept", policy.keep())?;
        }
        if policy.owner_may() {
            say!("{directory}: its owner may take snapshots")?;
        }
    }
    Ok(0)
}
