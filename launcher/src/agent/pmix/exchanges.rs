//! Operations of the PMIx server that wait for `ssirun`: fences, fetches, and the requests of ranks.

use super::types::{DUPLICATE_KEY, FAILED, NOT_FOUND, Proc, RANK_WILDCARD, SUCCESS, TIMEOUT};
use super::upcalls::{Completion, UpcallResult};
use crate::naming;
use crate::protocol::{
    AgentReport, Fence, Modex, Operation, PublishedValue, Reply, Request, ResultCode, WorldRank,
};
use std::collections::HashMap;

/// The first id of a PMIx request. Lower ids belong to PMI-1 requests, whose id is the local rank.
const FIRST_REQUEST: u64 = 1 << 32;

pub struct PendingOperations {
    job: u64,
    world: u32,
    node: u32,
    /// The pending fences, oldest first, without their data.
    fences: Vec<(Fence, Completion)>,
    fetches: Vec<(WorldRank, Completion)>,
    requests: HashMap<u64, Completion>,
    next_request: u64,
}

impl PendingOperations {
    pub fn new(job: u64, world: u32, node: u32) -> PendingOperations {
        let (fences, fetches, requests) = Default::default();
        PendingOperations { job, world, node, fences, fetches, requests, next_request: FIRST_REQUEST }
    }

    fn member(&self, proc: &Proc) -> Option<WorldRank> {
        let rank = if proc.rank == RANK_WILDCARD { WorldRank::ALL } else { proc.rank };
        Some(WorldRank { world: naming::world_of(self.job, &proc.name())?, rank })
    }

    /// Records a fence and returns the report for `ssirun`; `None` if the fence has failed at once.
    pub fn begin_fence(
        &mut self,
        procs: &[Proc],
        fence: Fence,
        completion: Completion,
    ) -> Option<AgentReport> {
        let Some(mut members) =
            procs.iter().map(|proc| self.member(proc).map(WorldRank::pack)).collect::<Option<Vec<_>>>()
        else {
            completion.fail(NOT_FOUND);
            return None;
        };
        members.sort_unstable();
        members.dedup();
        if members == [WorldRank { world: self.world, rank: WorldRank::ALL }.pack()] {
            members.clear();
        }
        let fence = Fence { pmix: true, members, ..fence };
        self.fences.push((fence.identity(), completion));
        Some(AgentReport::Fence(fence))
    }

    pub fn complete_fence(&mut self, fence: Fence) {
        let identity = fence.identity();
        if let Some(at) = self.fences.iter().position(|(open, _)| *open == identity) {
            self.fences.remove(at).1.finish(UpcallResult {
                data: fence.data,
                context: fence.context,
                ..UpcallResult::default()
            });
        }
    }

    /// Records a fetch of a remote rank's data and returns the report for `ssirun`; `None` if the fetch has failed at
    /// once.
    pub fn begin_fetch(&mut self, proc: &Proc, completion: Completion) -> Option<AgentReport> {
        // Every server has all job-level data already.
        let Some(member) = self.member(proc).filter(|member| member.rank < crate::RANKS_MAX) else {
            completion.fail(NOT_FOUND);
            return None;
        };
        self.fetches.push((member, completion));
        Some(AgentReport::ModexRequest(Modex {
            world: member.world,
            rank: member.rank,
            node: self.node,
            ..Modex::default()
        }))
    }

    pub fn complete_fetch(&mut self, modex: Modex) {
        if let Some(at) = self.fetches.iter().position(|(member, _)| *member == modex.member()) {
            self.fetches.remove(at).1.finish(UpcallResult {
                status: modex.status,
                data: modex.data,
                ..UpcallResult::default()
            });
        }
    }

    pub fn begin_request(&mut self, rank: u32, operation: Operation, completion: Completion) -> AgentReport {
        self.next_request += 1;
        self.requests.insert(self.next_request, completion);
        AgentReport::Request(Request { id: self.next_request, rank, operation: Some(operation) })
    }

    /// Completes the PMIx request that `reply` is for. Returns the reply if there is no such request.
    pub fn complete_request(&mut self, reply: Reply) -> Option<Reply> {
        let Some(completion) = self.requests.remove(&reply.id) else { return Some(reply) };
        let status = match reply.outcome() {
            ResultCode::Done => SUCCESS,
            ResultCode::NotFound => NOT_FOUND,
            ResultCode::Duplicate => DUPLICATE_KEY,
            ResultCode::TimedOut => TIMEOUT,
            ResultCode::Refused => FAILED,
        };
        let with_publisher = |entry: PublishedValue| {
            let WorldRank { world, rank } = entry.publisher.unwrap_or_default();
            (Proc::new(&naming::namespace(self.job, world), rank), entry)
        };
        completion.finish(UpcallResult {
            status,
            entries: reply.entries.into_iter().map(with_publisher).collect(),
            namespace: if status == SUCCESS {
                naming::namespace(self.job, reply.world)
            } else {
                String::new()
            },
            ..UpcallResult::default()
        });
        None
    }
}
