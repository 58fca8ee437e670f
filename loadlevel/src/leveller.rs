//! Runs the policy after each sample: finds the processes that have opted in, reserves room on a target, and has them moved.

use crate::policy::{self, MigrationCandidate, OverloadedResource};
use crate::{Handle, INTERVAL, ProcessStat, Sample};
use base::{NodeId, Prng};
use fabric::{Message, Peer, Priority, Reply, Role, Service, ServiceId};
use membership::View;
use parking_lot::Mutex;
use pm::daemon::MigrationHandle;
use pm::migrate::{MoveRequest, MoveState};
use pm::rights::MovePolicy;
use procfs_core::FromRead;
use procfs_core::process::Stat;
use prost::Message as _;
use std::collections::HashMap;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The node property that enables load levelling on a node when it is `on`.
pub const SWITCH_PROPERTY: &str = "loadlevel";
/// The node property that lists, separated by commas, the programs that are levelled without opting in.
pub const PROGRAMS_PROPERTY: &str = "loadlevel.programs";

const SERVICE: ServiceId = service::numbers::LEVELLER;
const RESERVE_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of migrations and target reservations that are attempted after one load sample.
const ATTEMPTS_MAX: usize = 4;
/// How long a process that could not move is left alone.
const BACKOFF: Duration = Duration::from_secs(30);
/// A process is considered for migration only if it wants `DEMAND_MIN` thousandths of a core, or uses 1/`MEMORY_SHARE_MIN` of the node's memory.
const DEMAND_MIN: u64 = 200;
const MEMORY_SHARE_MIN: u64 = 100;
const ANCESTORS_MAX: usize = 32;
/// The kernel keeps this many bytes of a command name.
const NAME_BYTES: usize = 15;

/// Asks a node to take a process. The reply is one byte, 1 if it will.
#[derive(Clone, PartialEq, prost::Message)]
struct ReservationRequest {
    #[prost(message, optional, tag = "1")]
    source: Option<Sample>,
    #[prost(uint32, tag = "2")]
    pid: u32,
    #[prost(uint64, tag = "3")]
    demand_millicores: u64,
    #[prost(uint64, tag = "4")]
    memory_bytes: u64,
    #[prost(uint64, tag = "5")]
    age_ms: u64,
}

fn property<'a>(view: &'a View, node: NodeId, key: &str) -> &'a str {
    let found = view.node(node).and_then(|node| node.info.iter().find(|property| property.key == key));
    found.map_or("", |property| &property.value)
}

fn is_on(view: &View, node: NodeId) -> bool {
    property(view, node, SWITCH_PROPERTY) == "on"
}

/// Admits migrations on the target node. Gossip is stale, so the node counts the processes that it has agreed to take until
/// they show in its own sample.
struct MigrationAdmission {
    load: Handle,
    reserved: Mutex<Vec<(MigrationCandidate, Instant)>>,
}

impl MigrationAdmission {
    fn admits(&self, wanted: &ReservationRequest) -> bool {
        let ReservationRequest { pid, demand_millicores, memory_bytes, age_ms, .. } = *wanted;
        let process = MigrationCandidate {
            pid,
            demand_millicores,
            memory_bytes,
            age: Duration::from_millis(age_ms),
            io_delay: 0.0,
            allocation: None,
        };
        let (mut reserved, sampled) = (self.reserved.lock(), self.load.shared.processes.borrow());
        let has_arrived = |pid| sampled.1.iter().any(|(row, demand)| row.pid == pid && *demand >= DEMAND_MIN);
        reserved
            .retain(|(other, until)| other.pid != pid && Instant::now() < *until && !has_arrived(other.pid));
        let own = reserved.iter().fold(sampled.0, |node, (other, _)| policy::with(&node, other));
        let admits = is_on(&self.load.shared.view(), self.load.shared.local)
            && wanted.source.is_some_and(|source| policy::gain(&source, &own, &process).is_some());
        if admits {
            let until = Instant::now() + policy::move_time(&process) + 4 * INTERVAL;
            reserved.push((process, until));
        }
        admits
    }
}

impl Service for MigrationAdmission {
    fn handle(self: Arc<Self>, _: Peer, request: Message) -> Reply {
        let admits = ReservationRequest::decode(request.head).is_ok_and(|wanted| self.admits(&wanted));
        Reply::Now(Message { head: vec![u8::from(admits)].into(), ..Message::default() })
    }
}

/// The task that moves processes away from this node.
struct Leveller {
    load: Handle,
    migration: MigrationHandle,
    prng: Prng,
    /// When a process that could not move is tried again.
    refused: HashMap<u32, Instant>,
}

pub fn start(load: Handle, migration: MigrationHandle) {
    load.shared
        .endpoint
        .serve(SERVICE, Arc::new(MigrationAdmission { load: load.clone(), reserved: Mutex::default() }));
    let mut samples = load.shared.processes.subscribe();
    let mut leveller =
        Leveller { prng: Prng::new(load.shared.local.0.into()), load, migration, refused: HashMap::new() };
    service::task::spawn(async move {
        while samples.changed().await.is_ok() {
            if is_on(&leveller.load.shared.view(), leveller.load.shared.local) {
                let (sample, processes) = samples.borrow_and_update().clone();
                leveller.round(sample, processes).await;
                // A sample from during the moves still counts the processes that have left.
                samples.mark_unchanged();
            }
        }
    });
}

impl Leveller {
    async fn round(&mut self, mut own: Sample, processes: Vec<(ProcessStat, u64)>) {
        let view = self.load.shared.view();
        let usable =
            self.load.table().into_iter().filter(|load| load.cost != u64::MAX).map(|load| load.sample);
        let mut others: Vec<Sample> =
            usable.filter(|other| other.node != own.node && is_on(&view, other.node_id())).collect();
        let mut candidates = self.candidates(&own, &others, processes).await;
        for _ in 0..ATTEMPTS_MAX {
            let Some(decision) = policy::decide(&own, &others, &candidates, &mut self.prng) else { return };
            let Some(place) = others.iter().position(|other| other.node_id() == decision.target) else {
                return;
            };
            if !self.reserve(&own, decision.target, &candidates[decision.candidate]).await {
                others.swap_remove(place);
                continue;
            }
            let process = candidates.swap_remove(decision.candidate);
            let cause = explain(decision.cause, &own, &others[place]);
            let request = MoveRequest {
                pid: process.pid,
                target: decision.target.0,
                cause,
                levelled: true,
                ..MoveRequest::default()
            };
            if self.migration.run(request).await.is_ok_and(|done| done.state() == MoveState::Moved) {
                (own, others[place]) =
                    (policy::without(&own, &process), policy::with(&others[place], &process));
            } else {
                self.refused.insert(process.pid, Instant::now() + BACKOFF);
            }
        }
    }

    /// The processes whose move would help, and that may move.
    async fn candidates(
        &mut self,
        own: &Sample,
        others: &[Sample],
        processes: Vec<(ProcessStat, u64)>,
    ) -> Vec<MigrationCandidate> {
        self.refused.retain(|_, until| Instant::now() < *until);
        let uptime = Duration::try_from(rustix::time::clock_gettime(rustix::time::ClockId::Boottime))
            .unwrap_or_default();
        let tick = Duration::from_secs(1) / rustix::param::clock_ticks_per_second() as u32;
        let matters = |(row, demand): &(ProcessStat, u64)| {
            (*demand >= DEMAND_MIN || row.rss_bytes >= own.memory_total / MEMORY_SHARE_MIN)
                && !self.refused.contains_key(&row.pid)
        };
        let describe = |(row, demand_millicores): (ProcessStat, u64)| MigrationCandidate {
            pid: row.pid,
            demand_millicores,
            memory_bytes: row.rss_bytes,
            age: uptime.saturating_sub(tick.mul_f64(row.start as f64)),
            io_delay: 0.0,
            allocation: None,
        };
        let helps = |process: &MigrationCandidate| {
            others.iter().any(|other| policy::gain(own, other, process).is_some())
        };
        let helpful: Vec<MigrationCandidate> =
            processes.into_iter().filter(matters).map(describe).filter(helps).collect();
        if helpful.is_empty() {
            return helpful;
        }
        let programs = property(&self.load.shared.view(), own.node_id(), PROGRAMS_PROPERTY).to_owned();
        let (procfs, migration) = (self.load.shared.procfs.clone(), self.migration.clone());
        let inspect = move || {
            let root = PathBuf::from(format!("/proc/self/fd/{}", procfs.as_raw_fd()));
            let allowed = helpful.into_iter().filter(|process| may_move(&root, process.pid, &programs));
            allowed
                .map(|process| MigrationCandidate {
                    allocation: migration.allocation(&root.join(process.pid.to_string())),
                    io_delay: crate::local_io::delay(&root.join(process.pid.to_string()), process.age),
                    ..process
                })
                .collect()
        };
        service::task::spawn_blocking(inspect).await.unwrap_or_default()
    }

    async fn reserve(&self, own: &Sample, target: NodeId, process: &MigrationCandidate) -> bool {
        let &MigrationCandidate { pid, demand_millicores, memory_bytes, age, .. } = process;
        let wanted = ReservationRequest {
            source: Some(*own),
            pid,
            demand_millicores,
            memory_bytes,
            age_ms: age.as_millis() as u64,
        };
        let (peer, message) = (
            Peer { node: target, role: Role::Control },
            Message { head: wanted.encode_to_vec().into(), ..Message::default() },
        );
        let reply =
            self.load.shared.endpoint.call(peer, SERVICE, Priority::Meta, message, RESERVE_TIMEOUT).await;
        reply.is_ok_and(|reply| reply.head[..] == [1])
    }
}

fn explain(cause: OverloadedResource, source: &Sample, target: &Sample) -> String {
    let load = |node: &Sample| node.demand_millicores as f64 / 1_000.0 / f64::from(node.cpus.max(1));
    let memory = |node: &Sample| node.memory_used / (node.memory_total / 100).max(1);
    match cause {
        OverloadedResource::Processor => {
            format!("load {:.1} per core against {:.1}", load(source), load(target))
        }
        OverloadedResource::Memory => format!("memory {}% full against {}%", memory(source), memory(target)),
    }
}

/// True if the process has opted in, or it or an ancestor is a listed program; never for an MPI rank.
fn may_move(procfs: &Path, pid: u32, programs: &str) -> bool {
    let read = |pid: u32, name: &str| std::fs::read(procfs.join(format!("{pid}/{name}"))).unwrap_or_default();
    let parent = |pid: &u32| {
        let stat = Stat::from_read(&read(*pid, "stat")[..]).ok()?;
        u32::try_from(stat.ppid).ok().filter(|pid| *pid > 1)
    };
    let is_listed = |pid: u32| {
        let name = read(pid, "comm");
        let is_it =
            |program: &str| program.as_bytes()[..program.len().min(NAME_BYTES)] == *name.trim_ascii_end();
        programs.split(',').filter(|program| !program.is_empty()).any(is_it)
    };
    let has_opted_in = match MovePolicy::in_limits(&String::from_utf8_lossy(&read(pid, "limits"))) {
        MovePolicy::Levelled => true,
        MovePolicy::Pinned => false,
        MovePolicy::Manual => {
            !programs.is_empty()
                && std::iter::successors(Some(pid), parent).take(ANCESTORS_MAX).any(is_listed)
        }
    };
    let is_rank = |variable: &[u8]| variable.starts_with(b"PMI_RANK=") || variable.starts_with(b"PMIX_RANK=");
    has_opted_in && !read(pid, "environ").split(|byte| *byte == 0).any(is_rank)
}
