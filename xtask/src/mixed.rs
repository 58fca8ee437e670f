//! `cargo xtask test-mixed`: one cluster of an x86-64 and an aarch64 virtual machine.

mod cross;

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::error::Error;
use crate::paths::{self, root};
use crate::run::Cmd;
use crate::setup::{self, Prerequisites};
use crate::summary::TestSummary;
use crate::verbs;
use crate::vm::{Arch, GuestScript, MachineConfig, VirtualCable, quoted};
use cross::Sysroot;

const TITLE: &str = "vm an x86-64 and an aarch64 node form one cluster";
const TIMEOUT: Duration = Duration::from_secs(900);
const BOOT_TIMEOUT: Duration = Duration::from_secs(180);
/// The C programs in `mixed/`. Each is built as `NAME.ARCH` for both architectures.
const PROGRAMS: [&str; 2] = ["exchange", "hello"];

/// Runs `cargo xtask test-mixed`.
pub fn command() -> Result<(), Error> {
    test()?.conclude()
}

/// Counts as one test, which is skipped if a prerequisite is unavailable.
pub fn test() -> Result<TestSummary, Error> {
    if !cfg!(target_arch = "x86_64") {
        return Ok(verbs::skipped(TITLE, "the cross toolchain needs an x86-64 host"));
    }
    match prepare() {
        Ok(guests) => run(guests),
        Err(Error::Missing(why)) => Ok(verbs::skipped(TITLE, &why)),
        Err(error) => Err(error),
    }
}

/// Builds everything, and returns each machine with its script.
fn prepare() -> Result<[(MachineConfig, GuestScript); 2], Error> {
    setup::packages_for(Prerequisites::Verbs)?;
    setup::packages_for(Prerequisites::Mixed)?;
    let cache = paths::target()?.join("mixed");
    let sysroot = Sysroot::ready(&cache)?;
    let machines = [
        MachineConfig::emulated(Arch::X86_64, Path::new("/"))?,
        MachineConfig::emulated(Arch::Aarch64, sysroot.path())?,
    ];
    // A test target selects the features of the test build, so nothing is compiled twice.
    paths::build("build --workspace --bins --test cluster")?;
    sysroot.install_node(&cross::build_node(&cache)?)?;
    let programs = build_programs(&cache, &sysroot)?;
    let guest_script = |arch: Arch, ssi: &Path, script: &str| {
        let (ssi, programs) = (quoted(ssi), quoted(&programs));
        let script = format!("SSI={ssi}\nPROGRAMS={programs}\n{}{script}", include_str!("mixed/node.sh"));
        let title = format!("{TITLE} ({})", arch.name());
        GuestScript { title, line: format!("exec bash -c {}", quoted(script)), timeout: TIMEOUT }
    };
    let [x86, arm] = machines;
    Ok([
        (x86, guest_script(Arch::X86_64, &paths::built("ssi")?, include_str!("mixed/x86_64.sh"))),
        (arm, guest_script(Arch::Aarch64, Path::new(cross::SSI), include_str!("mixed/aarch64.sh"))),
    ])
}

fn build_programs(cache: &Path, sysroot: &Sysroot) -> Result<PathBuf, Error> {
    let out = cache.join("programs");
    std::fs::create_dir_all(&out).map_err(Error::io(format!("make {}", out.display())))?;
    for name in PROGRAMS {
        let source = root().join(format!("xtask/src/mixed/{name}.c"));
        let output = |arch: Arch| out.join(format!("{name}.{}", arch.name()));
        Cmd::line("mpicc.mpich -O2 -Wl,--as-needed -o").args([&output(Arch::X86_64), &source]).checked()?;
        sysroot.mpicc(&source, &output(Arch::Aarch64)).checked()?;
    }
    Ok(out)
}

/// Runs both machines. The test passes if both scripts do.
fn run(guests: [(MachineConfig, GuestScript); 2]) -> Result<TestSummary, Error> {
    println!("test: booting an x86-64 and an aarch64 virtual machine");
    let cable = VirtualCable::new()?;
    let tallies: Vec<Result<TestSummary, Error>> = std::thread::scope(|scope| {
        let guests = guests.iter().zip(cable.plugs());
        let threads: Vec<_> = guests
            .map(|((machine, guest_script), plug)| {
                scope.spawn(|| run_one(&machine.uniprocessor().plugged(plug), guest_script))
            })
            .collect();
        threads.into_iter().map(|thread| thread.join().expect("running a machine does not panic")).collect()
    });
    let mut all = TestSummary::default();
    for summary in tallies {
        all += summary?;
    }
    (all.passed, all.failed) = if all.failed == 0 { (1, 0) } else { (0, 1) };
    Ok(all)
}

fn run_one(machine: &MachineConfig, guest_script: &GuestScript) -> Result<TestSummary, Error> {
    let progress = &mut |_, line: &str| {
        if line.starts_with("test ") {
            println!("{line}");
        }
    };
    match machine.run(std::slice::from_ref(guest_script), TIMEOUT + BOOT_TIMEOUT, progress) {
        Ok(outcomes) => Ok(verbs::as_one_test(guest_script, &outcomes[0])),
        Err(error) if error.is_interruption() => Err(error),
        Err(error) => Ok(TestSummary::failure(&guest_script.title, &error.to_string())),
    }
}
