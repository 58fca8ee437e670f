//! Operations of the PMIx server that wait for `ssirun`: fences, fetches, and the requests of ranks.

use super::types::{DUPLICATE_KEY, FAILED, NOT_FOUND, Proc, RANK_WILDCARD, SUCCESS, TIMEOUT};
use super::upcalls::{Answer, Completion};
use crate::naming;
use crate::protocol::{Entry, Fence, Member, Modex, Operation, Outcome, Reply, Report, Request};
use std::collections::HashMap;

/// The ids of PMI-1's requests, which are local ranks, lie below it.
const FIRST_REQUEST: u64 = 1 << 32;

pub struct Exchanges {
    job: u64,
    world: u32,
    node: u32,
    /// Oldest first, without their data.
    fences: Vec<(Fence, Completion)>,
    fetches: Vec<(Member, Completion)>,
    requests: HashMap<u64, Completion>,
    next_request: u64,
}

impl Exchanges {
    pub fn new(job: u64, world: u32, node: u32) -> Exchanges {
        let (fences, fetches, requests) = Default::default();
        Exchanges { job, world, node, fences, fetches, requests, next_request: FIRST_REQUEST }
    }

    fn member(&self, proc: &Proc) -> Option<Member> {
        let rank = if proc.rank == RANK_WILDCARD { Member::ALL } else { proc.rank };
        Some(Member { world: naming::world_of(self.job, &proc.name())?, rank })
    }

    /// `None` if it has failed at once.
    pub fn begin_fence(&mut self, procs: &[Proc], fence: Fence, completion: Completion) -> Option<Report> {
        let Some(mut members) =
            procs.iter().map(|proc| self.member(proc).map(Member::pack)).collect::<Option<Vec<_>>>()
        else {
            completion.fail(NOT_FOUND);
            return None;
        };
        members.sort_unstable();
        members.dedup();
        if members == [Member { world: self.world, rank: Member::ALL }.pack()] {
            members.clear();
        }
        let fence = Fence { pmix: true, members, ..fence };
        self.fences.push((fence.identity(), completion));
        Some(Report::Fence(fence))
    }

    pub fn complete_fence(&mut self, fence: Fence) {
        let identity = fence.identity();
        if let Some(at) = self.fences.iter().position(|(open, _)| *open == identity) {
            self.fences.remove(at).1.finish(Answer {
                data: fence.data,
                context: fence.context,
                ..Answer::default()
            });
        }
    }

    /// `None` if it has failed at once.
    pub fn begin_fetch(&mut self, proc: &Proc, completion: Completion) -> Option<Report> {
        // Every server has all job-level data already.
        let Some(member) = self.member(proc).filter(|member| member.rank < crate::RANKS_MAX) else {
            completion.fail(NOT_FOUND);
            return None;
        };
        self.fetches.push((member, completion));
        Some(Report::ModexRequest(Modex {
            world: member.world,
            rank: member.rank,
            node: self.node,
            ..Modex::default()
        }))
    }

    pub fn complete_fetch(&mut self, modex: Modex) {
        if let Some(at) = self.fetches.iter().position(|(member, _)| *member == modex.member()) {
            self.fetches.remove(at).1.finish(Answer {
                status: modex.status,
                data: modex.data,
                ..Answer::default()
            });
        }
    }

    pub fn begin_request(&mut self, rank: u32, operation: Operation, completion: Completion) -> Report {
        self.next_request += 1;
        self.requests.insert(self.next_request, completion);
        Report::Request(Request { id: self.next_request, rank, operation: Some(operation) })
    }

    /// Gives back a reply that is not for PMIx.
    pub fn complete_request(&mut self, reply: Reply) -> Option<Reply> {
        let Some(completion) = self.requests.remove(&reply.id) else { return Some(reply) };
        let status = match reply.outcome() {
            Outcome::Done => SUCCESS,
            Outcome::NotFound => NOT_FOUND,
            Outcome::Duplicate => DUPLICATE_KEY,
            Outcome::TimedOut => TIMEOUT,
            Outcome::Refused => FAILED,
        };
        let with_publisher = |entry: Entry| {
            let Member { world, rank } = entry.publisher.unwrap_or_default();
            (Proc::new(&naming::namespace(self.job, world), rank), entry)
        };
        completion.finish(Answer {
            status,
            entries: reply.entries.into_iter().map(with_publisher).collect(),
            namespace: if status == SUCCESS {
                naming::namespace(self.job, reply.world)
            } else {
                String::new()
            },
            ..Answer::default()
        });
        None
    }
}
