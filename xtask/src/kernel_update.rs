//! `cargo xtask test-kernel-update`: saves a process and a job under Linux 6.1, and continues them under 6.12.

use std::path::Path;
use std::time::Duration;

use crate::error::Error;
use crate::run::Cmd;
use crate::setup::{self, Prerequisites};
use crate::summary::TestSummary;
use crate::vm::{GuestScript, Kernel, MachineConfig, quoted};
use crate::{paths, verbs};

const TITLE: &str = "vm checkpoints survive a kernel update";
const TIMEOUT: Duration = Duration::from_secs(900);

/// Runs `cargo xtask test-kernel-update`.
pub fn command() -> Result<(), Error> {
    test()?.conclude()
}

/// Counts as one test, which is skipped if a prerequisite is unavailable.
pub fn test() -> Result<TestSummary, Error> {
    verbs::test_with_disk(TITLE, "kernel-update", run)
}

fn run(directory: &Path, disk: &Path) -> Result<TestSummary, Error> {
    setup::packages_for(Prerequisites::LowMemory)?;
    let sources = paths::root().join("xtask/src/kernel_update");
    let older = MachineConfig::ready(0)?.uniprocessor().with_disk(disk).with_kernel(Kernel::Older)?;
    let newer = older.with_kernel(Kernel::Newer)?;
    paths::build("build --workspace --bins --test cluster")?;
    let program = directory.join("clocks");
    Cmd::line("cc -O1 -o").args([&program, &sources.join("clocks.c")]).checked()?;
    let rings = directory.join("rings");
    let source = paths::root().join("tests/tests/cluster/migration/ring.c");
    Cmd::line("cc -o").args([&rings, &source]).checked()?;
    for (machine, part) in [(older, "save"), (newer, "resume")] {
        let line = format!(
            "BUILT={} MODULES={} PROGRAM={} RINGS={} exec bash {} {part}",
            quoted(paths::built("")?),
            quoted(machine.module_root()),
            quoted(&program),
            quoted(&rings),
            quoted(sources.join("guest.sh")),
        );
        let script = GuestScript { title: TITLE.into(), line, timeout: TIMEOUT };
        let results = machine.run(&[script], 2 * TIMEOUT, &mut |_, line| println!("{line}"))?;
        if let Some(failed) = results.iter().find(|result| result.code != Some(0)) {
            return Ok(TestSummary::failure(TITLE, &failed.text));
        }
    }
    Ok(TestSummary { passed: 1, ..TestSummary::default() })
}
