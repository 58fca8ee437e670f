//! The description of a job in the attributes of the PMIx standard.

use super::types::Info;
use super::types::Value::{Flag, List, Rank, Text, U16, U32};
use crate::binding::Locality;
use crate::protocol::{LaunchPlan, WorldSize};

/// Describes another world of the job. Its ranks have their own servers, so even on this node they count as remote:
/// Open MPI needs all ranks to agree on who is local, and uses shared memory only within a world.
pub fn describe_other(world: WorldSize) -> Vec<Info> {
    vec![(c"pmix.job.size", U32(world.ranks))]
}

/// `localities` are those of this node's ranks, if they are known.
pub fn describe(plan: &LaunchPlan, node: u32, directory: &str, localities: &[Locality]) -> Vec<Info> {
    let mut by_node = vec![Vec::new(); plan.nodes.len()];
    let mut processes = Vec::new();
    for (rank, &at) in (0..).zip(&plan.placement) {
        let (local, app) = (by_node[at as usize].len() as u16, plan.app_of(rank));
        by_node[at as usize].push(rank);
        let mut process = vec![
            (c"pmix.rank", Rank(rank)),
            (c"pmix.grank", Rank(rank)),
            (c"pmix.appnum", U32(app as u32)),
            (c"pmix.apprank", Rank(rank - plan.apps[app].first_rank)),
            (c"pmix.lrank", U16(local)),
            (c"pmix.nrank", U16(local)),
            (c"pmix.nodeid", U32(at)),
        ];
        if let Some(locality) = localities.get(usize::from(local)).filter(|_| at == node) {
            process.extend([
                (c"pmix.locstr", Text(locality.objects.clone())),
                (c"pmix.pkgrank", U16(locality.package_rank)),
            ]);
            process.extend(locality.cpus.clone().map(|cpus| (c"pmix.cpuset", Text(cpus))));
        }
        processes.push((c"pmix.pdata", List(process)));
    }
    let list = |ranks: &Vec<u32>| ranks.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
    let names: Vec<&str> = plan.nodes.iter().map(|node| node.name.as_str()).collect();
    let (size, here) = (plan.placement.len() as u32, &by_node[node as usize]);
    let mut job = vec![
        (c"pmix.jobid", Text(plan.job.to_string())),
        (c"pmix.job.size", U32(size)),
        (c"pmix.univ.size", U32(plan.universe_size())),
        (c"pmix.max.size", U32(plan.universe_size())),
        (c"pmix.spawned", Flag(plan.world != 0)),
        (c"pmix.job.napps", U32(plan.apps.len() as u32)),
        (c"pmix.num.nodes", U32(names.len() as u32)),
        (c"pmix.nmap", Text(format!("raw:{}", names.join(",")))),
        (c"pmix.pmap", Text(format!("raw:{}", by_node.iter().map(list).collect::<Vec<_>>().join(";")))),
        (c"pmix.local.size", U32(here.len() as u32)),
        (c"pmix.node.size", U32(here.len() as u32)),
        (c"pmix.lpeers", Text(list(here))),
        (c"pmix.lldr", Rank(here[0])),
        (c"pmix.tmpdir", Text(directory.into())),
        (c"pmix.nsdir", Text(directory.into())),
        (c"pmix.tdir.rmclean", Flag(true)),
    ];
    for (number, app) in (0..).zip(&plan.apps) {
        let app = vec![
            (c"pmix.appnum", U32(number)),
            (c"pmix.app.size", U32(app.ranks)),
            (c"pmix.aldr", Rank(app.first_rank)),
        ];
        job.push((c"pmix.app.arr", List(app)));
    }
    job.extend(processes);
    job
}
