//! Finds and installs the prerequisites of each task.
//!
//! Set-up prints what it installs, never removes a package and installs no recommended ones. Where it cannot install,
//! the error names each missing program and its package.

mod dnf;

use std::fs;
use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::apt;
use crate::debian::Release;
use crate::error::Error;
use crate::paths;
use crate::peers;
use crate::run::Cmd;
use crate::sys;

/// Long enough for a package index and a few hundred megabytes on a slow line.
const APT_TIMEOUT: Duration = Duration::from_secs(1_800);

/// `--no-remove` makes apt-get fail on a conflict instead of resolving it.
const INSTALL: &[&str] = &[
    "install",
    "-y",
    "-q",
    "--no-install-recommends",
    "--no-remove",
    "--no-upgrade",
    "-oDPkg::Lock::Timeout=600",
];

/// A set of prerequisites. A task names the sets that it needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Prerequisites {
    /// Running a local cluster.
    Cluster,
    /// Compiling and running MPI programs, with MPICH.
    Mpi,
    /// The same with Open MPI.
    OpenMpi,
    /// Running the tests.
    Tests,
    /// The additional tests of `--long`.
    LongTests,
    /// Running Python programs on a cluster.
    Python,
    /// Cluster addresses.
    Addresses,
    /// Shares, and a client for them.
    Shares,
    /// Volumes.
    Volumes,
    /// The filesystem's soak.
    Soak,
    /// A Debian system as a shared root.
    SharedRoot,
    /// Another release of Debian, in which the tests run.
    OtherSystem,
    /// `bench launch`.
    BenchLaunch,
    /// `bench fs`.
    BenchFs,
    /// Soft-RoCE in a virtual machine.
    Verbs,
    /// Capturing packets and counting instructions in that machine.
    VerbsObservers,
    /// Volumes in a virtual machine.
    LowMemory,
    /// Building the packages.
    Package,
    /// Testing the packages.
    PackageTest,
    /// Building for aarch64, and running machines of two architectures.
    Mixed,
}

impl Prerequisites {
    /// The other sets that this one builds on.
    fn requires(self) -> &'static [Self] {
        match self {
            Self::Cluster | Self::Package | Self::OtherSystem => &[],
            Self::Mpi | Self::Python | Self::Addresses | Self::Volumes | Self::Verbs => &[Self::Cluster],
            Self::OpenMpi | Self::SharedRoot | Self::PackageTest | Self::Mixed => &[Self::Mpi],
            Self::BenchLaunch => &[Self::OpenMpi],
            Self::VerbsObservers => &[Self::Verbs],
            Self::BenchFs => &[Self::Python],
            Self::Soak => &[Self::Python, Self::Volumes],
            Self::Shares => &[Self::Python, Self::Addresses],
            Self::Tests => &[Self::OpenMpi, Self::Shares, Self::Soak],
            Self::LowMemory => &[Self::Verbs, Self::Volumes],
            Self::LongTests => &[Self::Tests],
        }
    }

    fn includes(self, other: Self) -> bool {
        other == self || self.requires().iter().any(|required| required.includes(other))
    }
}

/// What is needed, the Debian packages that provide it, and what for. The first is a program in `PATH`, or a file if it
/// starts with `/`. A package that starts or enables a service does not belong here: see `peers`.
const PREREQUISITES: &[(&str, &str, Prerequisites)] = &[
    ("gcc", "gcc", Prerequisites::Cluster),
    ("/usr/include/stdio.h", "libc6-dev", Prerequisites::Cluster),
    ("ip", "iproute2", Prerequisites::Cluster),
    ("ps", "procps", Prerequisites::Cluster),
    ("kill", "procps", Prerequisites::Cluster),
    ("unshare", "util-linux", Prerequisites::Cluster),
    ("setpriv", "util-linux", Prerequisites::Cluster),
    ("mpicc.mpich", "libmpich-dev", Prerequisites::Mpi),
    ("mpiexec.hydra", "mpich", Prerequisites::Mpi),
    ("/usr/bin/python3", "python3", Prerequisites::Python),
    ("git", "git", Prerequisites::Shares),
    ("fuser", "psmisc", Prerequisites::Tests),
    ("htop", "htop", Prerequisites::Tests),
    ("vim", "vim", Prerequisites::Tests),
    ("lsof", "lsof", Prerequisites::Tests),
    ("gdb", "gdb", Prerequisites::Tests),
    ("strace", "strace", Prerequisites::Tests),
    ("busybox", "busybox", Prerequisites::Tests),
    ("/sbin/mkfs.ext4", "e2fsprogs", Prerequisites::Volumes),
    ("scp", "openssh-client", Prerequisites::Tests),
    // The package installs the rsync daemon disabled.
    ("rsync", "rsync", Prerequisites::Tests),
    // The package installs its service disabled.
    ("nft", "nftables", Prerequisites::Addresses),
    ("/usr/include/nfsc/libnfs.h", "libnfs-dev", Prerequisites::Shares),
    ("setfacl", "acl", Prerequisites::Tests),
    ("tmux", "tmux", Prerequisites::Tests),
    ("fakeroot-sysv", "fakeroot", Prerequisites::Tests),
    ("keyctl", "keyutils", Prerequisites::Tests),
    ("zsh", "zsh", Prerequisites::Tests),
    ("script", "bsdutils", Prerequisites::Tests),
    ("newuidmap", "uidmap", Prerequisites::Tests),
    ("/usr/include/libdlm.h", "libdlm-dev", Prerequisites::Tests),
    ("/usr/include/infiniband/verbs.h", "libibverbs-dev", Prerequisites::Tests),
    ("/usr/lib/python3/dist-packages/mpi4py", "python3-mpi4py", Prerequisites::Tests),
    ("mpirun.openmpi", "openmpi-bin", Prerequisites::OpenMpi),
    ("/usr/share/doc/libopenmpi-dev", "libopenmpi-dev", Prerequisites::OpenMpi),
    ("/usr/share/doc/libpmix-dev", "libpmix-dev", Prerequisites::Tests),
    ("pkg-config", "pkg-config", Prerequisites::Tests),
    ("xz", "xz-utils", Prerequisites::Tests),
    ("zstd", "zstd", Prerequisites::Tests),
    ("xxhsum", "xxhash", Prerequisites::Tests),
    ("/sbin/mkfs.xfs", "xfsprogs", Prerequisites::Soak),
    ("hpcc", "hpcc", Prerequisites::LongTests),
    ("/usr/share/doc/python3-h5py-mpi", "python3-h5py-mpi", Prerequisites::LongTests),
    ("/usr/share/doc/python3-venv", "python3-venv", Prerequisites::LongTests),
    ("clang", "clang", Prerequisites::LongTests),
    ("node", "nodejs", Prerequisites::LongTests),
    ("ruby", "ruby", Prerequisites::LongTests),
    ("javac", "default-jdk-headless", Prerequisites::LongTests),
    ("go", "golang-go", Prerequisites::LongTests),
    ("/usr/lib/python3/dist-packages/tqdm", "python3-tqdm", Prerequisites::LongTests),
    // Without dbus-x11, apt would choose a session bus that brings in systemd and the system bus.
    ("chromium", "chromium dbus-x11", Prerequisites::LongTests),
    ("/sbin/mkfs.xfs", "xfsprogs", Prerequisites::LowMemory),
    ("mmdebstrap", "mmdebstrap", Prerequisites::SharedRoot),
    ("rsync", "rsync", Prerequisites::SharedRoot),
    ("mmdebstrap", "mmdebstrap", Prerequisites::OtherSystem),
    ("strip", "binutils", Prerequisites::Package),
    ("mmdebstrap", "mmdebstrap", Prerequisites::PackageTest),
    ("aarch64-linux-gnu-gcc", "gcc-aarch64-linux-gnu", Prerequisites::Mixed),
    ("/usr/aarch64-linux-gnu/include/stdio.h", "libc6-dev-arm64-cross", Prerequisites::Mixed),
    ("busybox", "busybox", Prerequisites::Mixed),
    ("ssh", "openssh-client", Prerequisites::BenchLaunch),
    ("/usr/share/doc/libfuse3-dev/examples/passthrough_ll.c", "libfuse3-dev", Prerequisites::BenchFs),
    ("glusterfs", "glusterfs-client", Prerequisites::BenchFs),
    ("gluster", "glusterfs-cli", Prerequisites::BenchFs),
    ("perf", "linux-perf", Prerequisites::BenchFs),
    ("git", "git", Prerequisites::BenchFs),
    ("mawk", "mawk", Prerequisites::BenchFs),
    ("sqlite3", "sqlite3", Prerequisites::BenchFs),
    ("rsync", "rsync", Prerequisites::BenchFs),
    ("/usr/lib/python3/dist-packages/numpy", "python3-numpy", Prerequisites::BenchFs),
    ("/usr/share/doc/python3-venv", "python3-venv", Prerequisites::BenchFs),
    ("apt-get", "apt", Prerequisites::Verbs),
    ("dpkg-deb", "dpkg", Prerequisites::Verbs),
    ("/sbin/mkfs.ext4", "e2fsprogs", Prerequisites::Verbs),
    ("depmod", "kmod", Prerequisites::Verbs),
    ("xz", "xz-utils", Prerequisites::Verbs),
    // The virtual machine runs these from the host's filesystem.
    ("rdma", "iproute2", Prerequisites::Verbs),
    ("ibv_rc_pingpong", "ibverbs-utils", Prerequisites::Verbs),
    ("/etc/libibverbs.d/rxe.driver", "ibverbs-providers", Prerequisites::Verbs),
    ("ib_send_lat", "perftest", Prerequisites::Verbs),
    ("tcpdump", "tcpdump", Prerequisites::VerbsObservers),
    ("perl", "perl-base", Prerequisites::VerbsObservers),
    ("perf", "linux-perf", Prerequisites::VerbsObservers),
];

/// Runs `cargo xtask setup`.
pub fn command() -> Result<(), Error> {
    ready_for(Prerequisites::Tests)?;
    if cfg!(target_arch = "x86_64") {
        packages_for(Prerequisites::Verbs)?;
        crate::vm::qemu(crate::vm::Arch::X86_64)?;
    }
    unpack_test_tools()?;
    println!("setup: ready for the demo and the tests");
    Ok(())
}

/// Unpacks Debian's `dlm_tool`, `fence_dummy`, OCF agents, nginx and `sshd` below cargo's target: installing them would start daemons
/// or pull in many packages. Without them their tests are skipped.
pub fn unpack_test_tools() -> Result<(), Error> {
    const PROGRAMS: [(&str, &str, &[&str]); 3] = [
        ("nginx", "nginx", &["nginx"]),
        ("ocf-tester", "ocf", &["resource-agents"]),
        ("dlm_tool", "debian", &["dlm-controld", "libdlmcontrol3"]),
    ];
    if !uses_apt(&fs::read_to_string("/etc/os-release").unwrap_or_default()) {
        return Ok(());
    }
    let optional = |name: &str, unpacked| match unpacked {
        Err(Error::Interrupted) => Err(Error::Interrupted),
        Err(error) => {
            println!("setup: cannot download {name}: {error}");
            Ok(())
        }
        Ok(()) => Ok(()),
    };
    let target = paths::target()?;
    for (name, directory, packages) in PROGRAMS.into_iter().filter(|(name, ..)| program(name).is_none()) {
        optional(name, apt::unpacked(packages, &target.join(directory)))?;
    }
    optional("fence_dummy", unpack_fence_agent(&target.join("fence")))?;
    optional("nss-systemd", apt::unpacked(&["libnss-systemd"], &target.join("nss-systemd")))?;
    optional("nfs-ganesha", crate::shares::unpack_server().map(drop))?;
    optional("sshd", peers::OPENSSH.unpack().map(drop))
}

fn unpack_fence_agent(directory: &Path) -> Result<(), Error> {
    let index = apt::AptIndex::Host;
    let agent: &[&str] = match Release::of_host() {
        Release::Debian12 => &["fence-agents"],
        Release::Debian13 => &["fence-agents-common", "fence-agents-dummy"],
    };
    apt::staged(directory, |stage, tree| {
        index.download(&index.with_dependencies(&["python3-pexpect", "python3-pycurl"])?, stage)?;
        index.download(agent, stage).and_then(|()| apt::unpack(stage, tree))
    })
}

/// Unpacks Slurm below cargo's target. Installing it would start its services.
pub fn slurm() -> Result<(), Error> {
    const PACKAGES: [&str; 5] = ["slurmctld", "slurmd", "slurm-client", "slurm-wlm-basic-plugins", "munge"];
    if program("apt-get").is_none() {
        return Ok(());
    }
    apt::unpacked_with_dependencies(&PACKAGES, &paths::target()?.join("slurm"))
}

/// Unpacks PostgreSQL below cargo's target. Installing it would start a server.
pub fn postgresql() -> Result<(), Error> {
    let directory = paths::target()?.join("postgresql");
    if program("apt-get").is_none() || directory.exists() {
        return Ok(());
    }
    // The unversioned packages only name the current ones, which may be installed already.
    let named = Cmd::line("apt-cache depends --important postgresql postgresql-client").checked()?.text();
    let mut packages: Vec<&str> =
        named.lines().filter_map(|line| line.trim().strip_prefix("Depends: ")).collect();
    packages.retain(|package| package.starts_with("postgresql-"));
    apt::unpacked_with_dependencies(&packages, &directory)
}

/// Installs clients of the batch queue from PyPI, each into a virtual environment below cargo's target.
pub fn queue_clients() -> Result<(), Error> {
    for (name, package) in [("dask", "dask-jobqueue==0.9.0"), ("psij", "psij-python==0.9.11")] {
        let environment = paths::target()?.join(name);
        let installed = environment.join(package);
        if installed.exists() {
            continue;
        }
        println!("setup: installing {package} in {}", environment.display());
        Cmd::line("/usr/bin/python3 -m venv").args([&environment]).checked()?;
        let pip = Cmd::new([environment.join("bin/pip")]).args(["install", "--quiet", package]);
        pip.timeout(APT_TIMEOUT).checked()?;
        Cmd::line("touch").args([installed]).checked()?;
    }
    Ok(())
}

/// Unpacks Prometheus below cargo's target, for `promtool`. Installing it would start its server.
pub fn promtool() -> Result<(), Error> {
    if program("apt-get").is_none() {
        return Ok(());
    }
    apt::unpacked(&["prometheus"], &paths::target()?.join("prometheus"))
}

/// Installs the missing packages, and checks that FUSE and namespaces are available.
pub fn ready_for(wanted: Prerequisites) -> Result<(), Error> {
    packages_for(wanted)?;
    fuse_device()?;
    namespaces()
}

/// Installs the missing packages, or returns an error that lists them.
pub fn packages_for(wanted: Prerequisites) -> Result<(), Error> {
    let missing = missing_packages(wanted, &found);
    if !missing.is_empty() {
        let os_release = fs::read_to_string("/etc/os-release").unwrap_or_default();
        if !uses_apt(&os_release) && program("dnf").is_some() {
            return Err(Error::Missing(dnf::advice(&missing)));
        }
        install(&missing, uses_apt(&os_release))?;
        let still = missing_packages(wanted, &found);
        if !still.is_empty() {
            return Err(Error::Missing(format!("still missing after apt-get: {}", describe(&still))));
        }
    }
    Ok(())
}

/// Each missing program or file, with its packages.
fn missing_packages(
    wanted: Prerequisites,
    found: &dyn Fn(&str) -> bool,
) -> Vec<(&'static str, &'static str)> {
    let needed = PREREQUISITES.iter().filter(|(what, _, set)| wanted.includes(*set) && !found(what));
    needed.map(|(what, packages, _)| (*what, *packages)).collect()
}

fn found(what: &str) -> bool {
    what.starts_with('/') && Path::new(what).exists() || program(what).is_some()
}

/// Finds a program in PATH or in the sbin directories, which an ordinary user's PATH lacks.
pub fn program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let more = ["/usr/local/sbin", "/usr/sbin", "/sbin"].map(PathBuf::from);
    std::env::split_paths(&path).chain(more).map(|dir| dir.join(name)).find(|path| path.is_file())
}

fn describe(missing: &[(&str, &str)]) -> String {
    missing
        .iter()
        .map(|(what, package)| format!("{what} (Debian package {package})"))
        .collect::<Vec<_>>()
        .join(", ")
}

/// True if /etc/os-release names Debian, Ubuntu or a derivative.
fn uses_apt(os_release: &str) -> bool {
    let ids =
        os_release.lines().filter_map(|line| line.strip_prefix("ID=").or(line.strip_prefix("ID_LIKE=")));
    ids.flat_map(|ids| ids.trim_matches(['"', '\'']).split_whitespace())
        .any(|id| id == "debian" || id == "ubuntu")
}

fn install(missing: &[(&str, &str)], apt: bool) -> Result<(), Error> {
    if !apt {
        let text = format!("this is neither Debian nor Ubuntu: please install {}", describe(missing));
        return Err(Error::Missing(text));
    }
    let mut packages: Vec<&str> = missing.iter().flat_map(|(_, packages)| packages.split(' ')).collect();
    packages.sort_unstable();
    packages.dedup();
    println!("setup: missing {}", describe(missing));
    let by_hand = format!("apt-get install --no-install-recommends {}", packages.join(" "));
    for words in [vec!["update", "-q"], [INSTALL, &packages[..]].concat()] {
        let run = apt_get(&words, sys::is_root(), std::io::stdin().is_terminal());
        println!("setup: $ {}", run.command_line());
        run.timeout(APT_TIMEOUT).on_terminal().map_err(|error| match error {
            Error::Interrupted => error,
            error => Error::Missing(format!(
                "{error}\nmissing: {}\nSet-up needs root, and stops if an installed package would be removed. \
                 To review the changes yourself, run as root: {by_hand}",
                describe(missing)
            )),
        })?;
    }
    Ok(())
}

/// A non-interactive `apt-get`. `sudo` may prompt for a password, but only on a terminal.
fn apt_get(words: &[&str], root: bool, terminal: bool) -> Cmd {
    let sudo: &[&str] = match (root, terminal) {
        (true, _) => &[],
        (false, true) => &["sudo"],
        (false, false) => &["sudo", "-n"],
    };
    Cmd::new(sudo.iter().copied().chain(["env", "DEBIAN_FRONTEND=noninteractive", "apt-get"])).args(words)
}

/// Checks that this user can open /dev/fuse, loading the module if necessary.
fn fuse_device() -> Result<(), Error> {
    const DEVICE: &str = "/dev/fuse";
    let open = || fs::OpenOptions::new().read(true).write(true).open(DEVICE);
    if open().is_ok() {
        return Ok(());
    }
    if sys::is_root() && !Path::new(DEVICE).exists() {
        println!("setup: $ modprobe fuse");
        // Ignore a failure: opening the device below shows whether the module was loaded.
        let _ = Cmd::line("modprobe fuse").output();
    }
    let Err(error) = open() else { return Ok(()) };
    Err(Error::Missing(match error.kind() {
        std::io::ErrorKind::NotFound => format!(
            "{DEVICE} is not there ({error}). As root: modprobe fuse; in a container: start it with --device {DEVICE}"
        ),
        _ => format!("{DEVICE} is not open to this user ({error}). As root: chmod 0666 {DEVICE}"),
    }))
}

/// Checks that this user can create every kind of namespace that a node uses.
fn namespaces() -> Result<(), Error> {
    let kinds = if sys::is_root() { "-nmpfiu" } else { "-Urnmpfiu" };
    let Err(error) = Cmd::new(["unshare", kinds, "true"]).checked() else { return Ok(()) };
    if error.is_interruption() {
        return Err(error);
    }
    let read = |path: &str| fs::read_to_string(path).ok().map(|text| text.trim().to_owned());
    Err(Error::Missing(format!("{error}\n{}", namespace_advice(sys::is_root(), &read))))
}

/// Advice on enabling namespaces, based on the current sysctl values.
fn namespace_advice(root: bool, read: &dyn Fn(&str) -> Option<String>) -> String {
    if root {
        return "root may not make namespaces here: in a container, start it with --privileged".to_owned();
    }
    const SYSCTLS: [(&str, &str, &str); 3] = [
        ("kernel/unprivileged_userns_clone", "0", "kernel.unprivileged_userns_clone=1"),
        ("user/max_user_namespaces", "0", "user.max_user_namespaces=15000"),
        (
            "kernel/apparmor_restrict_unprivileged_userns",
            "1",
            "kernel.apparmor_restrict_unprivileged_userns=0",
        ),
    ];
    let off =
        SYSCTLS.iter().filter(|(path, bad, _)| read(&format!("/proc/sys/{path}")).as_deref() == Some(*bad));
    let remedies: Vec<String> = off.map(|(_, _, remedy)| format!("  sysctl -w {remedy}")).collect();
    if remedies.is_empty() {
        return "an ordinary user may not make user namespaces here, and no sysctl that we know forbids it: \
                a container or a security module does. Run as root, or allow them there."
            .to_owned();
    }
    format!("unprivileged user namespaces are switched off. As root:\n{}", remedies.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debian_and_its_children_are_known() {
        assert!(uses_apt("PRETTY_NAME=\"Debian\"\nID=debian\n"));
        assert!(uses_apt("ID=linuxmint\nID_LIKE=\"ubuntu debian\"\n"));
        assert!(!uses_apt("ID=fedora\nVERSION_ID=41\n"));
        assert!(!uses_apt("ID=arch\nNAME=\"not debian\"\n") && !uses_apt(""));
    }

    #[test]
    fn every_missing_thing_is_named_with_its_package() {
        let missing = missing_packages(Prerequisites::Tests, &|what| what != "ip" && what != "mpicc.mpich");
        assert_eq!(missing, [("ip", "iproute2"), ("mpicc.mpich", "libmpich-dev")]);
        let error = install(&missing, false).unwrap_err().to_string();
        assert!(error.contains("iproute2") && error.contains("libmpich-dev"), "{error}");
    }

    #[test]
    fn a_task_needs_only_its_own_packages() {
        let needs =
            |wanted, package| missing_packages(wanted, &|_| false).iter().any(|(_, name)| *name == package);
        assert!(needs(Prerequisites::Cluster, "iproute2") && !needs(Prerequisites::Cluster, "mpich"));
        assert!(
            needs(Prerequisites::Mpi, "iproute2")
                && needs(Prerequisites::Mpi, "mpich")
                && !needs(Prerequisites::Mpi, "gdb")
        );
        assert!(
            ["gcc", "mpich", "python3", "gdb"]
                .into_iter()
                .all(|package| needs(Prerequisites::Tests, package))
        );
        assert!(needs(Prerequisites::BenchFs, "libfuse3-dev") && !needs(Prerequisites::BenchFs, "mpich"));
        assert!(
            needs(Prerequisites::BenchLaunch, "libopenmpi-dev")
                && !needs(Prerequisites::BenchLaunch, "libfuse3-dev")
        );
        assert!(needs(Prerequisites::Verbs, "xz-utils") && !needs(Prerequisites::Verbs, "mpich"));
    }

    #[test]
    fn apt_never_asks() {
        let run = apt_get(&["install", "x"], false, false).command_line();
        assert_eq!(run, "sudo -n env DEBIAN_FRONTEND=noninteractive apt-get install x");
        assert!(!apt_get(&["update"], true, true).command_line().contains("sudo"));
    }

    #[test]
    fn the_switch_that_is_off_is_the_one_to_turn() {
        let ubuntu =
            |path: &str| path.ends_with("apparmor_restrict_unprivileged_userns").then(|| "1".to_owned());
        let advice = namespace_advice(false, &ubuntu);
        assert!(advice.contains("sysctl -w kernel.apparmor_restrict_unprivileged_userns=0"), "{advice}");
        let debian = |path: &str| path.ends_with("unprivileged_userns_clone").then(|| "0".to_owned());
        assert!(namespace_advice(false, &debian).contains("kernel.unprivileged_userns_clone=1"));
        assert!(namespace_advice(false, &|_| None).contains("Run as root"));
        assert!(namespace_advice(true, &|_| None).contains("--privileged"));
    }

    #[test]
    fn programs_of_the_system_are_found() {
        assert!(program("sh").is_some() && program("no-such-program-here").is_none());
    }
}
