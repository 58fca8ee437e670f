//! `qalter`: changes what a job has requested.

use super::change::for_each;
use crate::cli::commands::CommandResult;
use crate::cli::commands::jobs::BatchJobIds;
use crate::client::view;
use crate::note;
use admin::SocketPaths;
use batch::script::Script;
use clap::Args;
use launcher::hosts::Resolver;
use std::path::Path;

/// Arguments of `qalter`.
#[derive(Debug, Args)]
#[command(
    after_help = "Of a running job, only -N, -A and -r can be changed; root can also raise its walltime. A change of an \
    array holds for its queued subjobs. A new select or nodes replaces the requests for memory, GPUs and classes too."
)]
pub struct Qalter {
    /// The job's name.
    #[arg(short = 'N', long)]
    name: Option<String>,
    /// Resources, as for qsub.
    #[arg(short = 'l', long, value_name = "LIST")]
    resources: Vec<String>,
    /// The account that the job's usage is recorded under.
    #[arg(short = 'A', long, value_name = "NAME")]
    account: Option<String>,
    /// Whether the job may be run again: y or n.
    #[arg(short, long, value_name = "y|n")]
    rerunnable: Option<String>,
    /// Do not start before [[[[CC]YY]MM]DD]hhmm[.SS].
    #[arg(short = 'a', long, value_name = "TIME")]
    begin: Option<String>,
    /// The signal before the time limit, as for qsub.
    #[arg(long, value_name = "[B:]SIGNAL@SECONDS")]
    signal: Option<String>,
    #[command(flatten)]
    ids: BatchJobIds,
}

impl Qalter {
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let (table, local) = view(&SocketPaths::find(dir)?)?;
        let signal = self.signal.as_ref().map(|signal| format!("signal={signal}"));
        let options = [
            ('N', self.name.as_slice()),
            ('l', &self.resources),
            ('A', self.account.as_slice()),
            ('r', self.rerunnable.as_slice()),
            ('a', self.begin.as_slice()),
            ('W', signal.as_slice()),
        ];
        for_each("qalter", dir, &self.ids, false, |queue, job| {
            let mut script = Script::of_job(job, Resolver::new(&table, base::NodeId(local)));
            for (letter, values) in options {
                values.iter().try_for_each(|value| script.option(letter, value))?;
            }
            for warning in script.all_warnings() {
                note!("qalter: warning: {warning}");
            }
            Ok(queue.alter(script.altered()?)?)
        })
    }
}
