//! `cargo xtask test-kernel-update`: saves a process and a job under Linux 6.1, and continues them under 6.12.

use std::fs;
use std::path::Path;
use std::time::Duration;

use crate::error::Error;
use crate::run::Cmd;
use crate::setup::{self, Prerequisites};
use crate::summary::TestSummary;
use crate::vm::{GuestScript, MachineConfig, quoted};
use crate::{paths, verbs};

const TITLE: &str = "vm checkpoints survive a kernel update";
const NEWER_KERNEL: &str = "linux-image-6.12-amd64";
const DISK_BYTES: u64 = 4 << 30;
const TIMEOUT: Duration = Duration::from_secs(900);

/// Runs `cargo xtask test-kernel-update`.
pub fn command() -> Result<(), Error> {
    let summary = test()?;
    println!("{}{}", summary.report(), summary.line());
    if summary.failed == 0 { Ok(()) } else { Err(Error::TestsFailed) }
}

/// Counts as one test, which is skipped if a prerequisite is unavailable.
pub fn test() -> Result<TestSummary, Error> {
    if !cfg!(target_arch = "x86_64") {
        return Ok(verbs::skipped(TITLE, "the virtual machine needs an x86-64 host"));
    }
    let directory = paths::target()?.join("kernel-update");
    let _ = fs::remove_dir_all(&directory);
    let result = run(&directory);
    let _ = fs::remove_dir_all(&directory);
    match result {
        Err(Error::Missing(why)) => Ok(verbs::skipped(TITLE, &why)),
        result => result,
    }
}

fn run(directory: &Path) -> Result<TestSummary, Error> {
    setup::packages_for(Prerequisites::LowMemory)?;
    let (sources, disk) = (paths::root().join("xtask/src/kernel_update"), directory.join("disk"));
    let older = MachineConfig::ready(0)?.uniprocessor().with_disk(&disk);
    let newer = older.with_kernel(NEWER_KERNEL)?;
    paths::build("build --workspace --bins --test cluster")?;
    fs::create_dir(directory)
        .and_then(|()| fs::File::create(&disk)?.set_len(DISK_BYTES))
        .map_err(Error::io("create the machine's disk"))?;
    let program = directory.join("clocks");
    Cmd::line("cc -O1 -o").args([&program, &sources.join("clocks.c")]).checked()?;
    for (machine, part) in [(older, "save"), (newer, "resume")] {
        let line = format!(
            "BUILT={} MODULES={} PROGRAM={} exec bash {} {part}",
            quoted(paths::built("")?),
            quoted(machine.module_root()),
            quoted(&program),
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
