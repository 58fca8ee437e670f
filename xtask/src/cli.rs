//! The command line. Each task's options are defined in its own module.

use clap::{Parser, Subcommand};

use crate::error::Error;
use crate::{
    audit, bench, book, demo, dist, fuzz, install, kernel_update, lint, low_memory, mixed, setup,
    shared_disk, shares, sim, soak, test, upgrade, verbs,
};

/// Development tasks.
#[derive(Debug, Parser)]
#[command(
    name = "xtask",
    bin_name = "cargo xtask",
    subcommand_value_name = "TASK",
    subcommand_help_heading = "Tasks"
)]
#[command(args_override_self = true)]
pub struct Cli {
    #[command(subcommand)]
    pub task: Task,
}

#[derive(Debug, Subcommand)]
pub enum Task {
    /// Set up, build, run an MPI job on a local cluster, and clean up
    ///
    /// Every step is checked. The last line is `demo ok: 6 ranks on 3 nodes, T s`. ^C stops the demo and its cluster. The
    /// resulting picture stays in demo-out/heat.png, and the programs in target/demo. That build optimises only the data path.
    Demo(demo::Options),
    /// Set up, lint, build and run the tests
    ///
    /// No test is retried. The last line is `N passed, N failed, N skipped`. Durations go to target/test-times.
    Test(test::Options),
    /// Simulate Raft, membership and locks, separately and together, and the filesystem's copies
    ///
    /// A failure prints its seed and the command that replays it. SSI_TEST_FIRST_SEED shifts a sweep.
    Sim(sim::Options),
    /// Check the filesystem against a model, with quotas, trash and snapshots on, while nodes and disks fail
    ///
    /// Needs root and loop devices, except with --kernel. It prints one line for each round, and `soak ok` at the end. A
    /// failure prints the daemons' logs, the latest steps and the seed.
    Soak(soak::Options),
    /// Run the fabric's tests on Soft-RoCE, in a virtual machine
    ///
    /// The machine runs the host's files, read-only, under Debian's kernel, which is downloaded once and never installed. Node K
    /// has the devices rxeKa and rxeKb; GID 1 is that of 10.77.0.K and 10.78.0.K. `ip link set pKa down` pulls a cable. The last
    /// line is `N passed, N failed, N skipped`.
    TestVerbs(verbs::Options),
    /// Test one cluster of an x86-64 and an aarch64 virtual machine
    ///
    /// Cross-compiles the node, then runs jobs, files, locks and signals across both machines, which are emulated and share a
    /// private link. The first run downloads the toolchain and a Debian arm64 tree into target/mixed. Part of `test --long`. The
    /// last line is `N passed, N failed, N skipped`.
    TestMixed,
    /// Test LVM and GFS2 in three virtual machines that share a disk
    ///
    /// They run Debian's kernel, lvmlockd and GFS2 tools, which are unpacked under target/. Part of `test --long`. The last line is
    /// `N passed, N failed, N skipped`.
    TestSharedDisk(shared_disk::Options),
    /// Fill volumes in a virtual machine with 320 MiB of memory
    ///
    /// Part of `test --long`. The last line is `N passed, N failed, N skipped`.
    TestLowMemory,
    /// Use a share from Linux's NFS client, in a virtual machine, through a killed node, a reload and a move
    ///
    /// Part of `test --long`. The last line is `N passed, N failed, N skipped`.
    TestShares,
    /// Save a process and a job under Linux 6.1, and continue them under 6.12, in a virtual machine
    ///
    /// Part of `test --long`. The last line is `N passed, N failed, N skipped`.
    TestKernelUpdate,
    /// Boot a diskless virtual machine by PXE, in a closed network
    ///
    /// Part of `test --long`; needs root. The last line is `N passed, N failed, N skipped`.
    TestNetboot,
    /// Upgrade three nodes from the last release's package, under running jobs and an NFS client
    ///
    /// The first run builds that package from the git history, and keeps it in target/upgrade. Part of `check-release`;
    /// needs root and dpkg. The last line is `N passed, N failed, N skipped`.
    TestUpgrade,
    /// Check the layers, the minimum Rust version and what releases offered, and run rustfmt and clippy
    Lint,
    /// Run the checks of a release in a fresh clone of HEAD, or resume them
    ///
    /// Refuses uncommitted changes. Results and logs go to target/check-release/COMMIT. It ends with a table, and exits
    /// with 0 if all checks have passed, with 1 if any has failed or not run, and otherwise with 3: some work was
    /// skipped. Run it as root on an idle machine; it takes hours.
    CheckRelease(crate::release::Options),
    /// Record what a release offers, so that the lint guards it
    ///
    /// Writes the Rust items that its documentation shows, its JSON fields, configuration keys and metrics to
    /// xtask/released/COMMIT.txt, except those that are recorded already. It checks the commit in target/released.
    RecordRelease(crate::promise::Options),
    /// Benchmark against peers: launch, pm, migrate, fs, membership, dlm, scale, services, volumes, exports, fabric
    ///
    /// Prints one line per result; `short` marks a missed target. Peers run in the same run on the same nodes. `fabric` runs on
    /// Soft-RoCE, in a virtual machine.
    Bench(bench::Options),
    /// Render the manual as a book, with contents and search, in target/book
    ///
    /// Checks the links first. Unless mdBook 0.5 is installed, the first run builds it in target/mdbook, which needs the
    /// network. Not part of `test`.
    Book,
    /// Build and install programs, libraries, headers and man pages
    ///
    /// libdlm.so.3 and libdlm_lt.so.3 go to PREFIX/lib/ssi, so that they do not replace the distribution's.
    Install(install::Options),
    /// Build a Debian package, an RPM and a tarball in target/package, and packages of the debug information
    ///
    /// Without dpkg-deb, the Debian packages are left out.
    Package(dist::Options),
    /// Fuzz the parsers that face users and peers, all at the same time
    ///
    /// Installs cargo-fuzz if it is missing. The corpus grows in target/fuzz/corpus, and an input that fails is kept in
    /// target/fuzz/findings. Not part of `test`.
    Fuzz(fuzz::Options),
    /// Check the licences and advisories of all dependencies (deny.toml)
    ///
    /// Needs the network. Installs cargo-deny if it is missing.
    Audit,
    /// Install what the demo and the tests need
    ///
    /// Uses apt-get, with sudo if needed, and never removes a package. On other distributions it lists what is missing,
    /// and where there is dnf, the command that installs it.
    Setup,
}

impl Task {
    /// Runs the task.
    pub fn run(&self) -> Result<(), Error> {
        match self {
            Self::Demo(options) => demo::command(options),
            Self::Test(options) => test::command(options),
            Self::Sim(options) => sim::command(options),
            Self::Soak(options) => soak::command(options),
            Self::TestVerbs(options) => verbs::command(options),
            Self::TestMixed => mixed::command(),
            Self::TestSharedDisk(options) => shared_disk::command(options),
            Self::TestLowMemory => low_memory::command(),
            Self::TestShares => shares::command(),
            Self::TestKernelUpdate => kernel_update::command(),
            Self::TestNetboot => test::netboot(),
            Self::TestUpgrade => upgrade::command(),
            Self::Lint => lint::command(),
            Self::CheckRelease(options) => crate::release::command(options),
            Self::RecordRelease(options) => crate::promise::record_release(options),
            Self::Bench(options) => bench::command(options),
            Self::Book => book::command(),
            Self::Install(options) => install::command(options),
            Self::Package(options) => dist::command(options),
            Self::Fuzz(options) => fuzz::command(options),
            Self::Audit => audit::command(),
            Self::Setup => setup::command(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory as _;

    fn parse(line: &str) -> Result<String, i32> {
        let parsed = Cli::try_parse_from(["xtask"].into_iter().chain(line.split_whitespace()));
        parsed.map(|cli| format!("{:?}", cli.task)).map_err(|error| error.exit_code())
    }

    #[test]
    fn every_task_and_option_is_accepted() {
        Cli::command().debug_assert();
        for line in [
            "demo --keep --nodes 8 --dir d",
            "demo --rdma --nodes=3",
            "test one --changed --since HEAD~1 two --long --rounds 3 --no-lint",
            "test ssi-tests --starve --rounds 2",
            "sim replog dlm --seeds 10 --nodes 100000 --seed 4294967295",
            "test-verbs --bench --count --nodes 2 --long -- ls -l",
            "soak --store xfs --kernel 6.12 --seed 7 --seconds 5 --without store,drain --program p",
            "test-mixed",
            "test-shared-disk --script s --no-build",
            "lint",
            "check-release demo test --json",
            "record-release 8ba218d",
            "bench fs launch --only stream,rdma",
            "book",
            "install --prefix p --from f",
            "package --from f --test --max-glibc 2.39",
            "fuzz token wiki --seconds 5",
            "audit",
            "setup",
        ] {
            assert!(parse(line).is_ok(), "{line}");
        }
    }

    #[test]
    fn the_last_value_of_a_repeated_option_counts() {
        let task = parse("test --rounds 4 one --long --long --rounds=5 -- --two").unwrap();
        assert!(task.contains("rounds: Some(5)") && task.contains(r#"["one", "--two"]"#), "{task}");
    }

    #[test]
    fn usage_errors_exit_with_2() {
        for line in [
            "",
            "dance",
            "lint x",
            "test -x",
            "demo --keeep",
            "demo --keep=1",
            "demo --nodes",
            "demo --nodes many",
            "demo --nodes 9",
            "demo --rdma --keep",
            "demo --rdma --dir d",
            "check-release dance",
            "check-release demo --status",
            "test --rounds 0",
            "test --long --starve",
        ] {
            assert_eq!(parse(line), Err(2), "{line}");
        }
    }

    #[test]
    fn help_exits_with_0() {
        for line in ["help", "-h", "--help", "test --long --help", "sim -h"] {
            assert_eq!(parse(line), Err(0), "{line}");
        }
    }
}
