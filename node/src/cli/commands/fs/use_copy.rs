//! `ssi fs use-copy`.

use super::migrate::in_filesystem;
use super::servers::{counted_health, select};
use crate::cli::commands::{CommandResult, print_json};
use crate::client::files::stores::request;
use crate::client::files::survey::{Progress, as_json, describe};
use crate::client::files::{WAITING, call};
use crate::error::FilesError;
use crate::{Error, note, say};
use admin::SocketPaths;
use clap::Args;
use lustre_like_fs::admin::{FileProblem, SurveyCursor, SurveyFindings, SurveyRequest};
use lustre_like_fs::local::{StoresCall, StoresSurvey};
use std::os::unix::fs::DirEntryExt;
use std::path::{Path, PathBuf};

#[derive(Debug, Args)]
#[command(
    after_help = "Run `ssi fs check --repair` first: it gets back all that needs no choice, and names the copies that \
        can be chosen. The file, and the snapshots that share its data, lose what the chosen copy lacks. Data that \
        is served and has no conflict is left alone. Exits with 1 if there was nothing to choose."
)]
pub struct UseCopy {
    /// Name or number of the node that has the copy. NODE:DISK is one of its disks, by number or directory.
    node: String,
    /// The files whose copies are in conflict, or that no current copy can serve.
    #[arg(value_name = "FILE", required_unless_present = "all")]
    files: Vec<PathBuf>,
    /// All such files with a copy there, also those in snapshots and in the trash.
    #[arg(long, conflicts_with = "files")]
    all: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Reads the number from the file's directory, because stat(2) may need the stores that are gone.
fn inode_of(path: &Path) -> Result<u64, Error> {
    let unresolved = |error| FilesError::Unresolved { path: path.into(), error };
    let absolute = std::path::absolute(path).map_err(unresolved)?;
    for entry in in_filesystem(absolute.parent().unwrap_or(&absolute))?.read_dir().map_err(unresolved)? {
        let entry = entry.map_err(unresolved)?;
        if Some(&*entry.file_name()) == absolute.file_name()
            && entry.file_type().map_err(unresolved)?.is_file()
        {
            return Ok(entry.ino());
        }
    }
    Err(FilesError::NoRegularFile { path: path.into() }.into())
}

/// Chooses the copies of one file, or of all.
fn choose(sockets: &SocketPaths, stores: &[u32], ino: Option<u64>) -> Result<Vec<FileProblem>, Error> {
    let next = Some(SurveyCursor { ino: ino.unwrap_or(0), ..SurveyCursor::default() });
    let (mut findings, mut progress) =
        (SurveyFindings { next, ..SurveyFindings::default() }, Progress::start());
    while let Some(from) = findings.next {
        let step = SurveyRequest { from, single: ino.is_some(), ..SurveyRequest::default() };
        let step = request(StoresCall::UseCopy(StoresSurvey { request: step, stores: stores.into() }));
        findings.add(call(sockets, step, WAITING)?.admin.findings);
        progress.show(|| format!("{} files looked at", findings.inodes));
    }
    Ok(findings.problems)
}

impl UseCopy {
    pub fn run(self, sockets: &SocketPaths) -> CommandResult {
        let (place, health) = (select(sockets, &self.node)?, counted_health(sockets)?);
        let stores = health.stores.iter().filter(|store| place.contains(store)).map(|store| store.store().0);
        let (stores, mut outcomes, mut has_missed) = (Vec::from_iter(stores), Vec::new(), false);
        let named = self.files.iter().map(|path| Ok((format!("{path:?}"), Some(inode_of(path)?))));
        let named = named.collect::<Result<Vec<_>, Error>>()?;
        for (name, ino) in named.into_iter().chain(self.all.then(|| ("any file".into(), None))) {
            let chosen = choose(sockets, &stores, ino)?;
            if chosen.is_empty() {
                note!(
                    "ssi: {place} has no copy of {name} to choose; `ssi fs check --repair` names those that can be"
                );
            }
            has_missed |= chosen.is_empty() || chosen.iter().any(|outcome| !outcome.repaired);
            outcomes.extend(chosen);
        }
        if self.json {
            print_json(&serde_json::json!({"problems": as_json(&outcomes)}))?;
        } else {
            outcomes
                .into_iter()
                .try_for_each(|outcome| say!("{}", describe(&FileProblem { repaired: false, ..outcome })))?;
        }
        Ok(has_missed.into())
    }
}
