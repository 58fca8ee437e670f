//! Connects this node's ranks to the PMI-1 and PMIx servers, and those to `ssirun`.

use super::io::ReadSet;
use super::pmix::{NOT_SUPPORTED, PmixServer, Upcall};
use super::ranks::RankProcesses;
use super::{Error, descendants, moved};
use crate::pmi::{RankPhase, Server, ServerAction};
use crate::protocol::{
    AgentReport, CollectiveKind, Fence, LaunchPlan, Operation, Reply, Request, ResultCode,
};
use base::{JobId, NodeId, Time};
use rustix::io::{Errno, read, write};
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, recv, socketpair};
use std::collections::HashSet;
use std::os::fd::OwnedFd;
use std::time::Instant;

/// PMI-1 does not say which barrier is that of MPI_Finalize, so the user is told of the guess.
const EARLY_RELEASE: &str = "ranks were let out of a PMI barrier before all had entered it, because MPICH before 4.2 \
                             can deadlock there in MPI_Finalize over UCX; upgrade MPICH to keep every barrier strict";

/// Two processes would answer for one rank, and the job would wait for ever in a later barrier.
const SECOND_INIT: &str = "a child process has initialised MPI again under this rank's identity; in Python, import \
                           mpi4py.MPI only under `if __name__ == '__main__'`";

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Interface {
    Pmi1,
    Pmix,
}

/// The PMI-1 and PMIx servers through which this node's ranks find the other ranks.
pub struct PmiServers {
    pub sockets: ReadSet,
    pub pmix: Option<PmixServer>,
    /// The reports that are queued for `ssirun`.
    pub reports: Vec<AgentReport>,
    server: Server,
    open: Vec<Option<OwnedFd>>,
    has_joined: bool,
    /// The local ranks that have initialised an interface, and have not finalized it.
    initialised: HashSet<(usize, Interface)>,
    /// False under an older `ssirun`, which would ignore spawn, publish and group requests.
    is_dynamic: bool,
    epoch: Instant,
}

impl PmiServers {
    pub fn new(plan: &LaunchPlan, ranks: &RankProcesses) -> Result<PmiServers, Error> {
        let placement: Vec<NodeId> = plan.placement.iter().copied().map(NodeId).collect();
        let apps: Vec<usize> = ranks.numbers.iter().map(|rank| plan.app_of(*rank)).collect();
        Ok(PmiServers {
            sockets: ReadSet::new()?,
            pmix: None,
            reports: Vec::new(),
            server: Server::new(JobId(plan.job), &placement, &apps).in_world(
                plan.world,
                plan.universe_size(),
                &plan.pairs,
            ),
            open: apps.iter().map(|_| None).collect(),
            has_joined: false,
            initialised: HashSet::new(),
            is_dynamic: plan.universe != 0,
            epoch: Instant::now(),
        })
    }

    /// Makes a PMI-1 socket and returns the rank's end.
    pub fn socket(&mut self, local: usize) -> Result<OwnedFd, Errno> {
        let (ours, theirs) = socketpair(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
        self.sockets.add(&ours, local)?;
        self.open[local] = Some(ours);
        Ok(theirs)
    }

    fn now(&self) -> Time {
        Time(0) + self.epoch.elapsed()
    }

    pub fn deadline(&self) -> Option<Instant> {
        self.server.deadline().map(|at| self.epoch + at.since(Time(0)))
    }

    pub fn tick(&mut self, ranks: &mut RankProcesses) {
        let outputs =
            self.server.tick(self.now(), |local| descendants::uses_old_mpich_with_ucx(ranks.numbers[local]));
        if !outputs.is_empty() {
            self.reports.push(AgentReport::Warning(EARLY_RELEASE.into()));
        }
        self.apply(outputs, ranks);
    }

    /// Serves what a rank has written to its PMI-1 socket.
    pub fn read(&mut self, local: usize, ranks: &mut RankProcesses) {
        let Some(socket) = &self.open[local] else { return };
        let mut buffer = [0; 4_096];
        let has_written =
            || matches!(recv(socket, &mut [0], RecvFlags::PEEK | RecvFlags::DONTWAIT), Ok((1, _)));
        if ranks.phases[local] == RankPhase::Fresh && has_written() {
            moved::forbid_moves(socket);
            if let Err(error) = moved::bring_home(ranks.pids[local]) {
                let why = format!("it has migrated, and cannot return for MPI_Init: {error}");
                self.open[local] = None;
                return self.reports.push(AgentReport::Failed(ranks.event(local, 1, why)));
            }
        }
        match read(socket, &mut buffer) {
            Err(Errno::AGAIN) => {}
            Ok(0) | Err(_) => self.open[local] = None,
            Ok(length) => {
                let outputs = self.server.receive(self.now(), local as u32, &buffer[..length]);
                self.apply(outputs, ranks);
            }
        }
    }

    pub fn complete(&mut self, fence: Fence, ranks: &mut RankProcesses) {
        match &mut self.pmix {
            Some(pmix) if fence.pmix => pmix.exchanges.complete_fence(fence),
            _ => {
                let outputs = self.server.complete_fence(self.now(), &fence.data);
                self.apply(outputs, ranks);
            }
        }
    }

    pub fn complete_request(&mut self, reply: Reply, ranks: &RankProcesses) {
        let for_pmi1 = match &mut self.pmix {
            Some(pmix) => pmix.exchanges.complete_request(reply),
            None => Some(reply),
        };
        if let Some(reply) = for_pmi1.filter(|reply| reply.id < self.open.len() as u64) {
            self.reply(
                reply.id as usize,
                Server::spawn_result(reply.outcome() == ResultCode::Done).as_bytes(),
                ranks,
            );
        }
    }

    /// PMI-1 is lock-step, so a reply always fits into the socket.
    pub fn reply(&mut self, local: usize, bytes: &[u8], ranks: &RankProcesses) {
        let Some(socket) = &self.open[local] else { return };
        if write(socket, bytes).map_or_else(|errno| errno == Errno::AGAIN, |written| written < bytes.len()) {
            self.open[local] = None;
            self.reports.push(AgentReport::Broken(ranks.event(
                local,
                1,
                "it does not read the replies".into(),
            )));
        }
    }

    fn apply(&mut self, outputs: Vec<ServerAction>, ranks: &mut RankProcesses) {
        for output in outputs {
            match output {
                ServerAction::Reply { rank, bytes } => self.reply(rank as usize, &bytes, ranks),
                ServerAction::Phase { rank, phase } => {
                    self.enter(rank as usize, Interface::Pmi1, phase, ranks)
                }
                ServerAction::Abort { rank, code, message } => {
                    self.reports.push(AgentReport::Aborted(ranks.event(rank as usize, code.into(), message)))
                }
                ServerAction::Broken { rank, why } => {
                    self.reports.push(AgentReport::Broken(ranks.event(rank as usize, 1, why)))
                }
                ServerAction::Name { rank, line } => {
                    self.reports.push(AgentReport::NameRequest(ranks.event(rank as usize, 0, line)))
                }
                ServerAction::Spawn { rank, .. } if !self.is_dynamic => {
                    self.reply(rank as usize, Server::spawn_result(false).as_bytes(), ranks)
                }
                ServerAction::Spawn { rank, request } => self.reports.push(AgentReport::Request(Request {
                    id: rank.into(),
                    rank: ranks.numbers[rank as usize],
                    operation: Some(Operation::Spawn(request)),
                })),
                ServerAction::Fence(data) => {
                    self.reports.push(AgentReport::Fence(Fence { data: data.into(), ..Fence::default() }))
                }
            }
        }
    }

    fn enter(&mut self, local: usize, interface: Interface, phase: RankPhase, ranks: &mut RankProcesses) {
        if phase != RankPhase::Joined {
            self.initialised.remove(&(local, interface));
        } else if !self.initialised.insert((local, interface)) {
            self.reports.push(AgentReport::Failed(ranks.event(local, 1, SECOND_INIT.into())));
        }
        ranks.phases[local] = phase;
        self.open[local].iter().for_each(moved::forbid_moves);
        if !std::mem::replace(&mut self.has_joined, true) {
            self.reports.push(AgentReport::Joined(ranks.numbers[local]));
        }
    }

    /// Handles the PMIx server's queued upcalls.
    pub fn serve_pmix(&mut self, ranks: &mut RankProcesses) {
        for upcall in self.pmix.as_ref().map(PmixServer::upcalls).unwrap_or_default() {
            let Some(pmix) = &mut self.pmix else { return };
            match upcall {
                Upcall::Phase(rank, phase) => {
                    if let Some(local) = ranks.local(rank) {
                        self.enter(local, Interface::Pmix, phase, ranks);
                    }
                }
                Upcall::Abort(rank, code, message) => self.reports.extend(
                    ranks
                        .local(rank)
                        .map(|local| AgentReport::Aborted(ranks.event(local, code.into(), message))),
                ),
                Upcall::Fence(_, fence, completion)
                    if !self.is_dynamic && fence.kind() != CollectiveKind::Fence =>
                {
                    completion.fail(NOT_SUPPORTED)
                }
                Upcall::Request(.., completion) if !self.is_dynamic => completion.fail(NOT_SUPPORTED),
                Upcall::Fence(procs, fence, completion) => {
                    self.reports.extend(pmix.exchanges.begin_fence(&procs, fence, completion))
                }
                Upcall::Fetch(proc, completion) => {
                    self.reports.extend(pmix.exchanges.begin_fetch(&proc, completion))
                }
                Upcall::Request(rank, operation, completion) => {
                    self.reports.push(pmix.exchanges.begin_request(rank, operation, completion))
                }
                Upcall::Fetched(modex) => self.reports.push(AgentReport::ModexReply(modex)),
            }
        }
    }
}
