//! `ssi fs check`.

use crate::cli::commands::{CommandResult, print_json};
use crate::client::files::responses::for_each;
use crate::client::files::survey::{Progress, as_json, describe, survey};
use crate::client::files::{call, explained};
use crate::units::format_bytes;
use crate::{Error, say};
use admin::SocketPaths;
use clap::Args;
use lustre_like_fs::admin::SurveyDepth;
use lustre_like_fs::local::{Call, CallError, Miscount};
use lustre_like_fs::quota::{SubjectKind, Usage};
use std::collections::HashSet;

#[derive(Debug, Args)]
#[command(
    after_help = "Files stay in use. Exits with 1 if a file is still damaged or unavailable, or if usage is miscounted."
)]
pub struct Check {
    /// Restore damaged copies from good ones, and correct the counters of the quotas.
    #[arg(long)]
    repair: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Check {
    pub fn run(self, sockets: &SocketPaths) -> CommandResult {
        // Flush first, so that buffered changes are checked too. If a store fails, the findings show that.
        let _ = call(sockets, Call::SyncCluster(()), "waiting for the disks");
        let findings =
            survey(sockets, if self.repair { SurveyDepth::Repair } else { SurveyDepth::Check }, 0)?;
        let miscounts = check_usage(sockets, self.repair)?;
        let files = |repaired: bool| -> HashSet<u64> {
            findings
                .problems
                .iter()
                .filter(|problem| problem.repaired == repaired)
                .map(|problem| problem.ino)
                .collect()
        };
        let (damaged, repaired) = (files(false).len(), files(true).difference(&files(false)).count());
        if self.json {
            print_json(
                &serde_json::json!({"files": findings.files, "bytes": findings.bytes, "damaged": damaged,
                "repaired": repaired, "problems": as_json(&findings.problems),
                "miscounts": miscounts.iter().map(miscount_as_json).collect::<Vec<_>>()}),
            )?;
        } else {
            findings.problems.iter().try_for_each(|problem| say!("{}", describe(problem)))?;
            let outcome =
                if self.repair { " (corrected)" } else { "; `ssi fs check --repair` corrects that" };
            miscounts.iter().try_for_each(|miscount| say!("{}{outcome}", describe_miscount(miscount)))?;
            say!(
                "checked {} files, {}: {damaged} damaged, {repaired} repaired",
                findings.files,
                format_bytes(findings.bytes)
            )?;
        }
        Ok((damaged > 0 || (!miscounts.is_empty() && !self.repair)).into())
    }
}

/// The counters that differ from a recount. An older release cannot tell.
fn check_usage(sockets: &SocketPaths, repairs: bool) -> Result<Vec<Miscount>, Error> {
    let (mut progress, mut miscounts) = (Progress::start(), Vec::new());
    let ended = for_each(sockets, Call::CheckUsage(repairs), |response| {
        miscounts.extend(response.miscounts);
        progress.show(|| "recounting the usage of the quotas".into());
        Ok(())
    });
    match ended? {
        Ok(()) | Err(CallError::Failed { errno: libc::ENOSYS, .. }) => Ok(miscounts),
        Err(error) => Err(explained(error)),
    }
}

fn describe_miscount(miscount @ Miscount { subject, recorded, recounted, path, .. }: &Miscount) -> String {
    let owner = match (subject.kind(), path) {
        (SubjectKind::User, _) => format!("user {}", subject.id),
        (SubjectKind::Group, _) => format!("group {}", subject.id),
        (_, Some(path)) => format!("/ssi{}", String::from_utf8_lossy(path).escape_debug()),
        (_, None) => "no present directory quota".into(),
    };
    let what = if miscount.is_of_snapshots() { "the files in snapshots" } else { "the files" };
    let amount = |Usage { bytes, inodes }: &Usage| format!("{bytes} bytes and {inodes} inodes");
    format!("{owner}: {what} are counted as {}, but have {}", amount(recorded), amount(recounted))
}

fn miscount_as_json(
    miscount @ Miscount { subject, recorded, recounted, .. }: &Miscount,
) -> serde_json::Value {
    serde_json::json!({"kind": subject.kind(), "id": subject.id, "snapshots": miscount.is_of_snapshots(),
        "bytes": recorded.bytes, "inodes": recorded.inodes,
        "recounted_bytes": recounted.bytes, "recounted_inodes": recounted.inodes})
}
