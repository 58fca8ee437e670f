//! Chooses the GPUs of this node's ranks, and holds them against other launches.

use super::Error;
use super::affinity::claim;
use crate::gpus;
use crate::protocol::LaunchPlan;
use pm::environment::read;
use std::os::unix::net::UnixDatagram;
use std::path::Path;

/// The GPU variables of each local rank, which replace those of its program.
#[derive(Default)]
pub struct RankGpus {
    pairs: Vec<Vec<String>>,
    _claims: Vec<UnixDatagram>,
}

impl RankGpus {
    /// Adds the batch job's GPUs on this node to its entry in the plan, and divides them among `ranks` if asked.
    pub fn choose(plan: &mut LaunchPlan, node: u32, ranks: &[u32]) -> Result<RankGpus, Error> {
        let of_job = if plan.gpu_file.is_empty() { Vec::new() } else { read(plan.gpu_file.as_ref())? };
        let Some(first) = ranks.first().filter(|_| !of_job.is_empty() || plan.gpus_per_rank > 0) else {
            return Ok(RankGpus::default());
        };
        let own = &plan.apps[plan.app_of(*first)].env;
        let mut own: Vec<String> =
            own.iter().map(|pair| String::from_utf8_lossy(pair).into_owned()).collect();
        let (is_in_queue, on_node) = (!plan.gpu_file.is_empty(), &mut plan.nodes[node as usize].env);
        if is_in_queue && of_job.is_empty() {
            // The variables of the script's node must not be taken for GPUs of this one.
            own.clear();
        }
        on_node.extend(gpus::for_node(&own, of_job));
        own.extend(on_node.iter().cloned());
        if plan.gpus_per_rank == 0 {
            return Ok(RankGpus::default());
        }
        // Outside a batch job, the ranks share the node's GPUs unless the user has named some.
        if !is_in_queue
            && !own.iter().any(|pair| gpus::RUNTIME_VARIABLES.iter().any(|name| pair.starts_with(name)))
        {
            own.extend(read(&Path::new("/run/ssi/admin").join(gpus::FILE))?);
        }
        let mut claims = Vec::new();
        let reserve = |gpu: &str| claim(&format!("gpu/{gpu}")).map(|claim| claims.push(claim)).is_some();
        let pairs = gpus::divide(&own, ranks.len(), plan.gpus_per_rank as usize, reserve)?;
        Ok(RankGpus { pairs, _claims: claims })
    }

    pub fn of_rank(&self, local: usize) -> &[String] {
        self.pairs.get(local).map_or(&[], Vec::as_slice)
    }
}
