//! An index of the queued jobs by shape. Jobs of one shape are alike to the scheduler: if one must wait, so must the rest.

use crate::job::Job;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Shape {
    /// Subjobs differ only in their holds.
    Subjob { array: u64, is_held: bool },
    /// The encoding of all that decides whether a job starts.
    Job(Vec<u8>),
}

impl Shape {
    fn of(job: &Job) -> Shape {
        let is_held = job.user_hold || job.operator_hold;
        match job.subjob {
            Some(subjob) => Shape::Subjob { array: subjob.array, is_held },
            // No such job starts, whatever it asks for.
            None if is_held || !job.dependencies.is_empty() => Shape::Job(Vec::new()),
            None => {
                let mut request = Job { uid: job.uid, walltime: job.walltime, ..Job::default() };
                request.copy_placement(job);
                Shape::Job(request.encode_to_vec())
            }
        }
    }
}

#[derive(Debug, Default, PartialEq)]
pub struct QueuedJobs {
    shapes: BTreeMap<u64, Arc<Shape>>,
    members: BTreeMap<Arc<Shape>, BTreeSet<u64>>,
    /// The lowest number of each shape.
    firsts: BTreeSet<u64>,
}

impl QueuedJobs {
    pub fn len(&self) -> usize {
        self.shapes.len()
    }

    /// The lowest number from `from` on.
    pub fn next(&self, from: u64) -> Option<u64> {
        self.shapes.range(from..).next().map(|(number, _)| *number)
    }

    pub fn firsts(&self) -> impl Iterator<Item = u64> {
        self.firsts.iter().copied()
    }

    pub fn next_of_shape(&self, number: u64) -> Option<u64> {
        self.members[self.shapes.get(&number)?].range(number + 1..).next().copied()
    }

    /// Enters a job, or moves it to its present shape. A job that does not wait to be started is removed.
    pub fn update(&mut self, job: &Job) {
        if let Some(shape) = self.shapes.remove(&job.number) {
            self.change(shape, |members| members.remove(&job.number));
        }
        if job.array.is_none() && job.state() == crate::State::Queued {
            let shape = Shape::of(job);
            let shape =
                self.members.get_key_value(&shape).map_or_else(|| shape.into(), |(known, _)| known.clone());
            self.shapes.insert(job.number, Arc::clone(&shape));
            self.change(shape, |members| members.insert(job.number));
        }
    }

    fn change(&mut self, shape: Arc<Shape>, change: impl FnOnce(&mut BTreeSet<u64>) -> bool) {
        let members = self.members.entry(shape.clone()).or_default();
        members.first().map(|first| self.firsts.remove(first));
        change(members);
        match members.first() {
            Some(first) => _ = self.firsts.insert(*first),
            None => _ = self.members.remove(&shape),
        }
    }
}
