//! Chooses the processors of this node's ranks, and holds them against other jobs.

use super::{Error, hwloc};
use crate::binding::{Cpus, Locality, Topology, TopologyLevel};
use crate::protocol::LaunchPlan;
use rustix::thread::{CpuSet, sched_getaffinity};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// The CPU bindings of this node's ranks.
#[derive(Default)]
pub struct Affinity {
    topology: Topology,
    /// The processors of each local rank; empty if the job is not bound.
    cpus: Vec<Cpus>,
    /// False for a synthetic topology, whose bindings are only reported.
    is_real: bool,
    _claims: Vec<UnixDatagram>,
}

/// Reserves a CPU or a GPU by binding a name in the abstract socket namespace. That is atomic, open to every user, and released
/// however the agent ends.
pub fn claim(name: &str) -> Option<UnixDatagram> {
    UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(format!("ssi/{name}")).ok()?).ok()
}

impl Affinity {
    pub fn choose(plan: &LaunchPlan, node: u32, ranks: usize) -> Result<Affinity, Error> {
        let allocated = &plan.nodes[node as usize].cpus;
        let binding = plan.binding.filter(|binding| binding.bind_to() != TopologyLevel::Machine);
        if binding.is_none() && allocated.is_empty() {
            return Ok(Affinity::default());
        }
        let (topology, is_real) = hwloc::load()?;
        let mut allowed = if allocated.is_empty() { topology.all() } else { topology.threads(allocated) };
        if is_real && allocated.is_empty() {
            let ours = sched_getaffinity(None)?;
            allowed.retain(|cpu| (*cpu as usize) < CpuSet::MAX_CPU && ours.is_set(*cpu as usize));
        }
        let mut claims = Vec::new();
        let claim_all = |cpus: &Cpus| {
            let new: Option<Vec<_>> = cpus.iter().map(|cpu| claim(&format!("cpu/{cpu}"))).collect();
            new.map(|new| claims.extend(new)).is_some()
        };
        let cpus = match binding {
            Some(binding) => topology.assign(binding, &allowed, ranks, claim_all)?,
            None => vec![allowed; ranks],
        };
        Ok(Affinity { topology, cpus, is_real, _claims: claims })
    }

    pub fn mask(&self, local: usize) -> Option<CpuSet> {
        self.mask_of(self.cpus.get(local)?)
    }

    /// The processors of all local ranks.
    pub fn union(&self) -> Option<CpuSet> {
        self.mask_of(&self.cpus.iter().flatten().copied().collect())
    }

    fn mask_of(&self, cpus: &Cpus) -> Option<CpuSet> {
        let cpus = Some(cpus).filter(|cpus| self.is_real && !cpus.is_empty())?;
        let mut mask = CpuSet::new();
        cpus.range(..CpuSet::MAX_CPU as u32).for_each(|cpu| mask.set(*cpu as usize));
        Some(mask)
    }

    /// The PMIx locality of each local rank; empty if the job is not bound.
    pub fn localities(&self) -> Vec<Locality> {
        self.topology.localities(&self.cpus)
    }

    pub fn describe(&self, local: usize) -> String {
        self.cpus.get(local).map_or_else(|| "not bound".into(), |cpus| self.topology.describe(cpus))
    }
}
