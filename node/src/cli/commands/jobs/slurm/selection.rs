//! Selects jobs by their ids, and by the filters that `squeue`, `sacct` and `scancel` share.

use super::job_row::STATES;
use crate::Error;
use crate::owner::Owner;
use admin::SocketPaths;
use admin::wire::View;
use batch::slurm::{PARTITION, Problem, values};
use batch::{Array, Client, Job, JobNumber, ListingFilter};
use clap::builder::NonEmptyStringValueParser;
use launcher::hosts::Resolver;
use std::collections::{BTreeMap, BTreeSet};

/// With more ids than this, one listing of the queue is faster than a request for each.
const LOOKUPS_MAX: usize = 32;

/// An id that names none of the caller's jobs, in the words for which tools look.
#[derive(Debug, thiserror::Error)]
#[error("Invalid job id specified: you have no job {0}")]
pub struct UnknownJob(pub String);

impl From<UnknownJob> for Error {
    fn from(error: UnknownJob) -> Error {
        Error::Command(error.into())
    }
}

/// Pairs of a job's number, and the index if only one of its subjobs is meant.
#[derive(Default)]
pub struct Ids(BTreeSet<(u64, Option<u32>)>);

impl Ids {
    /// Reads lists of `7`, `7_3` and `7_[1,4-6]`.
    pub fn parse(lists: &[String]) -> Result<Ids, Error> {
        let (mut ids, mut in_brackets) = (Ids::default(), false);
        let separates = |letter: char| {
            in_brackets = letter == '[' || in_brackets && letter != ']';
            !in_brackets && (letter == ',' || letter.is_whitespace())
        };
        for word in lists.join(",").split(separates).filter(|word| !word.is_empty()) {
            let range = word.strip_suffix(']').and_then(|rest| rest.split_once("_["));
            match range.and_then(|(number, indices)| number.parse::<u64>().ok().zip(Array::parse(indices))) {
                Some((number, array)) => ids.0.extend(array.indices().map(|index| (number, Some(index)))),
                None => {
                    let id = values::id(word).map_err(|problem| problem.at(word))?;
                    ids.0.insert((id.number.0, id.index()));
                }
            }
        }
        if ids.is_empty() && !lists.is_empty() {
            // An empty variable in a script must not select all jobs.
            return Err(Problem::Expected("a job id such as 7 or 7_3").at("\"\"").into());
        }
        Ok(ids)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// True if the job itself is named, and not just its array.
    pub fn names(&self, job: &Job) -> bool {
        self.0.contains(&(job.number, None))
            || job.subjob.is_some_and(|own| self.0.contains(&(own.array, Some(own.index))))
    }

    /// True if the job or its array is named, or no job is.
    pub fn covers(&self, job: &Job) -> bool {
        self.is_empty() || self.names(job) || self.0.contains(&(job.full_id().number.0, None))
    }

    /// The ids that name none of these jobs.
    pub fn missing(&self, jobs: &[Job]) -> Vec<UnknownJob> {
        let mut left = self.0.clone();
        for job in jobs {
            left.remove(&(job.number, None));
            left.remove(&(job.full_id().number.0, job.full_id().index()));
        }
        let text = |(number, index): (u64, Option<u32>)| {
            index.map_or(number.to_string(), |index| format!("{number}_{index}"))
        };
        left.into_iter().map(text).map(UnknownJob).collect()
    }

    /// At least the jobs that are covered, with their arrays. Without ids, ended jobs are listed only on request.
    pub fn fetch(&self, queue: &mut Client, ended: bool) -> Result<Vec<Job>, Error> {
        if self.is_empty() || self.0.len() > LOOKUPS_MAX {
            return Ok(queue.list(ListingFilter { ended: ended || !self.is_empty(), subjobs: true })?);
        }
        let mut jobs = BTreeMap::new();
        for (number, index) in &self.0 {
            let Some(job) = queue.job(JobNumber(*number))? else { continue };
            let subjobs = match index.map(|index| job.subjob_number(index)) {
                None => queue.subjobs(&job)?,
                Some(None) => Vec::new(),
                Some(Some(subjob)) => Vec::from_iter(queue.job(subjob)?),
            };
            jobs.extend(subjobs.into_iter().chain([job]).map(|job| (job.number, job)));
        }
        Ok(jobs.into_values().collect())
    }
}

/// Parses a user's name or number for clap.
pub fn uid(name: &str) -> Result<u32, &'static str> {
    crate::sys::user_id(name).or(name.parse().ok()).ok_or("there is no such user")
}

/// Parses a state's name or code, or `all`, for clap.
pub fn state_name(word: &str) -> Result<String, &'static str> {
    let word = word.to_ascii_uppercase();
    let found =
        STATES.into_iter().chain([("ALL", "ALL")]).find(|(name, code)| *name == word || *code == word);
    found.map(|(name, _)| name.into()).ok_or("expected all, or a state such as PENDING or R")
}

/// The nodes of an optional host list.
pub fn nodes(list: Option<&str>, (table, local): &(View, u32)) -> Result<Vec<u32>, Error> {
    let hosts = list
        .map(|list| Resolver::new(table, base::NodeId(*local)).list("the node list", list))
        .transpose()?;
    Ok(hosts.into_iter().flatten().map(|host| host.node.0).collect())
}

/// Conditions on jobs. An empty list admits all.
#[derive(Debug, Default, PartialEq, clap::Args)]
pub struct Filter {
    /// Only the jobs of these users.
    #[arg(short, long, alias = "user", value_name = "LIST", value_delimiter = ',', value_parser = uid)]
    users: Vec<u32>,
    /// Only your own jobs.
    #[arg(long)]
    me: bool,
    /// The caller's uid in the cluster, once [`Filter::resolve_users`] has found it.
    #[arg(skip)]
    caller: Option<u32>,
    /// Only jobs with these names.
    #[arg(short, long, value_name = "LIST", value_delimiter = ',')]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub names: Vec<String>,
    /// Only the jobs of these accounts.
    #[arg(short = 'A', long, value_name = "LIST", value_delimiter = ',')]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    accounts: Vec<String>,
    /// Only jobs in these states, or all.
    #[arg(short = 't', long, value_name = "LIST", value_delimiter = ',', value_parser = state_name)]
    pub states: Vec<String>,
    /// Only jobs on these nodes.
    #[arg(short = 'w', long, value_name = "LIST")]
    pub nodelist: Option<String>,
    /// Any name means the one partition, as it does at submission; scancel takes only batch.
    #[arg(short, long, value_name = "NAME")]
    partition: Option<String>,
}

impl Filter {
    /// Translates the users to those of the cluster. This must precede [`Filter::admits`].
    pub fn resolve_users(&mut self, sockets: &SocketPaths) {
        let (owner, own) = (Owner::of(sockets), rustix::process::geteuid().as_raw());
        self.users.iter_mut().for_each(|uid| *uid = owner.uid_inside(*uid));
        self.caller = Some(if sockets.in_view { own } else { owner.uid_inside(own) });
    }

    pub fn has_other_partition(&self) -> bool {
        self.partition.as_ref().is_some_and(|name| name != PARTITION)
    }

    /// `nodes` are those of [`Filter::nodelist`].
    pub fn admits(&self, job: &Job, state: &str, nodes: &[u32]) -> bool {
        (self.users.is_empty() || self.users.contains(&job.uid))
            && (!self.me || Some(job.uid) == self.caller)
            && (self.names.is_empty() || self.names.contains(&job.name))
            && (self.accounts.is_empty() || self.accounts.contains(&job.account))
            && (self.states.is_empty() || self.states.iter().any(|own| own == state || own == "ALL"))
            && (nodes.is_empty() || job.slots.iter().any(|slot| nodes.contains(&slot.node)))
    }
}
