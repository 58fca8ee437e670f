//! `ssirun` against Hydra, Open MPI's mpirun and srun.

use super::BLOCKS;
use crate::Error;
use crate::areas::cluster::{in_view, number, on_host};
use crate::areas::{own_path, print};
use ssi_benches::{PerformanceGoal, Unit, alternate};
use ssi_tests::Cluster;
use ssi_tests::slurm::Slurm;

fn compile(cluster: &Cluster, compiler: &str, source: &str) -> Result<String, Error> {
    let program = cluster.dir.join(format!("by-{compiler}")).display().to_string();
    std::fs::write(format!("{program}.c"), source)?;
    cluster.ok(1, &format!("{compiler} -O2 -o {program} {program}.c"));
    Ok(program)
}

pub fn starts(cluster: &Cluster) -> Result<(), Error> {
    let ours = |runs, ranks, program| in_view(cluster, 1, &["time", runs, "ssirun", "-n", ranks, program]);
    let hydra = |runs, ranks, program| on_host(&["time", runs, "mpiexec.hydra", "-n", ranks, program]);
    println!("# ours over 3 nodes; Hydra on the host alone");
    let blocks = alternate(BLOCKS, || ours("5", "64", "true"), || hydra("5", "64", "true"))?;
    print("launch.true64", &blocks, "hydra", Unit::Micros, PerformanceGoal::AtMost(1.2));
    let blocks = alternate(BLOCKS, || ours("1", "640", "true"), || ours("5", "64", "true"))?;
    print("launch.true640", &blocks, "true64", Unit::Micros, PerformanceGoal::AtMost(12.0));
    let exchange = compile(cluster, "cc", include_str!("exchange.c"))?;
    let blocks = alternate(BLOCKS, || ours("1", "256", &exchange), || hydra("1", "256", &exchange))?;
    print("launch.pmi256", &blocks, "hydra", Unit::Micros, PerformanceGoal::AtMost(1.0));
    let kib = cluster.ok(1, "ssirun sh -c 'ps -o rss= -p $PPID'");
    println!("# an idle job agent has {} KiB resident (target: under 10240)", kib.trim());
    Ok(())
}

pub fn mpi_init(cluster: &Cluster) -> Result<(), Error> {
    println!("# both sides on the same 3 nodes");
    let mpirun = "mpirun.openmpi --allow-run-as-root --bind-to none --mca mpi_yield_when_idle 1 --mca odls_base_sigkill_timeout 0";
    for (library, name, peer) in [("mpich", "hydra", "mpiexec.hydra"), ("openmpi", "mpirun", mpirun)] {
        let program = compile(cluster, &format!("mpicc.{library}"), include_str!("init.c"))?;
        let time = |launcher: &str| {
            let job = format!(
                "{launcher} -n 16 -host node1:6,node2:5,node3:5 {program} $(date +%s%6N) {program}.us"
            );
            number(
                cluster.command(1, &["sh", "-c", &format!("{job} >&2; cat {program}.us; rm {program}.us")]),
            )
        };
        let blocks = alternate(BLOCKS, || time("ssirun"), || time(peer))?;
        print(&format!("launch.init16.{library}"), &blocks, name, Unit::Micros, PerformanceGoal::AtMost(1.0));
    }
    Ok(())
}

/// Six tasks in an allocation of the cluster's own queue, and in one of Slurm.
pub fn steps() -> Result<(), Error> {
    let (cluster, probe) = (&crate::areas::cluster::cluster(3, &["--cpus", "2"])?, own_path()?);
    let ours = |launcher: &str| {
        let line = [
            "ssi", "slurm", "salloc", "-Q", "-N3", "-n6", &probe, "probe", "time", "10", launcher, "-n", "6",
            "true",
        ];
        number(cluster.command(1, &line))
    };
    let blocks = alternate(BLOCKS, || ours("srun"), || ours("ssirun"))?;
    print("launch.srun.true6", &blocks, "ssirun", Unit::Micros, PerformanceGoal::AtMost(1.2));
    let Ok(slurm) = Slurm::start(cluster).inspect_err(|missing| println!("# {missing}")) else {
        return Ok(());
    };
    let time = |launcher: &str| {
        number(slurm.command(&format!("salloc --quiet -N 3 -n 6 {probe} probe time 5 {launcher} -n 6 true")))
    };
    let blocks = alternate(BLOCKS, || time("ssirun"), || time("srun"))?;
    print("launch.slurm.true6", &blocks, "srun", Unit::Micros, PerformanceGoal::AtMost(1.5));
    let blocks = alternate(BLOCKS, || ours("srun"), || time("srun"))?;
    print("launch.srun.slurm", &blocks, "slurm", Unit::Micros, PerformanceGoal::AtMost(0.3));
    Ok(())
}
