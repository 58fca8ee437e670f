//! Which processors of a node each rank gets. Pure: the topology comes from hwloc, by way of the agent.

use crate::job::ranges;
use std::collections::{BTreeMap, BTreeSet};

/// A level of a machine's topology.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum TopologyLevel {
    /// The whole node.
    Machine = 0,
    /// A socket.
    Package = 1,
    /// A NUMA node.
    Numa = 2,
    /// The cores that share a level 3 cache.
    L3Cache = 3,
    /// A core with all its hardware threads.
    Core = 4,
    /// A hardware thread.
    Thread = 5,
}

/// How ranks are laid out on a node.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Binding {
    /// Consecutive ranks are placed round-robin on the topology objects of this [`TopologyLevel`].
    #[prost(enumeration = "TopologyLevel", tag = "1")]
    pub map_by: i32,
    /// A rank may use all of the objects of this level that hold its cores.
    #[prost(enumeration = "TopologyLevel", tag = "2")]
    pub bind_to: i32,
    /// Cores for each rank; hardware threads if either level is [`TopologyLevel::Thread`].
    #[prost(uint32, tag = "3")]
    pub width: u32,
}

/// Hardware threads, by the kernel's numbers.
pub(crate) type Cpus = BTreeSet<u32>;

/// The objects of each [`TopologyLevel`] in logical order, then those of [`L2_CACHES`] and [`L1_CACHES`].
#[derive(Clone, Debug, Default)]
pub(crate) struct Topology(pub [Vec<Cpus>; 8]);

pub(crate) const L2_CACHES: usize = 6;
pub(crate) const L1_CACHES: usize = 7;

/// Where a rank runs, in the notation of PMIx.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Locality {
    /// The logical indices of the topology objects that the rank is bound to: `SK0:L30:CR2-3`.
    pub objects: String,
    /// The rank's CPU set, such as `hwloc:4-7`, if it is bound.
    pub cpus: Option<String>,
    /// The number of lower ranks on the same socket. Open MPI chooses a network adapter by it.
    pub package_rank: u16,
}

#[derive(Debug, PartialEq, thiserror::Error)]
#[error("a rank needs {needed} CPUs but only {available} are available; lower --cpus-per-task")]
pub(crate) struct NotEnoughCpus {
    needed: usize,
    available: usize,
}

impl Topology {
    /// The hardware threads with these logical indices. A batch system may be configured with more than exist.
    pub fn threads(&self, indices: &[u32]) -> Cpus {
        let threads = &self.0[TopologyLevel::Thread as usize];
        indices.iter().flat_map(|index| &threads[*index as usize % threads.len()]).copied().collect()
    }

    pub fn all(&self) -> Cpus {
        self.0[TopologyLevel::Thread as usize].iter().flatten().copied().collect()
    }

    /// The allowed parts of a level's objects. A level that this machine lacks is replaced by the nearest that fits.
    fn objects(&self, level: TopologyLevel, allowed: &Cpus) -> Vec<Cpus> {
        let parts = self.0[level as usize].iter().map(|cpus| cpus & allowed);
        let parts: Vec<Cpus> = parts.filter(|cpus| !cpus.is_empty()).collect();
        match level {
            _ if !parts.is_empty() => parts,
            TopologyLevel::Core => self.objects(TopologyLevel::Thread, allowed),
            _ => vec![allowed.clone()],
        }
    }

    /// The processors of each of `ranks` ranks. `claim` reserves a core against other jobs, and fails if one has it.
    /// Cores are shared only when no free one is left.
    pub fn assign(
        &self,
        binding: Binding,
        allowed: &Cpus,
        ranks: usize,
        mut claim: impl FnMut(&Cpus) -> bool,
    ) -> Result<Vec<Cpus>, NotEnoughCpus> {
        let by_thread = [binding.map_by(), binding.bind_to()].contains(&TopologyLevel::Thread);
        let units =
            self.objects(if by_thread { TopologyLevel::Thread } else { TopologyLevel::Core }, allowed);
        let width = binding.width.max(1) as usize;
        if width > units.len() {
            return Err(NotEnoughCpus { needed: width, available: units.len() });
        }
        let domains = match binding.map_by() {
            TopologyLevel::Core if by_thread => self.objects(TopologyLevel::Core, allowed),
            TopologyLevel::Core | TopologyLevel::Thread => vec![allowed.clone()],
            level => self.objects(level, allowed),
        };
        let targets = self.objects(binding.bind_to(), allowed);
        let mut users = vec![0u32; units.len()];
        let mut assigned = Vec::with_capacity(ranks);
        for domain in domains.iter().cycle().take(ranks) {
            let mut chosen: Vec<usize> = Vec::new();
            while chosen.len() < width {
                let others = (0..units.len()).filter(|unit| !chosen.contains(unit));
                let Some(unit) = others.min_by_key(|&unit| (users[unit], !units[unit].is_subset(domain)))
                else {
                    break;
                };
                // If the claim fails, another job has this core, and counts as its first user.
                users[unit] += 1;
                if users[unit] > 1 || claim(&units[unit]) {
                    chosen.push(unit);
                }
            }
            let touched =
                targets.iter().filter(|target| chosen.iter().any(|unit| !units[*unit].is_disjoint(target)));
            assigned.push(touched.flatten().copied().collect());
        }
        Ok(assigned)
    }

    /// The locality of each rank, from its processors.
    pub fn localities(&self, ranks: &[Cpus]) -> Vec<Locality> {
        let levels = [
            ("SK", TopologyLevel::Package as usize),
            ("L3", TopologyLevel::L3Cache as usize),
            ("L2", L2_CACHES),
            ("L1", L1_CACHES),
            ("CR", TopologyLevel::Core as usize),
            ("HT", TopologyLevel::Thread as usize),
            ("NM", TopologyLevel::Numa as usize),
        ];
        let list = |numbers: &[u32]| ranges(numbers).replace(' ', "");
        let mut in_package: BTreeMap<Vec<u32>, u16> = BTreeMap::new();
        let locality = |cpus: &Cpus| {
            let touched = |level: usize| -> Vec<u32> {
                let objects = (0..).zip(&self.0[level]);
                objects.filter(|(_, object)| !object.is_disjoint(cpus)).map(|(index, _)| index).collect()
            };
            let parts = levels.iter().map(|(name, level)| (name, touched(*level)));
            let parts = parts.filter(|(_, indices)| !indices.is_empty());
            let earlier = in_package.entry(touched(TopologyLevel::Package as usize)).or_default();
            Locality {
                objects: parts
                    .map(|(name, indices)| format!("{name}{}", list(&indices)))
                    .collect::<Vec<_>>()
                    .join(":"),
                cpus: Some(format!("hwloc:{}", list(&Vec::from_iter(cpus.iter().copied())))),
                package_rank: std::mem::replace(earlier, earlier.saturating_add(1)),
            }
        };
        ranks.iter().map(locality).collect()
    }

    /// The localities of ranks that may run on any socket. Without one, Open MPI chooses an adapter by the global rank,
    /// so ranks that are dealt round-robin over the nodes could all take the same.
    pub fn unbound_localities(sockets: u32, ranks: usize) -> Vec<Locality> {
        let objects = format!("SK{}", ranges(&Vec::from_iter(0..sockets)).replace(' ', ""));
        let locality = |package_rank| Locality { objects: objects.clone(), cpus: None, package_rank };
        (0..=u16::MAX).take(ranks).map(locality).collect()
    }

    /// Describes a CPU set for the user: `socket 1 core 4-5 cpu 8-11`.
    pub fn describe(&self, cpus: &Cpus) -> String {
        let list = |numbers: Vec<u32>| ranges(&numbers).replace(' ', "");
        let touched = |level: TopologyLevel| {
            let objects = (0..).zip(self.objects(level, &self.all()));
            list(objects.filter(|(_, object)| !object.is_disjoint(cpus)).map(|(index, _)| index).collect())
        };
        format!(
            "socket {} core {} cpu {}",
            touched(TopologyLevel::Package),
            touched(TopologyLevel::Core),
            list(cpus.iter().copied().collect())
        )
    }
}

#[cfg(test)]
mod tests {
    use super::TopologyLevel::{Core, Numa, Package, Thread};
    use super::*;

    /// Binds ranks on a machine with two sockets of two cores; core n has the threads n and n + 4.
    fn assign(
        map_by: TopologyLevel,
        bind_to: TopologyLevel,
        width: u32,
        ranks: usize,
        taken: &[u32],
    ) -> Vec<Vec<u32>> {
        let mut topology = Topology::default();
        topology.0[Package as usize] = vec![[0, 1, 4, 5].into(), [2, 3, 6, 7].into()];
        topology.0[Core as usize] = (0..4).map(|n| [n, n + 4].into()).collect();
        topology.0[Thread as usize] = [0, 4, 1, 5, 2, 6, 3, 7].map(|n| [n].into()).into();
        let binding = Binding { map_by: map_by.into(), bind_to: bind_to.into(), width };
        let claim = |cpus: &Cpus| !taken.iter().any(|cpu| cpus.contains(cpu));
        topology
            .assign(binding, &topology.all(), ranks, claim)
            .unwrap()
            .into_iter()
            .map(Vec::from_iter)
            .collect()
    }

    #[test]
    fn ranks_are_mapped_then_bound() {
        assert_eq!(assign(Core, Core, 1, 2, &[]), [[0, 4], [1, 5]]);
        assert_eq!(assign(Package, Core, 1, 3, &[]), [[0, 4], [2, 6], [1, 5]]);
        assert_eq!(assign(Core, Core, 2, 2, &[]), [[0, 1, 4, 5], [2, 3, 6, 7]]);
        assert_eq!(assign(Thread, Thread, 1, 3, &[]), [[0], [4], [1]]);
        assert_eq!(assign(Core, Thread, 1, 5, &[]), [[0], [1], [2], [3], [4]]);
        assert_eq!(assign(Numa, Numa, 1, 1, &[]), [[0, 1, 2, 3, 4, 5, 6, 7]]);
    }

    #[test]
    fn cores_of_other_jobs_are_used_last() {
        assert_eq!(assign(Core, Core, 1, 3, &[0, 6]), [[1, 5], [3, 7], [0, 4]]);
    }
}
