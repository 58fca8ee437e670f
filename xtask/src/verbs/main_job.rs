//! End-to-end tests in the virtual machine: real nodes, each with its own RDMA devices, running files, processes and jobs.
//!
//! Invariant: the nodes' own `ssi fabric status` must show that verbs carried the traffic.

use std::time::Duration;

use crate::error::Error;
use crate::place::{self, root};
use crate::run::Run;
use crate::setup::{self, Purpose};
use crate::vm::{Part, quoted};

/// The test's name in reports and filters.
pub const TITLE: &str = "vm the main job over verbs: files, processes, an MPI job";
const SCRIPT: &str = include_str!("main_job.sh");
/// The test takes two minutes on an idle machine.
const LIMIT: Duration = Duration::from_secs(900);
const ONE_NODE_LIMIT: Duration = Duration::from_secs(400);

/// Builds the script of the cluster test.
///
/// # Errors
/// `Missing` if MPICH or Python is unavailable; nothing else is optional.
pub fn part() -> Result<Part, Error> {
    setup::packages_for(Purpose::Mpi)?;
    setup::packages_for(Purpose::Python)?;
    place::build(crate::bench::BUILD)?;
    let history = root().join("tests/tests/cluster/files/history.py");
    with_heat(TITLE, &format!("HISTORY={}\n{SCRIPT}", quoted(&history)))
}

/// A script that runs on a fresh cluster in the machine. The release build of `ssi` must exist.
pub fn on_cluster(title: &str, script: &str) -> Result<Part, Error> {
    let ssi = place::target()?.join("release/ssi");
    let line = format!("SSI={}\n{}{script}", quoted(&ssi), include_str!("cluster.sh"));
    Ok(Part { title: title.to_owned(), line, limit: LIMIT })
}

/// As [`on_cluster`], with the MPI example compiled and its path in `$HEAT`.
pub fn with_heat(title: &str, script: &str) -> Result<Part, Error> {
    let heat = place::target()?.join("verbs-vm/heat");
    let source = root().join("examples/heat/heat.c");
    Run::new(["mpicc.mpich", "-O2", "-o"]).args([&heat, &source]).args(["-lm"]).checked()?;
    on_cluster(title, &format!("HEAT={}\n{script}", quoted(&heat)))
}

/// The short test of the default run: one node under the distribution's kernel.
pub fn one_node() -> Result<Part, Error> {
    place::build(crate::test::BUILD)?;
    let line = format!("SSI={}\n{}", quoted(place::built("ssi")?), include_str!("one_node.sh"));
    Ok(Part {
        title: "vm a node runs under the distribution's kernel".to_owned(),
        line,
        limit: ONE_NODE_LIMIT,
    })
}
