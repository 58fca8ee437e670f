//! `cargo xtask test-shared-disk`: LVM and GFS2 in virtual machines that share a disk.
//!
//! The scenario is a shell script on the host. It and the guests share a directory, in which they exchange commands and results.
//! Machine K has power while the file `K.power` exists there; `K.running` confirms it.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::error::Error;
use crate::run::Cmd;
use crate::setup::{self, Prerequisites};
use crate::summary::TestSummary;
use crate::vm::{GuestScript, MachineConfig, RunningMachine, VirtualSwitch, quoted};
use crate::{apt, paths, verbs};

const TITLE: &str = "vm LVM and GFS2 on a shared disk";
const MACHINES: u8 = 3;
const DISK_BYTES: u64 = 2 << 30;
const TIMEOUT: Duration = Duration::from_secs(3_600);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// They are unpacked, because installing them would start services.
const PACKAGES: [&str; 4] = ["lvm2", "lvm2-lockd", "dmsetup", "gfs2-utils"];

#[derive(Debug, Default, clap::Args)]
pub struct Options {
    /// Run this bash script instead of the scenario; it has the functions of xtask/src/shared_disk/lab.sh
    #[arg(long, value_name = "FILE")]
    script: Option<PathBuf>,
    /// Use the programs that are already built
    #[arg(long)]
    no_build: bool,
}

/// Runs `cargo xtask test-shared-disk`.
pub fn command(options: &Options) -> Result<(), Error> {
    test(options)?.conclude()
}

/// Counts as one test, which is skipped if a prerequisite is unavailable.
pub fn test(options: &Options) -> Result<TestSummary, Error> {
    if !cfg!(target_arch = "x86_64") {
        return Ok(verbs::skipped(TITLE, "the virtual machines need an x86-64 host"));
    }
    let script = options.script.clone().unwrap_or_else(|| sources().join("scenario.sh"));
    let script = script.canonicalize().map_err(Error::io(format!("find {}", script.display())))?;
    match Lab::prepare(options).and_then(|lab| lab.run(&script)) {
        Ok(summary) => Ok(summary),
        Err(Error::Missing(why)) => Ok(verbs::skipped(TITLE, &why)),
        Err(error) if error.is_interruption() => Err(error),
        Err(error) => Ok(TestSummary::failure(TITLE, &error.to_string())),
    }
}

fn sources() -> PathBuf {
    paths::root().join("xtask/src/shared_disk")
}

/// The machines' common parts.
struct Lab {
    machine: MachineConfig,
    switch: VirtualSwitch,
    tools: PathBuf,
    /// `/tmp/lab` in the guests.
    shared: PathBuf,
}

impl Lab {
    fn prepare(options: &Options) -> Result<Self, Error> {
        setup::packages_for(Prerequisites::Verbs)?;
        let tools = paths::target()?.join("shared-disk");
        apt::unpacked_with_dependencies(&PACKAGES, &tools)?;
        let (machine, switch) = (MachineConfig::ready(0)?.uniprocessor(), VirtualSwitch::new(MACHINES)?);
        if !options.no_build {
            paths::build("build --workspace --lib --bins --test cluster")?;
        }
        // A later build must not replace what the guests have cached.
        for name in ["ssi", "ssi-quick", "liblibdlm_lt.so"] {
            fs::hard_link(paths::built(name)?, switch.directory().join(name))
                .map_err(Error::io(format!("link {name}")))?;
        }
        let shared = switch.directory().join("lab");
        fs::create_dir(&shared)
            .and_then(|()| fs::File::create(switch.directory().join("disk"))?.set_len(DISK_BYTES))
            .map_err(Error::io("create the shared disk"))?;
        Cmd::line("gcc -O2 -o").args([shared.join("lock"), sources().join("lock.c")]).checked()?;
        for number in 1..=MACHINES {
            Cmd::line(&format!("/sbin/mkfs.ext4 -q disk{number} 1G"))
                .directory(switch.directory())
                .checked()?;
            Cmd::new(["mkfifo"]).args([shared.join(format!("{number}.jobs.in"))]).checked()?;
            fs::write(shared.join(format!("{number}.jobs.out")), "").map_err(Error::io("create a file"))?;
        }
        Ok(Self { machine, switch, tools, shared })
    }

    fn boot(&self, number: u8) -> Result<RunningMachine, Error> {
        let line = format!(
            "NUMBER={number} BUILT={} TOOLS={} MODULES={} exec bash {}",
            quoted(self.switch.directory()),
            quoted(&self.tools),
            quoted(self.machine.module_root()),
            quoted(sources().join("guest.sh")),
        );
        let arguments = [
            // Without AVX and five-level paging, which are slow to emulate.
            "-cpu",
            "Westmere",
            "-drive",
            "file=disk,format=raw,if=virtio,file.locking=off,cache=unsafe",
            "-drive",
            &format!("file=disk{number},format=raw,if=virtio,cache=unsafe"),
            "-virtfs",
            "local,path=lab,mount_tag=lab,security_model=none",
            "-serial",
            &format!("pipe:lab/{number}.jobs"),
        ]
        .map(str::to_owned);
        let script = GuestScript { title: TITLE.into(), line, timeout: TIMEOUT };
        self.machine.plugged(self.switch.plug(number)).start(script, &arguments)
    }

    /// Switches a machine on or off, as its file demands.
    fn supply(&self, number: u8, machine: &mut Option<RunningMachine>) -> Result<(), Error> {
        let running = self.shared.join(format!("{number}.running"));
        match (running.with_extension("power").exists(), machine.as_mut()) {
            (true, Some(machine)) => machine.check(),
            (true, None) => {
                *machine = Some(self.boot(number)?);
                fs::write(running, "").map_err(Error::io("confirm that a machine is on"))
            }
            (false, Some(_)) => {
                *machine = None;
                fs::remove_file(running).map_err(Error::io("confirm that a machine is off"))
            }
            (false, None) => Ok(()),
        }
    }

    fn run(&self, script: &Path) -> Result<TestSummary, Error> {
        let shell = Cmd::new(["bash", "-euc", r#". "$0"; . "$1""#]).args([&sources().join("lab.sh"), script]);
        let mut shell = shell.env("LAB", &self.shared).start()?;
        let mut machines = [const { None }; MACHINES as usize];
        let (deadline, mut printed) = (Instant::now() + TIMEOUT, 0);
        while Instant::now() < deadline {
            shell.pump(POLL_INTERVAL, true)?;
            let (has_ended, text) = (shell.has_ended()?, shell.text());
            let whole = text.rfind('\n').map_or(0, |at| at + 1);
            print!("{}", &text[std::mem::replace(&mut printed, whole)..whole]);
            if has_ended {
                return Ok(match shell.wait(Duration::ZERO)?.success() {
                    true => TestSummary { passed: 1, ..TestSummary::default() },
                    false => TestSummary::failure(TITLE, "see the output above"),
                });
            }
            (1..).zip(&mut machines).try_for_each(|(number, machine)| self.supply(number, machine))?;
        }
        Ok(TestSummary::failure(TITLE, &format!("not done after {} s", TIMEOUT.as_secs())))
    }
}
