//! End-to-end tests in the virtual machine: real nodes, each with its own RDMA devices, running files, processes and jobs.
//!
//! Invariant: the nodes' own `ssi fabric status` must show that verbs carried the traffic.

use std::time::Duration;

use crate::error::Error;
use crate::paths::{self, root};
use crate::run::Cmd;
use crate::setup::{self, Prerequisites};
use crate::vm::{GuestScript, quoted};

/// The test's name in reports and filters.
pub const TITLE: &str = "vm the main job over verbs: files, processes, an MPI job";
const SCRIPT: &str = include_str!("cluster_test.sh");
/// The test takes seven minutes or more on an idle machine without KVM.
const TIMEOUT: Duration = Duration::from_secs(1_800);
const ONE_NODE_TIMEOUT: Duration = Duration::from_secs(400);

/// Builds the script of the cluster test.
///
/// # Errors
/// `Missing` if an MPI library or Python is unavailable; nothing else is optional.
pub fn script() -> Result<GuestScript, Error> {
    setup::packages_for(Prerequisites::Python)?;
    paths::build(crate::bench::BUILD)?;
    let history = root().join("tests/soak/history.py");
    let late = root().join("tests/tests/cluster/files/late_write_back.py");
    let line = format!("HISTORY={}\nLATE_WRITE_BACK={}\n{SCRIPT}", quoted(&history), quoted(&late));
    let mut script = with_heat(TITLE, &line)?;
    // By default, the machine's two processors would give each daemon one I/O thread.
    script.line.insert_str(0, "export SSI_TEST_IO_THREADS=2\n");
    script.line.insert_str(0, include_str!("disks.sh"));
    Ok(script)
}

/// A script that runs on a fresh cluster in the machine. The release build of `ssi` must exist.
pub fn on_cluster(title: &str, script: &str) -> Result<GuestScript, Error> {
    let ssi = paths::target()?.join("release/ssi");
    let line = format!("SSI={}\n{}{script}", quoted(&ssi), include_str!("cluster.sh"));
    Ok(GuestScript { title: title.to_owned(), line, timeout: TIMEOUT })
}

/// As [`on_cluster`], with the MPI example in `$HEAT` for MPICH, and the function `mpi_over_rdma`.
pub fn with_heat(title: &str, script: &str) -> Result<GuestScript, Error> {
    setup::packages_for(Prerequisites::OpenMpi)?;
    let compile = |library: &str| -> Result<String, Error> {
        let heat = paths::target()?.join(format!("verbs-vm/heat-{library}"));
        let (compiler, source) = (format!("mpicc.{library}"), root().join("examples/heat/heat.c"));
        Cmd::new([compiler.as_str(), "-O2", "-o"]).args([&heat, &source]).args(["-lm"]).checked()?;
        Ok(quoted(&heat))
    };
    let programs = format!("HEAT={}\nOPEN_MPI_HEAT={}\n", compile("mpich")?, compile("openmpi")?);
    on_cluster(title, &[&programs, include_str!("mpi.sh"), script].concat())
}

/// The short test of the default run: one node under the distribution's kernel.
pub fn one_node() -> Result<GuestScript, Error> {
    paths::build(crate::test::BUILD)?;
    let line = format!("SSI={}\n{}", quoted(paths::built("ssi")?), include_str!("one_node.sh"));
    Ok(GuestScript {
        title: "vm a node runs under the distribution's kernel".to_owned(),
        line,
        timeout: ONE_NODE_TIMEOUT,
    })
}
