//! Starting a command on another node against starting it locally: one at a time, a hundred at once, and by libssi's `rexec`.

use crate::Error;
use crate::areas::cluster::{cluster, in_view, number};
use crate::areas::print;
use ssi_benches::{PerformanceGoal, Unit, alternate};
use ssi_tests::Cluster;
use std::path::Path;
use std::process::Command;

const BLOCKS: usize = 7;

/// Measures from node 1 to node 2, and prints the results.
pub fn run() -> Result<(), Error> {
    let cluster = cluster(2, &[])?;
    let probe = |words: &'static [&'static str]| || in_view(&cluster, 1, words);
    let ours = probe(&["time", "100", "onnode", "2", "true"]);
    let blocks = alternate(BLOCKS, ours, probe(&["time", "100", "sh", "-c", "true"]))?;
    print("pm.onnode.true.p50", &blocks, "sh -c true, here", Unit::Micros, PerformanceGoal::AtMost(3.0));
    let ours = probe(&["burst", "100", "onnode", "2", "true"]);
    let blocks = alternate(BLOCKS, ours, probe(&["burst", "100", "true"]))?;
    print("pm.onnode.true.100", &blocks, "posix_spawn, here", Unit::PerSecond, PerformanceGoal::AtLeast(0.3));
    rexec(&cluster)
}

fn rexec(cluster: &Cluster) -> Result<(), Error> {
    let dir = tempfile::tempdir()?;
    let Some(program) = compile(dir.path())? else {
        println!("# pm.rexec.true: skipped, gcc is not there");
        return Ok(());
    };
    let time = |node: &str| number(cluster.command(1, &[program.as_str(), node, "20"]));
    let blocks = alternate(BLOCKS, || time("2"), || time("0"))?;
    print("pm.rexec.true.p50", &blocks, "execve, here", Unit::Micros, PerformanceGoal::AtMost(3.0));
    Ok(())
}

/// Compiles rexec.c in `dir`. `None` if there is no compiler.
fn compile(dir: &Path) -> Result<Option<String>, Error> {
    for name in ["libssi.so", "libssi.so.1"] {
        std::fs::copy(ssi_tests::libssi(), dir.join(name))?;
    }
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    let program = dir.join("rexec");
    let mut gcc = Command::new("gcc");
    gcc.arg("-O2").arg("-I").arg(here.join("../capi/libssi/include")).arg(here.join("src/areas/pm/rexec.c"));
    gcc.arg("-o").arg(&program).arg("-L").arg(dir).args(["-Wl,-rpath,$ORIGIN", "-lssi"]);
    match gcc.status() {
        Ok(status) if status.success() => Ok(Some(program.display().to_string())),
        Ok(status) => Err(format!("gcc: {status}").into()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error.into()),
    }
}
