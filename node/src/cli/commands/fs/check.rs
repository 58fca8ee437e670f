//! `ssi fs check`.

use crate::cli::commands::{CommandResult, print_json};
use crate::client::files::call;
use crate::client::files::survey::{as_json, describe, survey};
use crate::say;
use crate::units::format_bytes;
use admin::SocketPaths;
use clap::Args;
use lustre_like_fs::admin::SurveyDepth;
use lustre_like_fs::local::Call;
use std::collections::HashSet;

#[derive(Debug, Args)]
#[command(after_help = "Files stay in use. Exits with 1 if a file is still damaged or unavailable.")]
pub struct Check {
    /// Restore damaged copies from good ones.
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
                "repaired": repaired, "problems": as_json(&findings.problems)}),
            )?;
        } else {
            findings.problems.iter().try_for_each(|problem| say!("{}", describe(problem)))?;
            say!(
                "checked {} files, {}: {damaged} damaged, {repaired} repaired",
                findings.files,
                format_bytes(findings.bytes)
            )?;
        }
        Ok((damaged > 0).into())
    }
}
