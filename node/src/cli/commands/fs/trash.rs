//! `ssi fs trash`.

use super::names::{in_view, resolved_below_mount, timestamp};
use crate::cli::commands::{CommandResult, print_json, print_table};
use crate::client::files::responses::{about, for_each};
use crate::client::files::survey::Progress;
use crate::client::files::{WAITING, call, explained};
use crate::error::FilesError;
use crate::units::format_bytes;
use crate::{Error, note, say, sys};
use admin::SocketPaths;
use clap::{Args, Subcommand};
use lustre_like_fs::local::{Call, CallError, RemovedFile, RestoreOrder, RestoreReport};
use serde_json::json;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A restore warns if its files were removed this far apart, because that may not have been one mistake.
const ONE_REMOVAL_NANOS: i64 = 1_000_000_000;

#[derive(Debug, Subcommand)]
pub enum Trash {
    /// List the removed and replaced files, oldest first.
    List(Selection),
    /// Bring back a removed file or tree, or what is missing from a directory.
    Restore(Restore),
    /// Remove files from the trash for good.
    Empty(Selection),
}

#[derive(Debug, Args)]
pub struct Selection {
    /// Only what was removed at or below this path.
    path: Option<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Each name gets the file that was removed last. Nothing that exists is replaced, so the command can \
be repeated after an interruption. Exits with 1 if nothing was restored, or if you may not restore some of the files."
)]
pub struct Restore {
    /// Where the file or directory was.
    path: PathBuf,
    /// Restore it under this new name, for example beside the file that has replaced it.
    #[arg(long, value_name = "PATH")]
    to: Option<PathBuf>,
    /// Take this one of the path's entries, as `ssi fs trash list` shows it.
    #[arg(long)]
    id: Option<i64>,
    /// Only what was removed within this time, such as 10m.
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    since: Option<Duration>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Trash {
    pub fn run(self, sockets: &SocketPaths) -> CommandResult {
        match self {
            Trash::List(selection) => selection.list(sockets),
            Trash::Restore(restore) => restore.run(sockets),
            Trash::Empty(selection) => selection.empty(sockets),
        }
    }
}

fn is_off(sockets: &SocketPaths) -> Result<bool, Error> {
    Ok(call(sockets, Call::TrashRetention(()), WAITING)?.trash_retention_s == 0)
}

fn kind_of(file: &RemovedFile) -> &'static str {
    match file.entry.mode & libc::S_IFMT {
        libc::S_IFREG => "file",
        libc::S_IFDIR => "directory",
        libc::S_IFLNK => "link",
        _ => "special",
    }
}

impl Selection {
    /// Passes the entries to `each`, and returns their number.
    fn visit(
        &self,
        sockets: &SocketPaths,
        call: fn(Vec<u8>) -> Call,
        mut each: impl FnMut(RemovedFile),
    ) -> Result<usize, Error> {
        let below = self.path.as_deref().map(resolved_below_mount).transpose()?.unwrap_or_default();
        let (mut progress, mut count) = (Progress::start(), 0);
        let ended = for_each(sockets, call(below), |response| {
            count += response.removed.len();
            response.removed.into_iter().for_each(&mut each);
            progress.show(|| format!("{count} entries"));
            Ok(())
        });
        ended?.map(|()| count).map_err(explained)
    }

    fn list(&self, sockets: &SocketPaths) -> CommandResult {
        let (mut files, mut users) = (Vec::new(), HashMap::new());
        if self.visit(sockets, Call::ListTrash, |file| files.push(file))? == 0 && is_off(sockets)? {
            note!("ssi: {}", FilesError::TrashOff);
        }
        if self.json {
            let row = |file @ RemovedFile { path, entry }: &RemovedFile| {
                json!({"id": entry.removed.to_string(), "removed": timestamp(entry.removed), "uid": entry.uid,
                    "kind": kind_of(file), "bytes": entry.bytes, "path": in_view(path)})
            };
            return print_json(&files.iter().map(row).collect());
        }
        let row = |file @ RemovedFile { path, entry }: &RemovedFile| {
            let name = || sys::user_name(entry.uid).unwrap_or_else(|| entry.uid.to_string());
            let user = users.entry(entry.uid).or_insert_with(name).clone();
            vec![
                entry.removed.to_string(),
                timestamp(entry.removed),
                user,
                kind_of(file).into(),
                format_bytes(entry.bytes),
                in_view(path),
            ]
        };
        print_table(
            &["ID", "REMOVED", "OWNER", "KIND", "SIZE", "PATH"],
            &files.iter().map(row).collect::<Vec<_>>(),
        )
        .map(|()| 0)
    }

    fn empty(&self, sockets: &SocketPaths) -> CommandResult {
        let mut bytes = 0;
        let count = self.visit(sockets, Call::EmptyTrash, |file| bytes += file.entry.bytes)?;
        if self.json {
            return print_json(&json!({"discarded": count, "bytes": bytes}));
        }
        say!("discarded {count} entries, {}", format_bytes(bytes)).map(|()| 0)
    }
}

impl Restore {
    fn run(self, sockets: &SocketPaths) -> CommandResult {
        let since =
            self.since.and_then(|ago| SystemTime::now().checked_sub(ago)?.duration_since(UNIX_EPOCH).ok());
        let order = RestoreOrder {
            path: resolved_below_mount(&self.path)?,
            to: self.to.as_deref().map(resolved_below_mount).transpose()?,
            removed: self.id,
            since: since.map_or(0, |since| since.as_nanos() as i64),
        };
        let (mut progress, mut report) = (Progress::start(), RestoreReport::default());
        let ended = for_each(sockets, Call::Restore(order), |response| {
            report = response.restored;
            progress.show(|| format!("{} restored", report.restored));
            Ok(())
        });
        match ended? {
            Ok(()) if report != RestoreReport::default() => self.print(&report),
            Ok(()) | Err(CallError::Failed { errno: libc::ENOENT, .. }) => {
                Err(self.not_found(sockets)?.into())
            }
            Err(error) => {
                report
                    .refused_paths
                    .iter()
                    .for_each(|path| note!("ssi: {} stays in the trash", in_view(path)));
                if report.refusal.is_some() {
                    note!(
                        "ssi: {} are restored; the others exceed a quota, or have a hard link under another one. \
                            Raise the limit, or restore them with --to NEW-PATH",
                        report.restored
                    );
                }
                Err(about(&self.path, error))
            }
        }
    }

    fn not_found(&self, sockets: &SocketPaths) -> Result<FilesError, Error> {
        let directory = self
            .to
            .as_deref()
            .and_then(Path::parent)
            .filter(|above| *above != Path::new("") && !above.is_dir());
        Ok(match directory {
            _ if is_off(sockets)? => FilesError::TrashOff,
            Some(path) => FilesError::NoSuchDirectory { path: path.into() },
            None => FilesError::NotInTrash { path: self.path.clone() },
        })
    }

    fn print(&self, report: &RestoreReport) -> CommandResult {
        let RestoreReport { restored, taken, denied, taken_paths, .. } = report;
        let paths: Vec<String> = taken_paths.iter().map(|path| in_view(path)).collect();
        if self.json {
            print_json(
                &json!({"restored": restored, "taken": taken, "denied": denied, "taken_paths": paths}),
            )?;
        } else {
            say!("restored {restored} files and directories")?;
            paths.iter().for_each(|path| note!("ssi: {path} exists"));
            if *taken > 0 {
                note!(
                    "ssi: {taken} stay in the trash because their names are in use, by a file or by a directory with \
                     another owner or wider permissions; restore one with --to NEW-PATH"
                );
            }
            if *denied > 0 {
                note!(
                    "ssi: {denied} stay in the trash, because they are not yours or you may not write their \
                        directory; ask root"
                );
            }
        }
        if let (Some(first), Some(last)) = (report.first_removed, report.last_removed)
            && last - first >= ONE_REMOVAL_NANOS
        {
            note!(
                "ssi: these files were removed between {} and {}, some perhaps on purpose. Remove old lock files \
                    and journals before you use the others: an old journal can undo a database's changes. \
                    --since leaves out earlier removals",
                timestamp(first),
                timestamp(last)
            );
        }
        Ok((*restored == 0 || *denied > 0).into())
    }
}
