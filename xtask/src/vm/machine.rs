//! Boots the virtual machine: with KVM if a trial boot succeeded with it, otherwise emulated.
//!
//! Invariant: QEMU never outlives xtask. It is stopped on ^C, a timeout or an error, and gets a parent-death signal if xtask is
//! killed. Each run removes its directory, and the next run removes one that a killed run left.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use super::Arch;
use super::cable::CableEnd;
use super::guest::{self, GuestScript, ReportParser, ScriptResult};
use super::kernel;
use super::monitor::QemuMonitor;
use crate::error::Error;
use crate::paths;
use crate::run::{Cmd, RunningCmd};

/// With working KVM, a machine boots in a second or two.
const PROBE_TIMEOUT: Duration = Duration::from_secs(15);
/// The guest's memory. The links to 1,000 peers take 1.3 GiB, half of it in rxe.
const MEMORY_MIB: u32 = 2_048;
const CONSOLE_LINES_SHOWN: usize = 30;
/// Console lines shown after a timeout: enough for the stacks of a hung guest.
const DUMP_LINES_SHOWN: usize = 250;
/// The guest kills a script at its timeout. If it has not reported that after this long, the guest itself hangs.
const OVERDUE: Duration = Duration::from_secs(30);

const KVM: &str = "kvm";
/// Emulation with one host thread for each processor, and a translation cache that holds the kernel and a test binary.
const EMULATED: &str = "tcg,thread=multi,tb-size=512";

/// An oops stops the machine at once, with its reason on the console.
const KERNEL_ARGUMENTS: &str =
    "quiet loglevel=4 oops=panic panic=-1 mitigations=off nokaslr random.trust_cpu=on sysrq_always_enabled";

/// One processor whose clock advances 1 ns for each instruction, and in real time while idle. Measurements in the guest then do
/// not depend on the host's load. A spinning program would use its whole time slice, so only sleeping and one-sided benchmarks
/// make sense.
const COUNTING: &str = "tcg,thread=single,tb-size=512";

/// The configuration of a virtual machine.
#[derive(Clone)]
pub struct MachineConfig {
    arch: Arch,
    root: PathBuf,
    plug: Option<CableEnd>,
    disk: Option<PathBuf>,
    qemu: Vec<String>,
    kernel: PathBuf,
    cache: PathBuf,
    accelerator: &'static str,
    nodes: u32,
    processors: u32,
}

impl MachineConfig {
    /// Prepares a machine with RDMA devices for this many nodes: gets the kernel, and probes for KVM.
    pub fn ready(nodes: u32) -> Result<Self, Error> {
        let mut machine = Self::emulated(Arch::X86_64, Path::new("/"))?;
        machine.nodes = nodes;
        machine.accelerator = machine.probe_accelerator()?;
        Ok(machine)
    }

    /// An emulated machine without RDMA devices, whose root directory is `root`.
    pub fn emulated(arch: Arch, root: &Path) -> Result<Self, Error> {
        let cache = super::cache()?;
        remove_leftovers(&cache);
        Ok(Self {
            arch,
            root: root.to_owned(),
            kernel: kernel::ready(&cache, arch, &arch.index()?, arch.kernel_package())?,
            qemu: super::qemu(arch)?,
            cache,
            accelerator: EMULATED,
            nodes: 0,
            processors: 2,
            plug: None,
            disk: None,
        })
    }

    /// The same machine with a network card.
    pub fn plugged(&self, plug: CableEnd) -> Self {
        Self { plug: Some(plug), ..self.clone() }
    }

    /// The same machine with a network card on a tap device. `enter` is the command that enters the device's namespace.
    pub fn on_tap(&self, enter: &[String], device: &str) -> Self {
        let tap = format!("tap,id=tap,ifname={device},script=no,downscript=no");
        let card = ["-netdev", &tap, "-device", "virtio-net-pci,netdev=tap,romfile="].map(str::to_owned);
        Self { qemu: [enter, &self.qemu, &card].concat(), ..self.clone() }
    }

    /// The same machine with this file as its `/dev/vda`.
    pub fn with_disk(&self, disk: &Path) -> Self {
        Self { disk: Some(disk.to_owned()), ..self.clone() }
    }

    /// The same machine with a kernel of Debian 12.
    pub fn with_kernel(&self, version: kernel::Kernel) -> Result<Self, Error> {
        Ok(Self {
            kernel: kernel::ready(
                &self.cache,
                self.arch,
                &crate::apt::AptIndex::debian12()?,
                version.package(),
            )?,
            ..self.clone()
        })
    }

    /// The accelerator's name: `kvm`, `tcg`, or `tcg, counting instructions`.
    pub fn accelerator(&self) -> &str {
        match self.accelerator {
            COUNTING => "tcg, counting instructions",
            other => other.split(',').next().unwrap_or(other),
        }
    }

    /// The same machine with its instruction count as its clock.
    pub fn counting(&self) -> Self {
        Self { accelerator: COUNTING, ..self.uniprocessor() }
    }

    /// The same machine with one processor, for work that makes the kernel patch its scheduler, as setting a cgroup's
    /// CPU limit does. In QEMU 7.2 a second emulated processor can keep running the patch's temporary breakpoint; both
    /// then spin with interrupts off. Toggling `kernel.sched_schedstats` under load shows that within seconds.
    pub fn uniprocessor(&self) -> Self {
        Self { processors: 1, ..self.clone() }
    }

    /// Chooses the accelerator by a trial boot. The result is cached for each host kernel release.
    fn probe_accelerator(&self) -> Result<&'static str, Error> {
        let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        let verdict = self.cache.join("acceleration");
        let known = fs::read_to_string(&verdict).unwrap_or_default();
        if let Some(known) = known.strip_prefix(release.trim()).and_then(|rest| rest.strip_prefix(' ')) {
            return Ok(if known.trim() == KVM { KVM } else { EMULATED });
        }
        if fs::OpenOptions::new().read(true).write(true).open("/dev/kvm").is_err() {
            return Ok(EMULATED);
        }
        println!("test-verbs: probing hardware acceleration, once (up to {} s)", PROBE_TIMEOUT.as_secs());
        let accelerated = Self { accelerator: KVM, nodes: 1, ..self.clone() };
        let probe = GuestScript { title: "probe".into(), line: "true".into(), timeout: PROBE_TIMEOUT };
        let outcomes = accelerated.run(&[probe], PROBE_TIMEOUT, &mut |_, _| {});
        if let Err(error) = &outcomes
            && error.is_interruption()
        {
            return Err(Error::Interrupted);
        }
        let works = outcomes.is_ok_and(|outcomes| outcomes[0].code == Some(0));
        let found = if works { KVM } else { EMULATED };
        fs::write(&verdict, format!("{} {found}\n", release.trim()))
            .map_err(Error::io("keep the verdict"))?;
        Ok(found)
    }

    /// Boots the machine, runs the scripts in order, and passes each output line to `on_line`. An error means that the machine
    /// did not start or timed out. A script that did not finish has no exit code.
    pub fn run(
        &self,
        scripts: &[GuestScript],
        timeout: Duration,
        on_line: &mut dyn FnMut(usize, &str),
    ) -> Result<Vec<ScriptResult>, Error> {
        let run_dir = self.run_directory(scripts)?;
        let monitor = QemuMonitor::new(&run_dir.0)?;
        let mut running = self.command(&run_dir.0).args(monitor.arguments()).start()?;
        let begin = Instant::now();
        let mut report = ReportParser::new(scripts.len());
        let outcome = follow(&mut running, &mut report, scripts, timeout, on_line);
        let took = begin.elapsed().as_secs();
        // Dump the guest's state after a timeout, unless this boot only probed for KVM.
        let is_hung = matches!(outcome, Ok(false)) && timeout > PROBE_TIMEOUT;
        let registers = if is_hung { monitor.dump(&mut running) } else { String::new() };
        running.stop();
        let whole_console = fs::read_to_string(run_dir.0.join("console")).unwrap_or_default();
        let console = || last_lines(&whole_console, CONSOLE_LINES_SHOWN);
        let failed = |why: String, stray: &str| Error::Command {
            why,
            command: running.command_line(),
            output: format!("{stray}\nthe machine's console:\n{}", console()),
        };
        match outcome {
            Err(error) => Err(error),
            Ok(false) => {
                let stacks = last_lines(&whole_console, DUMP_LINES_SHOWN);
                let why = format!("the machine was not done after {took} s\n{registers}\n{stacks}");
                Err(Error::Command { why, command: running.command_line(), output: running.text() })
            }
            Ok(true) => {
                let stray = std::mem::take(&mut report.stray);
                let mut outcomes = report.outcomes();
                if outcomes.iter().all(|outcome| outcome.code.is_none()) {
                    let text: String = outcomes.iter().map(|outcome| outcome.text.as_str()).collect();
                    return Err(failed(
                        "the machine ended before its job".to_owned(),
                        &format!("{stray}{text}"),
                    ));
                }
                for outcome in outcomes.iter_mut().filter(|outcome| outcome.code.is_none()) {
                    outcome.text.push_str(&format!("the machine ended; its console:\n{}\n", console()));
                }
                Ok(outcomes)
            }
        }
    }

    /// Boots the machine with further arguments for QEMU, and leaves it running.
    pub fn start(&self, script: GuestScript, arguments: &[String]) -> Result<RunningMachine, Error> {
        let run_dir = self.run_directory(&[script])?;
        Ok(RunningMachine { qemu: self.command(&run_dir.0).args(arguments).start()?, run_dir })
    }

    /// The argument of `modprobe -d` in the guest.
    pub fn module_root(&self) -> &Path {
        &self.kernel
    }

    /// A new directory with the initramfs for these scripts.
    fn run_directory(&self, scripts: &[GuestScript]) -> Result<RunDirectory, Error> {
        let run_dir = RunDirectory::new(&self.cache)?;
        let (root, target) = (paths::root(), paths::target()?);
        let kept: &[&Path] = if self.root == Path::new("/") { &[&root, &target] } else { &[] };
        let first = guest::initramfs(&self.kernel, self.nodes, scripts, kept)?;
        fs::write(run_dir.0.join("first-files"), first).map_err(Error::io("write the first file system"))?;
        Ok(run_dir)
    }

    fn command(&self, run_dir: &Path) -> Cmd {
        let inside = |name: &str| run_dir.join(name).display().to_string();
        let counts = self.accelerator == COUNTING;
        let words = [
            "-accel",
            self.accelerator,
            "-smp",
            &self.processors.to_string(),
            "-m",
            &MEMORY_MIB.to_string(),
            "-nodefaults",
            "-no-user-config",
            "-no-reboot",
            "-display",
            "none",
            "-kernel",
            &self.kernel.join("vmlinux").display().to_string(),
            "-initrd",
            &inside("first-files"),
            "-append",
            &format!("{KERNEL_ARGUMENTS} {}", self.arch.kernel_arguments()),
            "-serial",
            &format!("file:{}", inside("console")),
            "-virtfs",
            &format!(
                "local,path={},mount_tag=host,security_model=none,multidevs=remap,readonly=on",
                self.root.display()
            ),
            "-device",
            "virtio-serial-pci",
            "-chardev",
            "file,id=report,path=/dev/fd/1",
            "-device",
            "virtserialport,chardev=report,name=report",
        ]
        .map(str::to_owned);
        let clock: &[&str] = if counts { &["-icount", "shift=0"] } else { &[] };
        // QEMU is killed if this process dies.
        let run = Cmd::line("setpriv --pdeathsig KILL").args(&self.qemu).args(words);
        let drive = |disk: &PathBuf| {
            ["-drive".into(), format!("file={},format=raw,if=virtio,cache=unsafe", disk.display())]
        };
        let run = run.args(self.arch.board()).args(clock).args(self.disk.iter().flat_map(drive));
        match &self.plug {
            Some(plug) => run.args(plug.arguments()).directory(&plug.directory),
            None => run,
        }
    }
}

/// A machine that loses its power when dropped.
pub struct RunningMachine {
    qemu: RunningCmd,
    run_dir: RunDirectory,
}

impl RunningMachine {
    /// Fails with the machine's last output if it has stopped.
    pub fn check(&mut self) -> Result<(), Error> {
        if !self.qemu.has_ended()? {
            return Ok(());
        }
        let console = fs::read_to_string(self.run_dir.0.join("console")).unwrap_or_default();
        Err(Error::Command {
            why: "the machine has stopped".into(),
            command: self.qemu.command_line(),
            output: self.qemu.text() + &last_lines(&console, DUMP_LINES_SHOWN),
        })
    }
}

/// Feeds QEMU's output to the parser until the machine stops (true) or times out (false).
fn follow(
    running: &mut RunningCmd,
    report: &mut ReportParser,
    scripts: &[GuestScript],
    timeout: Duration,
    on_line: &mut dyn FnMut(usize, &str),
) -> Result<bool, Error> {
    let end = Instant::now() + timeout;
    let (mut taken, mut current, mut until) = (0, None, end);
    loop {
        let ended = running.has_ended()?;
        let text = running.text();
        let fresh = &text[taken..];
        let whole = fresh.rfind('\n').map_or(0, |at| at + 1);
        for line in fresh[..whole].lines() {
            if let Some((script, line)) = report.line(line) {
                on_line(script, line);
            }
        }
        taken += whole;
        if current != report.current() {
            current = report.current();
            until = current.map_or(end, |script| end.min(Instant::now() + scripts[script].timeout + OVERDUE));
        }
        let left = until.saturating_duration_since(Instant::now());
        if ended || left.is_zero() {
            return Ok(ended);
        }
        running.pump(left, true)?;
    }
}

fn last_lines(text: &str, count: usize) -> String {
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(count)..].join("\n")
}

/// The directory of one run, removed on drop.
pub(super) struct RunDirectory(PathBuf);

impl RunDirectory {
    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    pub(super) fn new(cache: &Path) -> Result<Self, Error> {
        static RUNS: AtomicU32 = AtomicU32::new(0);
        let path = cache.join(format!("run.{}.{}", std::process::id(), RUNS.fetch_add(1, Ordering::Relaxed)));
        fs::create_dir_all(&path).map_err(Error::io(format!("make {}", path.display())))?;
        Ok(Self(path))
    }
}

impl Drop for RunDirectory {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            eprintln!("xtask: cannot remove {}: {error}", self.0.display());
        }
    }
}

/// Removes the directories that killed runs left in the cache.
fn remove_leftovers(cache: &Path) {
    for entry in fs::read_dir(cache).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let owner = name.to_str().and_then(|name| name.strip_prefix("run.").or(name.strip_prefix("stage.")));
        if owner
            .and_then(|rest| rest.split('.').next())
            .is_some_and(|pid| !Path::new("/proc").join(pid).exists())
        {
            // If it cannot be removed now, the next run tries again.
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(cache: &Path) -> MachineConfig {
        MachineConfig {
            arch: Arch::X86_64,
            root: "/".into(),
            plug: None,
            disk: None,
            qemu: vec!["qemu".into()],
            kernel: cache.join("kernel"),
            cache: cache.to_owned(),
            accelerator: EMULATED,
            nodes: 2,
            processors: 2,
        }
    }

    fn scripts() -> [GuestScript; 1] {
        [GuestScript { title: "part".into(), line: String::new(), timeout: Duration::from_secs(60) }]
    }

    #[test]
    fn the_emulator_dies_with_us_and_reads_only() {
        let line = machine(Path::new("/c")).command(Path::new("/c/run.1")).command_line();
        assert!(line.starts_with("setpriv --pdeathsig KILL qemu -accel tcg"), "{line}");
        assert!(line.contains("readonly=on") && line.contains("-initrd /c/run.1/first-files"), "{line}");
    }

    #[test]
    fn a_report_is_followed_line_by_line_to_its_end() {
        let script = "echo 'ssi-vm: begin 0'; echo one; echo two; echo 'ssi-vm: end 0 3'";
        let mut running = Cmd::new(["sh", "-c", script]).start().unwrap();
        let (mut report, mut seen) = (ReportParser::new(1), Vec::new());
        let timeout = Duration::from_secs(10);
        let on_line = &mut |script, line: &str| seen.push((script, line.to_owned()));
        assert!(follow(&mut running, &mut report, &scripts(), timeout, on_line).unwrap());
        assert_eq!(seen, [(0, "one".to_owned()), (0, "two".to_owned())]);
        assert_eq!(report.outcomes()[0].code, Some(3));
    }

    #[test]
    fn a_machine_that_hangs_is_given_up() {
        let mut running = Cmd::line("sleep 100").start().unwrap();
        let timeout = Duration::from_millis(50);
        assert!(
            !follow(&mut running, &mut ReportParser::new(1), &scripts(), timeout, &mut |_, _| {}).unwrap()
        );
    }

    #[test]
    fn what_dead_runs_left_is_removed_and_what_living_ones_use_is_not() {
        let cache = std::env::temp_dir().join(format!("ssi-vm-cache-{}", std::process::id()));
        let ours = RunDirectory::new(&cache).unwrap();
        // No process has this pid: the kernel's maximum is 2^22.
        let dead = cache.join("run.4194305.0");
        fs::create_dir_all(&dead).unwrap();
        fs::create_dir_all(cache.join("kernel-1")).unwrap();
        remove_leftovers(&cache);
        assert!(ours.0.exists() && !dead.exists() && cache.join("kernel-1").exists());
        let path = ours.0.clone();
        drop(ours);
        assert!(!path.exists());
        fs::remove_dir_all(&cache).unwrap();
    }
}
