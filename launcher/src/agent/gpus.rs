//! Chooses the GPUs of this node's ranks, and holds them against other launches.

use super::Error;
use super::affinity::claim;
use crate::gpus;
use crate::protocol::LaunchPlan;
use pm::environment::{has, read, replace};
use std::os::unix::net::UnixDatagram;
use std::path::Path;

/// The GPU variables of each local rank, which replace those of its program.
#[derive(Default)]
pub struct RankGpus {
    pairs: Vec<Vec<String>>,
    /// The number of GPUs that all local ranks see, if they are not divided.
    shared: usize,
    _claims: Vec<UnixDatagram>,
}

impl RankGpus {
    /// Adds the batch job's GPUs on this node to its entry in the plan, and divides them among `ranks` if asked.
    pub fn choose(plan: &mut LaunchPlan, node: u32, ranks: &[u32]) -> Result<RankGpus, Error> {
        let of_job = if plan.gpu_file.is_empty() { Vec::new() } else { read(plan.gpu_file.as_ref())? };
        let (is_in_queue, each) = (!plan.gpu_file.is_empty(), plan.gpus_per_rank as usize);
        let names_gpus = |env: &[String]| gpus::RUNTIME_VARIABLES.iter().any(|name| has(env, name));
        let is_needed =
            !of_job.is_empty() || each > 0 || plan.for_torch || names_gpus(&plan.nodes[node as usize].env);
        let Some(first) = ranks.first().filter(|_| is_needed) else { return Ok(RankGpus::default()) };
        let own = &plan.apps[plan.app_of(*first)].env;
        let mut own: Vec<String> =
            own.iter().map(|pair| String::from_utf8_lossy(pair).into_owned()).collect();
        let (vendor, on_node) =
            (gpus::machine::sole_vendor("/".as_ref()), &mut plan.nodes[node as usize].env);
        if !is_in_queue {
            gpus::keep_to_vendor(on_node, vendor);
        } else if of_job.is_empty() {
            // The variables of the script's node must not be taken for GPUs of this one.
            own.clear();
        } else {
            on_node.extend(gpus::for_node(&own, of_job));
        }
        replace(&mut own, on_node.iter().cloned());
        // Outside a batch job, the ranks share the node's GPUs unless the user has named some.
        if !is_in_queue && !names_gpus(&own) {
            own.extend(read(&Path::new("/run/ssi/admin").join(gpus::FILE))?);
        }
        let (present, shared) = (gpus::count(&own, vendor), plan.nodes[node as usize].shared_gpus as usize);
        if each == 0 && !(1..present).contains(&shared) {
            return Ok(RankGpus { shared: present, ..RankGpus::default() });
        }
        let mut claims = Vec::new();
        let reserve = |gpu: &str| claim(&format!("gpu/{gpu}")).map(|claim| claims.push(claim)).is_some();
        let pairs = match each {
            0 => vec![gpus::divide(&own, vendor, 1, shared, reserve)?.concat(); ranks.len()],
            _ => gpus::divide(&own, vendor, ranks.len(), each, reserve)?,
        };
        Ok(RankGpus { pairs, shared: 0, _claims: claims })
    }

    /// PyTorch's `LOCAL_RANK`, which programs take for the number of their GPU.
    pub fn torch_local_rank(&self, local: usize) -> usize {
        if self.pairs.is_empty() { local.checked_rem(self.shared).unwrap_or(local) } else { 0 }
    }

    /// The warning for a job with `--torch`, if some of its `ranks` local ranks get the same GPU.
    pub fn torch_warning(&self, ranks: usize) -> Option<String> {
        let gpus = self.shared;
        (1..ranks).contains(&gpus).then(|| {
            format!("warning: there are more ranks ({ranks}) than GPUs ({gpus}), so LOCAL_RANK repeats; lower --ppn")
        })
    }

    pub fn of_rank(&self, local: usize) -> &[String] {
        self.pairs.get(local).map_or(&[], Vec::as_slice)
    }
}
