//! The variables that show a program its GPUs, and their division among the ranks of a node.

pub mod machine;
#[cfg(test)]
mod machine_tests;
mod runtime;

use pm::environment::has;
pub(crate) use runtime::Vendor;
use runtime::{CUDA, HIP, ROCR, SELECTORS};

/// The name of a file with the `NAME=VALUE` pairs for all GPUs of a node, beside its admin socket. A file of that name
/// beside a queued job's node file has the pairs for the job's GPUs on that node.
pub const FILE: &str = "gpus";
/// The variables that CUDA and ROCm read.
pub const RUNTIME_VARIABLES: [&str; 2] = [CUDA, ROCR];
/// The GPUs' indices among all of their node.
pub const INDICES_VARIABLE: &str = "SSI_JOB_GPUS";
/// The GPUs' device files.
pub const DEVICES_VARIABLE: &str = "SSI_GPU_DEVICES";
/// The GPUs' vendors and numbers in their runtimes, from which the runtimes' variables were derived.
pub const IDS_VARIABLE: &str = "SSI_GPU_IDS";

/// The variables that have an item for each GPU, whatever its vendor.
pub const OWN_LISTS: [&str; 3] = [INDICES_VARIABLE, DEVICES_VARIABLE, IDS_VARIABLE];
/// The variable of Level Zero, which only Slurm sets.
const LEVEL_ZERO: &str = "ZE_AFFINITY_MASK";

#[derive(Debug, PartialEq, thiserror::Error)]
#[error(
    "{ranks} ranks need {each} GPUs each, but the job has {available} here; lower --gpus-per-task or --ppn"
)]
pub(crate) struct NotEnoughGpus {
    ranks: usize,
    each: usize,
    available: usize,
}

/// The value of a variable in an environment.
pub fn value_in<'a>(pairs: &'a [String], name: &str) -> Option<&'a str> {
    pairs.iter().rev().find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
}

fn items(list: &str) -> Vec<&str> {
    list.split(',').filter(|item| !item.is_empty()).collect()
}

fn join(items: impl IntoIterator<Item = impl ToString>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(",")
}

/// True if the runtime's variable `name` has a value that the queue would not have given it.
fn is_users(pairs: &[String], name: &str) -> bool {
    let (Some(value), ids) = (value_in(pairs, name), runtime::ids_in(pairs)) else { return false };
    if !ids.is_empty() {
        return value_in(&runtime::variables(&ids), name) != Some(value);
    }
    // The script's node has given the job no GPUs, or is of release 0.3.
    let indices = value_in(pairs, INDICES_VARIABLE).unwrap_or_default();
    name == HIP || value != indices && value != join(0..items(indices).len())
}

/// The changes to the program's environment `own`, which describes the node of the job's script, for a node with the
/// pairs `on_node`. A bare name removes a variable. A runtime's variable stays if the user has set it.
pub fn for_node(own: &[String], mut on_node: Vec<String>) -> Vec<String> {
    for name in SELECTORS {
        if is_users(own, name) {
            on_node.retain(|pair| !pair.starts_with(name));
        } else if has(own, name) && !has(&on_node, name) {
            on_node.push(name.into());
        }
    }
    on_node
}

/// Makes the changes `on_node` remove the other vendor's variable, where Slurm sets those of all.
pub(crate) fn keep_to_vendor(on_node: &mut Vec<String>, vendor: Vendor) {
    if RUNTIME_VARIABLES.iter().all(|name| has(on_node, name)) {
        for name in RUNTIME_VARIABLES.into_iter().filter(|name| !vendor.selectors().contains(name)) {
            on_node.retain(|pair| !pair.starts_with(name));
            on_node.push(name.into());
        }
    }
}

/// True if the runtimes' variables follow from [`IDS_VARIABLE`].
fn is_derived(pairs: &[String]) -> bool {
    !runtime::ids_in(pairs).is_empty() && !SELECTORS.iter().any(|name| is_users(pairs, name))
}

/// The variables with an item for each GPU that the environment `pairs` shows, on a machine of this vendor.
fn lists(pairs: &[String], vendor: Vendor) -> Vec<(&'static str, Vec<&str>)> {
    let selectors = match vendor {
        _ if is_derived(pairs) => Vec::new(),
        Vendor::Nvidia => vec![CUDA],
        // Each of these selects among what ROCm's has left, so only one may be divided.
        Vendor::Amd => Vec::from_iter([HIP, CUDA, ROCR].into_iter().find(|name| has(pairs, name))),
        Vendor::Unknown => RUNTIME_VARIABLES.into(),
    };
    let list = |name| {
        // A negative number ends a runtime's list.
        let shown = items(value_in(pairs, name)?).into_iter().take_while(|item| !item.starts_with('-'));
        Some((name, Vec::from_iter(shown)))
    };
    let mut lists: Vec<_> =
        OWN_LISTS.into_iter().chain(selectors).chain([LEVEL_ZERO]).filter_map(list).collect();
    // Where the user has narrowed one list, it decides, and the longer ones no longer apply.
    let shortest = lists.iter().map(|(_, items)| items.len()).min();
    lists.retain(|(_, items)| Some(items.len()) == shortest);
    lists
}

/// The number of GPUs that the environment `pairs` shows.
pub(crate) fn count(pairs: &[String], vendor: Vendor) -> usize {
    lists(pairs, vendor).first().map_or(0, |(_, items)| items.len())
}

/// The pairs for each of `ranks` ranks, which get `each` of the GPUs that `pairs` show. `claim` reserves a GPU against
/// other launches, and fails if one has it. A GPU is shared with another launch only when no free one is left.
pub(crate) fn divide(
    pairs: &[String],
    vendor: Vendor,
    ranks: usize,
    each: usize,
    mut claim: impl FnMut(&str) -> bool,
) -> Result<Vec<Vec<String>>, NotEnoughGpus> {
    let (lists, available) = (lists(pairs, vendor), count(pairs, vendor));
    let wanted = ranks.saturating_mul(each);
    if wanted > available {
        return Err(NotEnoughGpus { ranks, each, available });
    }
    let mut chosen: Vec<usize> =
        (0..available).filter(|place| claim(lists[0].1[*place])).take(wanted).collect();
    let shared: Vec<usize> = (0..available).filter(|place| !chosen.contains(place)).collect();
    chosen.extend(shared);
    let pairs_of = |places: &[usize]| {
        let pair = |(name, items): &(&str, Vec<&str>)| {
            format!("{name}={}", places.iter().map(|place| items[*place]).collect::<Vec<_>>().join(","))
        };
        let mut own: Vec<String> = lists.iter().map(pair).collect();
        if has(&own, IDS_VARIABLE) && is_derived(pairs) {
            own.extend(for_node(pairs, runtime::variables(&runtime::ids_in(&own))));
        }
        own
    };
    Ok(chosen.chunks(each.max(1)).take(ranks).map(pairs_of).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(text: &str) -> Vec<String> {
        text.split(' ').map(String::from).collect()
    }

    #[test]
    fn ranks_get_different_gpus_and_free_ones_first() {
        let job = pairs("CUDA_VISIBLE_DEVICES=0,1,2 SSI_JOB_GPUS=4,5,7");
        assert_eq!(
            divide(&job, Vendor::Unknown, 2, 1, |gpu| gpu != "4").unwrap(),
            [pairs("SSI_JOB_GPUS=5 CUDA_VISIBLE_DEVICES=1"), pairs("SSI_JOB_GPUS=7 CUDA_VISIBLE_DEVICES=2")]
        );
        assert_eq!(
            divide(&job, Vendor::Unknown, 1, 2, |gpu| gpu == "7").unwrap(),
            [pairs("SSI_JOB_GPUS=7,4 CUDA_VISIBLE_DEVICES=2,0")]
        );
        assert_eq!(
            divide(&job, Vendor::Unknown, 2, 2, |_| true),
            Err(NotEnoughGpus { ranks: 2, each: 2, available: 3 })
        );
        assert!(divide(&[], Vendor::Unknown, 1, 1, |_| true).is_err());
    }

    #[test]
    fn only_what_the_queue_has_set_is_replaced() {
        let there = || pairs("CUDA_VISIBLE_DEVICES=0 SSI_JOB_GPUS=3");
        assert_eq!(for_node(&pairs("CUDA_VISIBLE_DEVICES=0,1 SSI_JOB_GPUS=1,2"), there()), there());
        assert_eq!(for_node(&pairs("CUDA_VISIBLE_DEVICES=1 SSI_JOB_GPUS=1,2"), there()), ["SSI_JOB_GPUS=3"]);
    }
}
