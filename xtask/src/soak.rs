//! `cargo xtask soak`: builds the program, and runs the soak of `tests/soak` on it, here or in a virtual machine.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::error::Error;
use crate::run::Cmd;
use crate::setup::{self, Prerequisites};
use crate::summary::TestSummary;
use crate::vm::{GuestScript, Kernel, MachineConfig, quoted};
use crate::{paths, verbs};

const TITLE: &str = "vm soak";
/// An emulated machine can keep a node waiting for many seconds.
const GUEST_FAILURE_TIMEOUT: &str = "--failure-timeout=60";
/// The time for starting the cluster, for the last round, and for a failure to show.
const GUEST_EXTRA_TIME: Duration = Duration::from_secs(3_600);

#[derive(Debug, clap::Args)]
pub struct Options {
    /// The filesystem of the nodes' disks
    #[arg(long, value_parser = ["ext4", "xfs"], default_value = "ext4")]
    store: String,
    /// Run in a virtual machine with this version of Linux
    #[arg(long)]
    kernel: Option<Kernel>,
    /// Chooses all operations and faults [default: a new one]
    #[arg(long)]
    seed: Option<u32>,
    /// Begin no further round after this time
    #[arg(long, value_name = "N", default_value_t = 600)]
    seconds: u32,
    /// Leave out these kinds of operations or faults, such as `store,kill-node`
    #[arg(long, value_name = "KINDS")]
    without: Option<String>,
    /// Test this `ssi` program instead of building one
    #[arg(long, value_name = "PATH")]
    program: Option<PathBuf>,
    /// Give the metadata's leader room for only 16 cache locks
    #[arg(long)]
    smallest_lock_table: bool,
    /// Print each step
    #[arg(long)]
    verbose: bool,
}

/// Runs `cargo xtask soak`.
pub fn command(options: &Options) -> Result<(), Error> {
    let Some(kernel) = options.kernel else {
        setup::ready_for(Prerequisites::Soak)?;
        return soak(options)?.on_terminal();
    };
    setup::packages_for(Prerequisites::Soak)?;
    setup::packages_for(Prerequisites::Verbs)?;
    let soak = soak(options)?.args([GUEST_FAILURE_TIMEOUT]);
    let timeout = Duration::from_secs(options.seconds.into()) + GUEST_EXTRA_TIME;
    let name = format!("soak-{kernel:?}-{}", options.store).to_lowercase();
    let summary =
        verbs::test_with_disk(TITLE, &name, |_, disk| run_in_machine(kernel, disk, &soak, timeout))?;
    summary.conclude()
}

/// The soak's command line. Builds the program unless one is given.
fn soak(options: &Options) -> Result<Cmd, Error> {
    let program = match &options.program {
        Some(given) => given.canonicalize().map_err(Error::io(format!("find {}", given.display())))?,
        None => {
            paths::build("build --workspace --bins --test cluster")?;
            paths::built("ssi")?
        }
    };
    Ok(Cmd::line("/usr/bin/python3 -B")
        .args([paths::root().join("tests/soak"), program])
        .args([format!("--store={}", options.store), format!("--seconds={}", options.seconds)])
        .args(options.seed.map(|seed| format!("--seed={seed}")))
        .args(options.without.iter().map(|kinds| format!("--without={kinds}")))
        .args(options.smallest_lock_table.then_some("--smallest-lock-table"))
        .args(options.verbose.then_some("--verbose")))
}

fn run_in_machine(kernel: Kernel, disk: &Path, soak: &Cmd, timeout: Duration) -> Result<TestSummary, Error> {
    let machine = MachineConfig::ready(0)?.with_disk(disk).with_kernel(kernel)?;
    // The images go on the machine's disk, because its /tmp is in memory.
    let line = format!(
        "modprobe -d {} -a virtio_blk crc32c_generic loop ext4 xfs && mkfs.ext4 -q /dev/vda && mkdir /tmp/disk && \
         mount -o noinit_itable /dev/vda /tmp/disk && TMPDIR=/tmp/disk exec {}",
        quoted(machine.module_root()),
        soak.command_line(),
    );
    let script = GuestScript { title: TITLE.into(), line, timeout };
    let results = machine.run(&[script], 2 * timeout, &mut |_, line| println!("{line}"))?;
    Ok(match results.iter().find(|result| result.code != Some(0)) {
        None => TestSummary { passed: 1, ..TestSummary::default() },
        // The soak has printed its own report. Only a machine that has stopped leaves more to say.
        Some(failed) => TestSummary::failure(TITLE, failed.code.map_or(&failed.text, |_| "see above")),
    })
}
