//! `qselect`: prints the ids of the jobs that meet some conditions.

use super::attributes::{is_destination, state_letter};
use crate::cli::commands::{CommandResult, print_json};
use crate::client::jobs::{connect, user};
use crate::owner::Owner;
use crate::say;
use admin::SocketPaths;
use batch::{Job, ListingFilter};
use clap::Args;
use std::path::Path;

/// Arguments of `qselect`.
#[derive(Debug, Args)]
#[command(after_help = "Users see only their own jobs.\n\nExamples:\n  qdel $(qselect -s Q -N sweep)")]
pub struct Qselect {
    /// Only jobs in one of these states, as qstat shows them: QH.
    #[arg(short, value_name = "LETTERS", value_parser = |text: &str| {
        text.chars().all(|letter| "BEFHMQRSTUWX".contains(letter)).then(|| text.to_owned()).ok_or("expected letters such as Q, H and R")
    })]
    states: Option<String>,
    /// Only the jobs of these users.
    #[arg(short, value_name = "LIST", value_delimiter = ',')]
    users: Vec<String>,
    /// Only jobs with this name.
    #[arg(short = 'N')]
    name: Option<String>,
    /// Only the jobs of this account.
    #[arg(short = 'A')]
    account: Option<String>,
    /// Only jobs that are rerunnable (y), or that are not (n).
    #[arg(short, value_parser = ["y", "n"])]
    rerunnable: Option<String>,
    /// The queue or server; there is only batch@ssi.
    #[arg(short, value_parser = |text: &str| is_destination(text).then(|| text.to_owned()).ok_or("there is one queue, named batch"))]
    queue: Option<String>,
    /// Include jobs that have ended.
    #[arg(short = 'x')]
    ended: bool,
    /// Only jobs that have ended.
    #[arg(short = 'H')]
    history: bool,
    /// Only arrays.
    #[arg(short = 'J')]
    arrays: bool,
    /// Select subjobs in place of their arrays.
    #[arg(short = 'T')]
    subjobs: bool,
    /// Print the ids as JSON.
    #[arg(long)]
    json: bool,
}

impl Qselect {
    fn is_wanted(&self, job: &Job) -> bool {
        let is_owner = |name: &String| name.split('@').next() == Some(&user(job.uid));
        self.states.as_ref().is_none_or(|letters| letters.contains(state_letter(job)))
            && self.name.as_ref().is_none_or(|name| *name == job.name)
            && self.account.as_ref().is_none_or(|account| *account == job.account)
            && self.rerunnable.as_ref().is_none_or(|wanted| (wanted == "y") == job.rerunnable)
            && (!self.history || job.state().is_final())
            && (!self.arrays || job.array.is_some() || job.subjob.is_some())
            && !(self.subjobs && job.array.is_some())
            && (self.users.is_empty() || self.users.iter().any(is_owner))
    }

    pub fn run(mut self, dir: Option<&Path>) -> CommandResult {
        let sockets = SocketPaths::find(dir)?;
        self.users.iter_mut().for_each(|user| Owner::of(&sockets).rename(user));
        let filter = ListingFilter { ended: self.ended || self.history, subjobs: self.subjobs };
        let jobs = connect(&sockets)?.list(filter)?;
        let mut ids = jobs.iter().filter(|job| self.is_wanted(job)).map(|job| job.full_id().to_string());
        if self.json { print_json(&ids.collect()) } else { ids.try_for_each(|id| say!("{id}")).map(|()| 0) }
    }
}
