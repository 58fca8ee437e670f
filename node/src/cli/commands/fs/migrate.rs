//! `ssi fs migrate`.

use super::{below_mount, copies, size};
use crate::cli::commands::{CommandResult, print_json};
use crate::client::files::survey::{Progress, administer, wait};
use crate::client::files::try_call;
use crate::error::FilesError;
use crate::{Error, say};
use admin::SocketPaths;
use clap::{ArgGroup, Args};
use lustre_like_fs::StripePattern;
use lustre_like_fs::admin::{Call, SurveyCursor, SurveyRequest};
use lustre_like_fs::layout::{STRIPE_BYTES_MAX, STRIPE_BYTES_MIN};
use lustre_like_fs::local::{self as files, CallError};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("change").required(true).multiple(true),
    after_help = "Copies are added while a file is in use. Restriping copies a file to a new inode, with the same name and \
        attributes; it skips files that are open or have several names. Exits with 1 if a file was skipped."
)]
pub struct Migrate {
    /// Copies of the data; 0: the default of `ssi fs config`.
    #[arg(long, value_name = "N", value_parser = copies(), group = "change")]
    copies: Option<u32>,
    /// Restripe with this stripe size, a multiple of 64 KiB; suffixes K, M, G [default with -c: 4M].
    #[arg(long, short = 'S', value_name = "SIZE", value_parser = size, group = "change")]
    stripe_size: Option<u64>,
    /// Restripe over so many object servers; -1: all [default with -S: all].
    #[arg(long, short = 'c', value_name = "COUNT", allow_negative_numbers = true, group = "change")]
    stripe_count: Option<i32>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Files, or directories with all below them. New files there get the same settings.
    #[arg(required = true)]
    paths: Vec<PathBuf>,
}

/// The state of a walk over the files to be migrated.
struct MigrationWalk<'a> {
    sockets: &'a SocketPaths,
    change: files::MigrateRequest,
    /// The inodes of the files that were changed.
    done: Vec<u64>,
    skipped: Vec<(PathBuf, String)>,
    progress: Progress,
}

impl Migrate {
    pub fn run(self, sockets: &SocketPaths) -> CommandResult {
        let stripe_count = self.stripe_count.map_or(0, |count| count.try_into().unwrap_or(0));
        let pattern = StripePattern { stripe_size: self.stripe_size.unwrap_or(0), stripe_count, start: 0 };
        if !pattern.is_valid() {
            return Err(FilesError::StripeSize { min: STRIPE_BYTES_MIN, max: STRIPE_BYTES_MAX }.into());
        }
        let pattern = (self.stripe_size.is_some() || self.stripe_count.is_some()).then_some(pattern);
        let change =
            files::MigrateRequest { copies: self.copies, pattern, ..files::MigrateRequest::default() };
        let mut walk = MigrationWalk {
            sockets,
            change,
            done: Vec::new(),
            skipped: Vec::new(),
            progress: Progress::start(),
        };
        for path in self.paths.iter().map(|path| in_filesystem(path)).collect::<Result<Vec<_>, _>>()? {
            walk.tree(path)?;
        }
        walk.await_copies()?;
        if self.json {
            let skipped = walk
                .skipped
                .iter()
                .map(|(path, why)| serde_json::json!({"path": path.to_string_lossy(), "reason": why}));
            print_json(
                &serde_json::json!({"migrated": walk.done.len(), "skipped": skipped.collect::<Vec<_>>()}),
            )?;
        } else {
            walk.skipped.iter().try_for_each(|(path, why)| say!("{path:?} was skipped: {why}"))?;
            say!("{} files migrated, {} skipped", walk.done.len(), walk.skipped.len())?;
        }
        Ok((!walk.skipped.is_empty()).into())
    }
}

/// Refuses a path outside the cluster's filesystem, where inode numbers would mean other files.
pub(super) fn in_filesystem(path: &Path) -> Result<PathBuf, Error> {
    let real = path.canonicalize().map_err(|error| FilesError::Unresolved { path: path.into(), error })?;
    below_mount(&real)?;
    let device = |path: &Path| path.metadata().ok().map(|stat| stat.dev());
    match real.ancestors().any(|above| device(above) == device(&real) && super::is_mount_root(above)) {
        true => Ok(real),
        false => Err(FilesError::OutsideFilesystem { path: path.into() }.into()),
    }
}

impl MigrationWalk<'_> {
    fn tree(&mut self, top: PathBuf) -> Result<(), Error> {
        let device = top.metadata().map_err(Error::step("read the attributes"))?.dev();
        let mut paths = vec![top];
        while let Some(path) = paths.pop() {
            let Some(stat) = self.unless_failed(&path, path.symlink_metadata()) else { continue };
            if stat.dev() != device {
                continue;
            }
            if stat.is_dir() {
                self.change(&path, stat.ino(), None)?;
                let entries = self.unless_failed(&path, std::fs::read_dir(&path)).into_iter().flatten();
                paths.extend(entries.filter_map(|entry| Some(self.unless_failed(&path, entry)?.path())));
            } else if stat.is_file()
                && let Some((parent, name)) = path
                    .parent()
                    .and_then(|parent| self.unless_failed(&path, parent.metadata()))
                    .zip(path.file_name())
            {
                let entry =
                    lustre_like_fs::wire::EntryName { parent: parent.ino(), name: name.as_bytes().into() };
                if self.change(&path, stat.ino(), Some(entry))? {
                    self.done.push(path.symlink_metadata().map_or(stat.ino(), |now| now.ino()));
                }
            }
            self.progress.show(|| format!("{} files migrated", self.done.len()));
        }
        Ok(())
    }

    /// Lists `path` as skipped if the `result` is an error, unless the file has been removed meanwhile.
    fn unless_failed<T>(&mut self, path: &Path, result: std::io::Result<T>) -> Option<T> {
        match result {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                self.skipped.push((path.into(), error.to_string()));
                None
            }
            result => result.ok(),
        }
    }

    /// Migrates one file. False if the file is gone or was skipped.
    fn change(
        &mut self,
        path: &Path,
        ino: u64,
        entry: Option<lustre_like_fs::wire::EntryName>,
    ) -> Result<bool, Error> {
        let call = files::Call::Migrate(files::MigrateRequest { ino, place: entry, ..self.change.clone() });
        let why = match try_call(self.sockets, call, &format!("migrating {path:?}"))? {
            Ok(_) => return Ok(true),
            Err(CallError::Failed { errno: libc::ENOENT, .. }) => return Ok(false),
            Err(CallError::Failed { errno: libc::EPERM, .. }) => {
                return Err(FilesError::NotOwner.into());
            }
            Err(CallError::Failed { errno: libc::EBUSY, .. }) => {
                "it is open, or has changed meanwhile".into()
            }
            Err(CallError::Failed { errno: libc::EMLINK, .. }) => "it has several names".into(),
            Err(CallError::Failed { errno: libc::EUCLEAN, .. }) => {
                "it is damaged, or a store that is away may have a newer copy; run `ssi fs check --repair`"
                    .into()
            }
            Err(error) => error.to_string(),
        };
        self.skipped.push((path.into(), why));
        Ok(false)
    }

    fn await_copies(&self) -> Result<(), Error> {
        let mut left = &self.done[..];
        wait(|| {
            while let [ino, rest @ ..] = left {
                let survey = SurveyRequest {
                    from: SurveyCursor { ino: *ino, ..SurveyCursor::default() },
                    single: true,
                    ..SurveyRequest::default()
                };
                if administer(self.sockets, Call::Survey(survey))?.findings.degraded > 0 {
                    return Ok(Err(format!("{} files wait for their copies", left.len())));
                }
                left = rest;
            }
            Ok(Ok(()))
        })
    }
}
