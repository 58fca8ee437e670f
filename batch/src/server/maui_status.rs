//! What `ssi wikid` has told the leader of Maui, so that listings can say why a job waits. It is not replicated, because
//! every poll changes it and no decision depends on it.

use crate::clock;
use crate::job::{Job, State, WaitReason};
use crate::wire::{MAUI_NOTES_MAX, MauiNews};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};

/// Maui counts as stopped once it has missed this many polls, and has been silent for `SILENT_SECONDS_MIN`.
const MISSED_POLLS: u64 = 3;
const SILENT_SECONDS_MIN: u64 = 10;
/// Maui's default, which is assumed until it has polled twice.
const POLL_SECONDS: u64 = 30;
const POLLS_MAX: usize = 9;
const USER_LIMITS: [i32; 2] = [WaitReason::JobLimit as i32, WaitReason::CoreLimit as i32];

/// The status for this daemon's queue. The service calls the leader's functions without any state of their own.
pub static MAUI: Mutex<MauiStatus> = Mutex::new(MauiStatus::new(0));

pub struct MauiStatus {
    /// When this node began to lead, or Maui was put in charge.
    since: u64,
    /// The times of the last polls.
    polls: VecDeque<u64>,
    withheld: BTreeMap<u64, i32>,
    /// The time of each job's last refused start, and the reason.
    refusals: BTreeMap<u64, (u64, String)>,
}

impl MauiStatus {
    pub const fn new(since: u64) -> MauiStatus {
        MauiStatus { since, polls: VecDeque::new(), withheld: BTreeMap::new(), refusals: BTreeMap::new() }
    }

    pub fn note(&mut self, job: u64, news: MauiNews, now: u64) {
        if let Some(why) = news.refusal {
            if self.refusals.len() >= MAUI_NOTES_MAX {
                self.refusals.pop_first();
            }
            self.refusals.insert(job, (now, why));
        } else {
            self.polls.truncate(POLLS_MAX - 1);
            self.polls.push_front(now);
            self.withheld = news.withheld;
        }
    }

    /// The time of the last poll, if the next one is overdue.
    fn silent_since(&self, now: u64) -> Option<u64> {
        let Some(last) = self.polls.front() else { return Some(self.since) };
        let pairs = self.polls.iter().zip(self.polls.iter().skip(1));
        let mut intervals: Vec<u64> = pairs.map(|(later, earlier)| later.saturating_sub(*earlier)).collect();
        intervals.sort_unstable();
        let usual = intervals.get(intervals.len() / 2).copied().unwrap_or(POLL_SECONDS);
        (now.saturating_sub(*last) > SILENT_SECONDS_MIN.max(MISSED_POLLS * usual)).then_some(*last)
    }

    /// What to tell users if Maui has stopped polling.
    pub fn silence(&self, now: u64) -> Option<String> {
        let time = clock::format(self.silent_since(now)?);
        Some(format!("Maui has not polled since {time}; check that it and `ssi wikid` run"))
    }

    /// Completes the reason and the message of a listed job that waits. Maui knows it by the number `waiting`, which
    /// for an array is that of its next subjob.
    pub fn explain(&self, job: &mut Job, waiting: u64, silence: Option<&str>) {
        let mut notes = Vec::new();
        if job.reason() == WaitReason::Scheduler {
            match self.withheld.get(&waiting) {
                // The limit is taken by jobs that are only offered so far.
                Some(reason) if silence.is_none() && USER_LIMITS.contains(reason) => {
                    job.set_reason(WaitReason::Order)
                }
                Some(reason) if silence.is_none() => job.reason = Some(*reason),
                None if silence.is_none() && job.array.is_some() => {
                    notes.push(format!("its next subjob is Maui's job {waiting}"))
                }
                _ => notes.extend(silence.map(String::from)),
            }
        }
        let refusal = self.refusals.range(job.number..job.subjobs().end).map(|(_, refusal)| refusal).max();
        if let Some((time, why)) =
            refusal.filter(|(time, _)| job.state() == State::Queued && Some(*time) >= job.requeued)
        {
            notes.push(format!("its last start was refused on {}: {why}", clock::format(*time)));
        }
        notes.extend(Some(std::mem::take(&mut job.message)).filter(|message| !message.is_empty()));
        job.message = notes.join("; ");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_array_waits_for_what_its_next_subjob_waits_for() {
        let mut status = MauiStatus::new(0);
        status.note(0, MauiNews { refusal: None, withheld: [(9, WaitReason::JobLimit.into())].into() }, 0);
        let explain = |waiting| {
            let mut array = Job { number: 7, array: crate::Array::parse("1-2"), ..Job::default() };
            array.set_reason(WaitReason::Scheduler);
            status.explain(&mut array, waiting, None);
            (array.reason(), array.message)
        };
        assert_eq!(explain(9), (WaitReason::Order, String::new()));
        assert_eq!(explain(8), (WaitReason::Scheduler, "its next subjob is Maui's job 8".into()));
    }

    #[test]
    fn maui_counts_as_stopped_after_three_of_its_usual_intervals() {
        let mut status = MauiStatus::new(5);
        assert_eq!(status.silent_since(6), Some(5));
        [60, 120, 121, 5_000, 5_060].into_iter().for_each(|time| status.note(0, MauiNews::default(), time));
        assert_eq!([5_240, 5_241].map(|now| status.silent_since(now)), [None, Some(5_060)]);
    }
}
