//! `ssi fs changed`.

use super::names::{escaped, resolved_below_mount};
use super::snapshot::explained;
use crate::Error;
use crate::cli::commands::{CommandResult, print_json};
use crate::client::files::responses::for_each;
use crate::client::files::survey::Progress;
use crate::error::FilesError;
use admin::SocketPaths;
use clap::Args;
use lustre_like_fs::local::{Call, CallError, ChangedPath, ChangesOrder};
use std::io::{BufWriter, Write};
use std::path::PathBuf;

#[derive(Debug, Args)]
#[command(
    after_help = "Lists what was added, changed or removed. A removed directory stands for all below it, \
except with --removed and --json. Paths begin with ./ and are \
relative to DIR. A directory is not listed just because entries of it are. \
A user gets the paths in the directories \
that it may list.\n\nExamples:\n  \
ssi fs changed /ssi --since mon --to tue -0 | sed -z '/^[.]$/d' | \
rsync -aHAXI --from0 --files-from=- --delete-missing-args --force \
/ssi/.snapshots/tue /backup\n  \
ssi fs changed /ssi --since mon --to tue -0 --existing | tar -C /ssi/.snapshots/tue --null --no-recursion -T - -cf \
tue.tar"
)]
pub struct Changed {
    /// The directory that has the snapshots.
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// The earlier snapshot.
    #[arg(long, value_name = "NAME")]
    since: String,
    /// The later snapshot. Without it, the present state, which is not one instant while programs write.
    #[arg(long, value_name = "NAME")]
    to: Option<String>,
    /// Leave out the paths that were removed.
    #[arg(long)]
    existing: bool,
    /// List only the paths that were removed.
    #[arg(long, conflicts_with = "existing")]
    removed: bool,
    /// End each path with a zero byte instead of a newline, which is safe for any name.
    #[arg(long, short = '0')]
    null: bool,
    /// Print JSON.
    #[arg(long, conflicts_with = "null")]
    json: bool,
}

/// Whether tar and rsync both read a path right from a line of its own.
fn fits_on_line(path: &[u8]) -> bool {
    !path.iter().any(|byte| matches!(byte, b'\n' | b'\r' | b'\\'))
        && !path.last().is_some_and(u8::is_ascii_whitespace)
}

impl Changed {
    pub fn run(self, sockets: &SocketPaths) -> CommandResult {
        let paths = self.fetch(sockets)?;
        if self.json {
            let row = |ChangedPath { path, existed, exists, .. }: &ChangedPath| {
                let change = match (existed, exists) {
                    (false, _) => "added",
                    (_, false) => "removed",
                    _ => "changed",
                };
                serde_json::json!({"path": format!(".{}", escaped(path)), "change": change})
            };
            return print_json(&paths.iter().map(row).collect());
        }
        if let Some(unfit) = paths.iter().find(|changed| !self.null && !fits_on_line(&changed.path)) {
            return Err(FilesError::NeedsNull { path: format!(".{}", escaped(&unfit.path)) }.into());
        }
        let (mut out, end) =
            (BufWriter::new(std::io::stdout().lock()), if self.null { b"\0" } else { b"\n" });
        let written =
            paths.iter().try_for_each(|changed| out.write_all(&[b".", &changed.path[..], end].concat()));
        written.and_then(|()| out.flush()).map(|()| 0).map_err(Error::step("write the paths"))
    }

    fn wants(&self, changed: &ChangedPath) -> bool {
        match changed.exists {
            true => !self.removed,
            // rsync fails on such a path, or follows a symbolic link that has taken the directory's place.
            false if changed.is_below_removed => !self.existing && (self.removed || self.json),
            false => !self.existing,
        }
    }

    /// Nothing is printed before the list is complete, so that a failure leaves no part of it in a pipe.
    fn fetch(&self, sockets: &SocketPaths) -> Result<Vec<ChangedPath>, Error> {
        let order = ChangesOrder {
            path: resolved_below_mount(&self.directory)?,
            since: self.since.clone(),
            to: self.to.clone(),
        };
        let (mut paths, mut progress) = (Vec::new(), Progress::start());
        let ended = for_each(sockets, Call::Changed(order), |response| {
            paths.extend(response.changed.into_iter().filter(|changed| self.wants(changed)));
            progress.show(|| "comparing".into());
            Ok(())
        });
        match (ended?, &self.to) {
            (Ok(()), _) => Ok(paths),
            (Err(CallError::Failed { errno: libc::EINVAL, .. }), Some(to)) => {
                Err(FilesError::SnapshotsOutOfOrder { since: self.since.clone(), to: to.clone() }.into())
            }
            (Err(CallError::Failed { errno: libc::ESTALE, .. }), Some(to)) => {
                Err(FilesError::NoSuchSnapshots {
                    path: self.directory.clone(),
                    since: self.since.clone(),
                    to: to.clone(),
                }
                .into())
            }
            (Err(error), _) => Err(explained(&self.directory, &self.since, error)),
        }
    }
}
