//! The variables that show a program its GPUs, and their division among the ranks of a node.

/// The name of a file with the `NAME=VALUE` pairs for all GPUs of a node, beside its admin socket. A file of that name
/// beside a queued job's node file has the pairs for the job's GPUs on that node.
pub const FILE: &str = "gpus";
/// The variables that CUDA and ROCm read.
pub const RUNTIME_VARIABLES: [&str; 2] = ["CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES"];
/// The GPUs' indices among all of their node.
pub const INDICES_VARIABLE: &str = "SSI_JOB_GPUS";
/// The GPUs' device files.
pub const DEVICES_VARIABLE: &str = "SSI_GPU_DEVICES";

/// The variables that list GPUs, including those that only Slurm sets.
const LISTS: [&str; 5] =
    [INDICES_VARIABLE, DEVICES_VARIABLE, RUNTIME_VARIABLES[0], RUNTIME_VARIABLES[1], "ZE_AFFINITY_MASK"];

#[derive(Debug, PartialEq, thiserror::Error)]
#[error(
    "{ranks} ranks need {each} GPUs each, but the job has {available} here; lower --gpus-per-task or --ppn"
)]
pub(crate) struct NotEnoughGpus {
    ranks: usize,
    each: usize,
    available: usize,
}

fn value_in<'a>(pairs: &'a [String], name: &str) -> Option<&'a str> {
    pairs.iter().rev().find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
}

fn items(list: &str) -> Vec<&str> {
    list.split(',').filter(|item| !item.is_empty()).collect()
}

/// The pairs of `on_node` that replace those in the program's environment `own`, which describe the node of the job's
/// script. A runtime's variable stays if the user has given it a value that the queue would not have.
pub fn for_node(own: &[String], mut on_node: Vec<String>) -> Vec<String> {
    let indices = value_in(own, INDICES_VARIABLE).unwrap_or_default();
    let from_zero = (0..items(indices).len()).map(|place| place.to_string()).collect::<Vec<_>>().join(",");
    for name in RUNTIME_VARIABLES {
        if value_in(own, name).is_some_and(|value| value != indices && value != from_zero) {
            on_node.retain(|pair| !pair.starts_with(name));
        }
    }
    on_node
}

/// The pairs for each of `ranks` ranks, which get `each` of the GPUs that `pairs` show. `claim` reserves a GPU against
/// other launches, and fails if one has it. A GPU is shared with another launch only when no free one is left.
pub(crate) fn divide(
    pairs: &[String],
    ranks: usize,
    each: usize,
    mut claim: impl FnMut(&str) -> bool,
) -> Result<Vec<Vec<String>>, NotEnoughGpus> {
    let mut lists: Vec<_> =
        LISTS.iter().filter_map(|name| Some((*name, items(value_in(pairs, name)?)))).collect();
    // Where the user has narrowed one list, it decides, and the longer ones no longer apply.
    let available = lists.iter().map(|(_, items)| items.len()).min().unwrap_or(0);
    lists.retain(|(_, items)| items.len() == available);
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
        lists.iter().map(pair).collect()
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
            divide(&job, 2, 1, |gpu| gpu != "4").unwrap(),
            [pairs("SSI_JOB_GPUS=5 CUDA_VISIBLE_DEVICES=1"), pairs("SSI_JOB_GPUS=7 CUDA_VISIBLE_DEVICES=2")]
        );
        assert_eq!(
            divide(&job, 1, 2, |gpu| gpu == "7").unwrap(),
            [pairs("SSI_JOB_GPUS=7,4 CUDA_VISIBLE_DEVICES=2,0")]
        );
        assert_eq!(divide(&job, 2, 2, |_| true), Err(NotEnoughGpus { ranks: 2, each: 2, available: 3 }));
        assert!(divide(&[], 1, 1, |_| true).is_err());
    }

    #[test]
    fn only_what_the_queue_has_set_is_replaced() {
        let there = || pairs("CUDA_VISIBLE_DEVICES=0 SSI_JOB_GPUS=3");
        assert_eq!(for_node(&pairs("CUDA_VISIBLE_DEVICES=0,1 SSI_JOB_GPUS=1,2"), there()), there());
        assert_eq!(for_node(&pairs("CUDA_VISIBLE_DEVICES=1 SSI_JOB_GPUS=1,2"), there()), ["SSI_JOB_GPUS=3"]);
    }
}
