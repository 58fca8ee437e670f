//! The variables that show the ranks of a Slurm job the GPUs of their own node.
//!
//! Those of the batch script describe its node only, and with device cgroups they count from 0 within the job. These are
//! the node's own indices, for ranks outside those cgroups. Ranks inside get the values of the step's task instead.

use super::variable;
use crate::protocol::PlanApp;

/// The variables that Slurm sets for the GPU runtimes, unless gres.conf selects only some.
pub const RUNTIMES: [&str; 4] =
    ["CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "ZE_AFFINITY_MASK", "GPU_DEVICE_ORDINAL"];

fn value_in<'a>(app: &'a PlanApp, name: &str) -> Option<&'a [u8]> {
    app.env.iter().find_map(|pair| pair.strip_prefix(name.as_bytes())?.strip_prefix(b"="))
}

/// The `NAME=VALUE` pairs for a node where the job has these GPUs.
pub fn environment(gpus: &[u32], apps: &[PlanApp]) -> Vec<String> {
    let list = |indices: &mut dyn Iterator<Item = u32>| {
        indices.map(|index| index.to_string()).collect::<Vec<_>>().join(",")
    };
    let absolute = list(&mut gpus.iter().copied());
    let mut env = vec![format!("SLURM_JOB_GPUS={absolute}"), format!("SLURM_GPUS_ON_NODE={}", gpus.len())];
    // Under salloc, Slurm sets none of these variables.
    let sets_all = RUNTIMES.iter().all(|name| std::env::var_os(name).is_none());
    let mut has_rocr = false;
    for name in RUNTIMES {
        let ours = variable(name);
        // A variable is left unchanged if it hides all GPUs, names them by UUID, or was set with an option of ssirun.
        let is_indices = |text: &String| text.split(',').all(|index| index.parse::<u32>().is_ok());
        let is_inherited =
            |app| value_in(app, name).is_none_or(|value| Some(value) == ours.as_deref().map(str::as_bytes));
        if !(sets_all || ours.as_ref().is_some_and(is_indices)) || !apps.iter().all(is_inherited) {
            continue;
        }
        has_rocr |= name == "ROCR_VISIBLE_DEVICES";
        env.push(match name {
            // This variable indexes the devices that ROCR_VISIBLE_DEVICES leaves visible.
            "GPU_DEVICE_ORDINAL" if has_rocr => format!("{name}={}", list(&mut (0..gpus.len() as u32))),
            _ => format!("{name}={absolute}"),
        });
    }
    // Slurm numbers GPUs in PCI bus order, whereas CUDA's default is the fastest device first.
    if apps.iter().all(|app| value_in(app, "CUDA_DEVICE_ORDER").is_none()) {
        env.push("CUDA_DEVICE_ORDER=PCI_BUS_ID".into());
    }
    env
}
