//! What programs that stay on one node pay. The peer is the `ssi` program of an earlier build, which `SSI_BENCH_BASELINE` names.

use super::BLOCKS;
use crate::Error;
use crate::areas::cluster::{baseline, cluster, number};
use crate::areas::{print, print_alone};
use ssi_benches::PerformanceGoal::{self, AtMost};
use ssi_benches::{Unit, alternate};
use ssi_tests::Cluster;

const GOAL: PerformanceGoal = AtMost(1.05);
const MPI_PROGRAM: &str = "#include <mpi.h>\nint main(void) { return MPI_Init(0, 0) || MPI_Finalize(); }";

struct Sides {
    ours: Cluster,
    baseline: Option<Cluster>,
}

impl Sides {
    fn start() -> Result<Sides, Error> {
        Ok(Sides { ours: cluster(1, &[])?, baseline: baseline(1, &[]) })
    }

    fn prepare(&self, script: &str) {
        for cluster in self.baseline.iter().chain([&self.ours]) {
            cluster.ok(1, script);
        }
    }

    /// `script` prints microseconds.
    fn measure(&self, name: &str, script: &str, goal: PerformanceGoal) -> Result<(), Error> {
        let (name, on) = (format!("pm.ipc.local.{name}"), |cluster: &Cluster| {
            number(cluster.command(1, &["sh", "-c", script]))
        });
        if let Some(baseline) = &self.baseline {
            print(
                &name,
                &alternate(BLOCKS, || on(&self.ours), || on(baseline))?,
                "baseline",
                Unit::Micros,
                goal,
            );
        } else {
            let values: Result<Vec<f64>, Error> = (0..BLOCKS).map(|_| on(&self.ours)).collect();
            print_alone(&name, &values?, Unit::Micros, PerformanceGoal::None);
        }
        Ok(())
    }
}

/// `program` is `ipc.c`.
pub fn calls(program: &str) -> Result<(), Error> {
    let sides = Sides::start()?;
    sides.prepare(&format!("{program} serve /ssi/socket"));
    for (name, arguments, goal) in [
        ("semop", "semop $(ipcmk -S 1 | cut -d: -f2)", GOAL),
        ("msgsnd", "msgsnd $(ipcmk -Q | cut -d: -f2)", GOAL),
        ("socket", "ping /ssi/socket", GOAL),
        ("fifo", "ping-fifo /ssi/fifo", GOAL),
        ("semget", "semget -", PerformanceGoal::None),
        ("shmget", "shmget -", PerformanceGoal::None),
    ] {
        sides.measure(name, &format!("{program} {arguments}"), goal)?;
    }
    Ok(())
}

pub fn programs() -> Result<(), Error> {
    let sides = Sides::start()?;
    sides.prepare(&format!("echo '{MPI_PROGRAM}' > /run/mpi.c && mpicc.mpich -o /run/mpi /run/mpi.c"));
    sides.measure(
        "mpi",
        "start=$(date +%s%6N); mpiexec.hydra -n 2 /run/mpi >&2 && echo $(($(date +%s%6N) - start))",
        GOAL,
    )?;
    pgbench(&sides)
}

fn pgbench(sides: &Sides) -> Result<(), Error> {
    let found = crate::areas::volumes::find_postgresql().filter(|_| rustix::process::geteuid().is_root());
    let Some((root, bin)) = found else {
        println!("# pgbench needs root and PostgreSQL");
        return Ok(());
    };
    let run = format!(
        "LD_LIBRARY_PATH=/run/usr/lib/{}-linux-gnu PGDATA=/dev/shm/db PGHOST=/ssi PGDATABASE=postgres \
         setpriv --reuid nobody --regid nogroup --clear-groups /run/{bin}",
        std::env::consts::ARCH
    );
    sides.prepare(&format!(
        "cd / && chmod 777 /ssi && mkdir /run/usr && mount --bind '{}' /run/usr && {run}/initdb --no-sync -A trust && \
         {run}/pg_ctl start -l /dev/shm/log -o '-c listen_addresses= -k /ssi' && {run}/pgbench -i",
        root.join("usr").display()
    ));
    sides.measure("pgbench", &format!("{run}/pgbench -c 4 -t 100 | awk '/^tps/ {{ print 1e6 / $3 }}'"), GOAL)
}
