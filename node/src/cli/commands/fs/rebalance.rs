//! `ssi fs rebalance`.

use crate::cli::commands::{CommandResult, print_json};
use crate::client::files::call;
use crate::client::files::survey::{Progress, overview};
use crate::say;
use crate::units::format_bytes;
use admin::SocketPaths;
use clap::Args;
use lustre_like_fs::local::Call;

#[derive(Debug, Args)]
#[command(
    after_help = "Moves copies until the stores' shares in use differ by 5% at most, and spreads them over the racks. \
    Files stay in use, and the work is bound by the rebuild rate. It stops when this command is interrupted. \
    Exits with 1 if a copy could not be moved."
)]
pub struct Rebalance {
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Rebalance {
    pub fn run(self, sockets: &SocketPaths) -> CommandResult {
        let (total, mut progress, mut next) = (overview(sockets)?.inodes, Progress::start(), Some(0));
        let (mut inodes, mut moved, mut bytes, mut failed) = (0, 0, 0, 0);
        while let Some(from) = next {
            let step = call(sockets, Call::Rebalance(from), "moving a copy")?.rebalanced;
            (inodes, moved, bytes, failed) =
                (inodes + step.inodes, moved + step.moved, bytes + step.bytes, failed + step.failed);
            progress.show(|| format!("{inodes} of {total} inodes, {} moved", format_bytes(bytes)));
            next = step.next;
        }
        if self.json {
            print_json(&serde_json::json!({"moved": moved, "bytes": bytes, "failed": failed}))?;
        } else if failed == 0 {
            say!("moved {moved} copies, {}", format_bytes(bytes))?;
        } else {
            say!(
                "moved {moved} copies, {}; the leader's ssid-data.log says why {failed} could not be moved",
                format_bytes(bytes)
            )?;
        }
        Ok((failed > 0).into())
    }
}
