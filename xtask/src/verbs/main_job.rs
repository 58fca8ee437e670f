//! The main job over verbs: a cluster of real nodes in the machine, each with its own devices, and what people do with it.
//!
//! Invariant: whether verbs carried it is what the nodes' own `ssi fabric status` says.

use std::time::Duration;

use crate::error::Error;
use crate::place::{self, root};
use crate::run::Run;
use crate::setup::{self, Purpose};
use crate::vm::{Part, quoted};

/// What it is called as a test.
pub const TITLE: &str = "vm the main job over verbs: files, processes, an MPI job";
const SCRIPT: &str = include_str!("main_job.sh");
/// Two minutes on an idle machine.
const LIMIT: Duration = Duration::from_secs(900);
const ONE_NODE_LIMIT: Duration = Duration::from_secs(400);

/// The main job as a test.
///
/// # Errors
/// `Missing` if there is no MPICH; nothing else is optional.
pub fn part() -> Result<Part, Error> {
    setup::packages_for(Purpose::Run)?;
    place::build(super::figures::BUILD)?;
    let history = root().join("tests/tests/cluster/files/history.py");
    on_cluster(TITLE, &format!("HISTORY={}\n{SCRIPT}", quoted(&history)))
}

/// A script that runs on a fresh cluster in the machine. The release build of `ssi` must exist; `heat` is compiled here.
pub fn on_cluster(title: &str, script: &str) -> Result<Part, Error> {
    let target = place::target()?;
    let (ssi, heat) = (target.join("release/ssi"), target.join("verbs-vm/heat"));
    let source = root().join("examples/heat/heat.c");
    Run::new(["mpicc.mpich", "-O2", "-o"]).args([&heat, &source]).args(["-lm"]).checked()?;
    let line =
        format!("SSI={}\nHEAT={}\n{}{script}", quoted(&ssi), quoted(&heat), include_str!("cluster.sh"));
    Ok(Part { title: title.to_owned(), line, limit: LIMIT })
}

/// What there is time for in every run: one node under the distribution's kernel.
pub fn one_node() -> Result<Part, Error> {
    place::build(crate::test::BUILD)?;
    let line = format!("SSI={}\n{}", quoted(place::built("ssi")?), include_str!("one_node.sh"));
    Ok(Part {
        title: "vm a node runs under the distribution's kernel".to_owned(),
        line,
        limit: ONE_NODE_LIMIT,
    })
}
