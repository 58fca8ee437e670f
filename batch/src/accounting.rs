//! What the queue's jobs have used. These messages are a part of the replicated state, so their tags never change.
//!
//! Each run of a job leaves one record, in the log entry that ends it. The newest million records are kept. The sums for
//! each day, user and account are kept for ever.

use crate::job::{Id, Job, JobNumber, Subscript};
use prost::{Enumeration, Message};
use std::collections::BTreeMap;
use std::ops::Bound;

/// The length of a day. Days are counted from 1970, in UTC.
pub const DAY_SECONDS: u64 = 86_400;
const RECORDS_PER_PAGE: u64 = 1_000;
/// The number of full pages that are kept.
const PAGES_MAX: usize = 1_000;
/// One request reads at most this many records or sums, because the queue can do nothing else meanwhile.
const READ_MAX: usize = 10_000;
#[doc(hidden)]
pub const NAME_CHARACTERS_MAX: usize = 40;

/// Why a run of a job ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
#[non_exhaustive]
pub enum EndCause {
    /// The script exited by itself.
    Exit = 0,
    /// A user or an external scheduler cancelled the job.
    Cancelled = 1,
    /// The job reached its time limit.
    TimeLimit = 2,
    /// The job failed after the kernel had killed one of its processes for lack of memory.
    MemoryLimit = 3,
    /// One of the job's nodes went down.
    NodeLost = 4,
    /// The job was requeued on request.
    Requeued = 5,
    /// The operator's prologue failed, so the script was not started.
    Prologue = 6,
    /// The script could not be started, or its runner was killed.
    Failure = 7,
}

impl EndCause {
    /// The cause's name as commands print it.
    pub fn name(self) -> &'static str {
        ["exit", "cancelled", "time-limit", "memory-limit", "node-lost", "requeued", "prologue", "failure"]
            [self as usize]
    }
}

/// What the processes of a job have used on its nodes. `None` stands for what no node could measure.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct ResourcesUsed {
    /// User and system time, in microseconds.
    #[prost(uint64, optional, tag = "1")]
    pub cpu_us: Option<u64>,
    /// The sum of each node's peak, in bytes. It includes the page cache.
    #[prost(uint64, optional, tag = "2")]
    pub peak_memory: Option<u64>,
    /// The number of processes that the kernel has killed for lack of memory.
    #[prost(uint64, tag = "3")]
    pub memory_kills: u64,
    /// The share of a node is missing, because that node was lost or cannot measure it.
    #[prost(bool, tag = "4")]
    pub is_partial: bool,
}

impl ResourcesUsed {
    /// The sum of the nodes' shares.
    pub(crate) fn sum(shares: impl IntoIterator<Item = Option<ResourcesUsed>>) -> ResourcesUsed {
        let add =
            |one: Option<u64>, other: Option<u64>| one.into_iter().chain(other).reduce(u64::saturating_add);
        let shares = shares.into_iter().map(Option::unwrap_or_default);
        shares.fold(ResourcesUsed::default(), |sum, share| ResourcesUsed {
            cpu_us: add(sum.cpu_us, share.cpu_us),
            peak_memory: add(sum.peak_memory, share.peak_memory),
            memory_kills: sum.memory_kills + share.memory_kills,
            is_partial: sum.is_partial || share.cpu_us.is_none(),
        })
    }
}

/// One run of a job or subjob. Times are seconds since 1970.
#[derive(Clone, PartialEq, Message)]
pub struct RunRecord {
    #[prost(uint64, tag = "1")]
    number: u64,
    #[prost(uint32, optional, tag = "2")]
    index: Option<u32>,
    /// Which run of the job this was, from 1.
    #[prost(uint32, tag = "3")]
    pub run: u32,
    /// The beginning of the job's name.
    #[prost(string, tag = "4")]
    pub name: String,
    /// The job's owner.
    #[prost(uint32, tag = "5")]
    pub uid: u32,
    /// The account of `qsub -A`; empty if there was none.
    #[prost(string, tag = "6")]
    pub account: String,
    /// The seconds from the submission, or from the end of the run before, to the start.
    #[prost(uint64, tag = "7")]
    pub waited: u64,
    /// The seconds from the start to the end.
    #[prost(uint64, tag = "8")]
    pub elapsed: u64,
    /// When the run ended.
    #[prost(uint64, tag = "9")]
    pub ended: u64,
    /// The number of allocated nodes.
    #[prost(uint32, tag = "10")]
    pub nodes: u32,
    /// The number of allocated cores.
    #[prost(uint32, tag = "11")]
    pub cores: u32,
    /// The number of allocated GPUs.
    #[prost(uint32, tag = "12")]
    pub gpus: u32,
    /// What the run's processes used.
    #[prost(message, required, tag = "13")]
    pub used: ResourcesUsed,
    /// The script's exit code.
    #[prost(uint32, optional, tag = "14")]
    pub exit_code: Option<u32>,
    /// Why the run ended; an [`EndCause`].
    #[prost(enumeration = "EndCause", tag = "15")]
    pub cause: i32,
}

impl RunRecord {
    /// The record of a job whose run ends at `time`.
    pub(crate) fn of(job: &Job, time: u64) -> RunRecord {
        let (id, started) = (job.full_id(), job.started.unwrap_or(time));
        RunRecord {
            number: id.number.0,
            index: id.index(),
            run: job.runs.max(1),
            name: job.name.chars().take(NAME_CHARACTERS_MAX).collect(),
            uid: job.uid,
            account: job.account.clone(),
            waited: started.saturating_sub(job.requeued.unwrap_or(job.submitted)),
            elapsed: time.saturating_sub(started),
            ended: time,
            nodes: job.slots.len() as u32,
            cores: job.cores(),
            gpus: job.gpus(),
            used: job.used.unwrap_or(ResourcesUsed { is_partial: true, ..ResourcesUsed::default() }),
            exit_code: job.exit_code,
            cause: job.cause.unwrap_or_default(),
        }
    }

    /// The job's id.
    pub fn id(&self) -> Id {
        Id { number: JobNumber(self.number), subscript: self.index.map_or(Subscript::None, Subscript::Index) }
    }
}

/// The sums over some runs.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct UsageSum {
    /// The number of runs.
    #[prost(uint64, tag = "1")]
    pub runs: u64,
    /// The seconds that they waited.
    #[prost(uint64, tag = "2")]
    pub waited: u64,
    /// The allocated cores, times the seconds for which they were held.
    #[prost(uint64, tag = "3")]
    pub core_seconds: u64,
    /// The allocated GPUs, times the seconds for which they were held.
    #[prost(uint64, tag = "4")]
    pub gpu_seconds: u64,
    /// The measured processor time, in microseconds.
    #[prost(uint64, tag = "5")]
    pub cpu_us: u64,
    /// The largest peak memory of one run, in bytes.
    #[prost(uint64, tag = "6")]
    pub peak_memory: u64,
    /// The processor time and memory of a run are missing, in whole or in part.
    #[prost(bool, tag = "7")]
    pub is_partial: bool,
}

impl UsageSum {
    /// Adds the runs of `other`.
    pub fn add(&mut self, other: UsageSum) {
        self.runs = self.runs.saturating_add(other.runs);
        self.waited = self.waited.saturating_add(other.waited);
        self.core_seconds = self.core_seconds.saturating_add(other.core_seconds);
        self.gpu_seconds = self.gpu_seconds.saturating_add(other.gpu_seconds);
        self.cpu_us = self.cpu_us.saturating_add(other.cpu_us);
        self.peak_memory = self.peak_memory.max(other.peak_memory);
        self.is_partial |= other.is_partial;
    }
}

/// The runs of one user and account that ended on one day.
#[derive(Clone, PartialEq, Message)]
pub struct DailyUsage {
    /// The day; see [`DAY_SECONDS`].
    #[prost(uint64, tag = "1")]
    pub day: u64,
    /// The jobs' owner.
    #[prost(uint32, tag = "2")]
    pub uid: u32,
    /// The jobs' account.
    #[prost(string, tag = "3")]
    pub account: String,
    /// What they used.
    #[prost(message, required, tag = "4")]
    pub sum: UsageSum,
}

impl DailyUsage {
    /// A key that sorts by day.
    pub(crate) fn key(&self) -> String {
        format!("{:06} {} {}", self.day, self.uid, self.account)
    }
}

/// Selects runs; what is `None` selects all.
#[derive(Clone, PartialEq, Message)]
pub struct UsageFilter {
    /// The jobs' owner. Users get only their own.
    #[prost(uint32, optional, tag = "1")]
    pub uid: Option<u32>,
    /// The jobs' account.
    #[prost(string, optional, tag = "2")]
    pub account: Option<String>,
    /// The first day on which they may have ended.
    #[prost(uint64, optional, tag = "3")]
    pub first_day: Option<u64>,
    /// The last such day.
    #[prost(uint64, optional, tag = "4")]
    pub last_day: Option<u64>,
}

impl UsageFilter {
    fn selects(&self, day: u64, uid: u32, account: &str) -> bool {
        (self.first_day.unwrap_or(0)..=self.last_day.unwrap_or(u64::MAX)).contains(&day)
            && self.uid.is_none_or(|wanted| wanted == uid)
            && self.account.as_ref().is_none_or(|wanted| wanted == account)
    }
}

/// A request for one part of the records or of the sums. Its reply has the request for the next part.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct UsageQuery {
    #[prost(message, required, tag = "1")]
    pub filter: UsageFilter,
    /// For records: only those of pages with lower numbers.
    #[prost(uint64, optional, tag = "2")]
    pub before_page: Option<u64>,
    /// For sums: only those with a greater [`DailyUsage::key`].
    #[prost(string, tag = "3")]
    pub after_key: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Ledger {
    /// The records, each behind its length. They stay encoded, so that they take little memory and a snapshot only copies
    /// them.
    #[prost(bytes = "vec", repeated, tag = "1")]
    pages: Vec<Vec<u8>>,
    /// The number of records that were ever added.
    #[prost(uint64, tag = "2")]
    count: u64,
    #[prost(btree_map = "string, message", tag = "3")]
    days: BTreeMap<String, DailyUsage>,
}

impl Ledger {
    pub fn add(&mut self, record: &RunRecord) {
        if self.count.is_multiple_of(RECORDS_PER_PAGE) {
            self.pages.drain(..self.pages.len().saturating_sub(PAGES_MAX));
            self.pages.last_mut().into_iter().for_each(Vec::shrink_to_fit);
            self.pages.push(Vec::new());
        }
        self.count += 1;
        self.pages
            .last_mut()
            .into_iter()
            .for_each(|page| page.extend(record.encode_length_delimited_to_vec()));
        let (day, account) = (record.ended / DAY_SECONDS, record.account.clone());
        let daily = DailyUsage { day, uid: record.uid, account, sum: UsageSum::default() };
        self.days.entry(daily.key()).or_insert(daily).sum.add(UsageSum {
            runs: 1,
            waited: record.waited,
            core_seconds: record.elapsed.saturating_mul(record.cores.into()),
            gpu_seconds: record.elapsed.saturating_mul(record.gpus.into()),
            cpu_us: record.used.cpu_us.unwrap_or(0),
            peak_memory: record.used.peak_memory.unwrap_or(0),
            is_partial: record.used.is_partial,
        });
    }

    /// Some of the selected records, the newest first, and the query for older ones.
    pub fn records(&self, query: UsageQuery) -> (Vec<RunRecord>, Option<UsageQuery>) {
        let first_page = self.count.div_ceil(RECORDS_PER_PAGE) - self.pages.len() as u64;
        let end = query.before_page.map_or(u64::MAX, |page| page.saturating_sub(first_page));
        let end = end.min(self.pages.len() as u64) as usize;
        let start = end.saturating_sub(READ_MAX / RECORDS_PER_PAGE as usize);
        let mut records = Vec::new();
        for mut rest in self.pages[start..end].iter().map(Vec::as_slice) {
            let all = std::iter::from_fn(|| RunRecord::decode_length_delimited(&mut rest).ok());
            records.extend(
                all.filter(|run| query.filter.selects(run.ended / DAY_SECONDS, run.uid, &run.account)),
            );
        }
        records.reverse();
        (records, (start > 0).then(|| UsageQuery { before_page: Some(first_page + start as u64), ..query }))
    }

    /// Some of the selected sums, the oldest first, and the query for later ones.
    pub fn sums(&self, query: UsageQuery) -> (Vec<DailyUsage>, Option<UsageQuery>) {
        let after = (Bound::Excluded(&query.after_key[..]), Bound::Unbounded);
        let read: Vec<&DailyUsage> =
            self.days.range::<str, _>(after).map(|(_, daily)| daily).take(READ_MAX).collect();
        let selected = read.iter().filter(|daily| query.filter.selects(daily.day, daily.uid, &daily.account));
        let sums = selected.map(|daily| (*daily).clone()).collect();
        (sums, read.get(READ_MAX - 1).map(|last| UsageQuery { after_key: last.key(), ..query }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Run `n` ends in hour `n`, belongs to user `n % 60` and has used `n` microseconds.
    fn ledger(runs: u64) -> Ledger {
        let mut ledger = Ledger::default();
        for n in 0..runs {
            let used = ResourcesUsed { cpu_us: Some(n), ..ResourcesUsed::default() };
            let (uid, ended) = (n as u32 % 60, n * 3_600);
            ledger.add(&RunRecord {
                number: n,
                uid,
                ended,
                elapsed: 2,
                cores: 3,
                used,
                ..RunRecord::default()
            });
        }
        Ledger::decode(&ledger.encode_to_vec()[..]).unwrap()
    }

    fn all<T>(filter: UsageFilter, read: impl Fn(UsageQuery) -> (Vec<T>, Option<UsageQuery>)) -> Vec<T> {
        let (mut found, mut next) = (Vec::new(), Some(UsageQuery { filter, ..UsageQuery::default() }));
        while let Some(query) = next {
            let part;
            (part, next) = read(query);
            found.extend(part);
        }
        found
    }

    fn check(runs: u64, kept: u64) {
        let ledger = ledger(runs);
        let records = all(UsageFilter::default(), |query| ledger.records(query));
        assert!(records.iter().map(|record| record.number).eq((runs - kept..runs).rev()));
        let mut sum = UsageSum::default();
        all(UsageFilter::default(), |query| ledger.sums(query)).iter().for_each(|daily| sum.add(daily.sum));
        assert_eq!((sum.runs, sum.core_seconds, sum.cpu_us), (runs, 6 * runs, runs * (runs - 1) / 2));
        let filter = UsageFilter { uid: Some(7), first_day: Some(1), last_day: Some(5), account: None };
        let sums = all(filter, |query| ledger.sums(query));
        assert_eq!(Vec::from_iter(sums.iter().map(|daily| daily.sum.cpu_us)), [67, 127]);
    }

    #[test]
    fn records_and_sums_are_read_whole_in_parts() {
        check(12_345, 12_345);
    }

    #[test]
    #[ignore = "long"]
    fn a_million_records_are_kept_and_the_sums_cover_older_runs_too() {
        check(1_002_500, 1_000_500);
    }
}
