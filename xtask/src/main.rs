//! The chores of the repository: set-up, demo, tests, bench, lint, audit.
//!
//! Invariant: builds in seconds, with no system library, before anything was set up.
//!
//! `args` (one table a verb) -> `setup` (what must be there) -> `demo`, `test`, `verbs`, `bench`; all of them run commands
//! through `run`, which keeps the promise that nothing is left running.

mod args;
mod audit;
mod bench;
mod cluster;
mod demo;
mod dist;
mod error;
mod install;
mod layers;
mod leftovers;
mod lint;
mod mixed;
mod package;
mod peers;
mod picture;
mod place;
mod run;
mod setup;
mod sim;
mod sys;
mod tally;
mod test;
mod verbs;
mod vm;
mod workspace;

use std::process::ExitCode;

use args::{Flag, Verb};
use error::Error;

const VERBS: &[Verb] = &[
    Verb {
        name: "demo",
        summary: "set up, build, run an MPI job on a local cluster, clean up",
        operands: "",
        details: "Seven steps, each checked. The last line is `demo ok: 6 ranks on 3 nodes, T s`.\n\
                  ^C ends it and takes the cluster down. The result picture stays in demo-out/heat.png.",
        flags: &[
            Flag { name: "rdma", value: None, help: "run the checkpoint job on Soft-RoCE, in a VM" },
            Flag { name: "keep", value: None, help: "leave the cluster up at the end" },
            Flag { name: "nodes", value: Some("N"), help: "how many nodes (3 to 8; default 3)" },
            Flag { name: "dir", value: Some("D"), help: "the cluster's directory; must not exist yet" },
        ],
        run: demo::verb,
    },
    Verb {
        name: "test",
        summary: "set up, lint, build and run the tests",
        operands: "[FILTER..]",
        details: "A filter selects the tests whose `PACKAGE NAME` contains it. No test is retried.\n\
                  The last line is `N passed, N failed, N skipped`. Durations go to target/test-times.",
        flags: &[
            Flag { name: "changed", value: None, help: "only what uncommitted changes can affect" },
            Flag { name: "since", value: Some("COMMIT"), help: "as --changed, for all changes since COMMIT" },
            Flag { name: "long", value: None, help: "add soak tests and a sweep of fresh seeds" },
            Flag { name: "rounds", value: Some("N"), help: "run each test N times (default 1; --long: 20)" },
            Flag { name: "no-lint", value: None, help: "skip the layer check, rustfmt and clippy" },
        ],
        run: test::verb,
    },
    Verb {
        name: "sim",
        summary: "simulate Raft, membership and locks, separately and together, and the filesystem's copies",
        operands: "[replog|membership|dlm|cluster|all]..",
        details: "A failure prints its seed and the command that replays it. `cluster` simulates whole nodes.\n\
                  --nodes runs one seed unless --seeds is given: up to 10,000 nodes for membership's failure detector,\n\
                  1,000 for dlm and 100 for cluster; replog ignores it. SSI_TEST_FIRST_SEED shifts a sweep.",
        flags: &[
            Flag {
                name: "seeds",
                value: Some("N"),
                help: "how many seeds of each simulation (default 2,000)",
            },
            Flag { name: "nodes", value: Some("M"), help: "simulate large clusters of M nodes" },
            Flag { name: "seed", value: Some("S"), help: "replay one seed" },
        ],
        run: sim::verb,
    },
    Verb {
        name: "test-verbs",
        summary: "the fabric's tests on Soft-RoCE, in a virtual machine",
        operands: "[-- COMMAND..]",
        details: "The machine runs this machine's own files, read-only, under Debian's kernel: fetched once, never installed.\n\
                  Node K has the devices rxeKa and rxeKb; GID 1 is that of 10.77.0.K and 10.78.0.K. `ip link set pKa down`\n\
                  pulls a cable. With COMMAND (one word: a line for the shell) that is run instead of the tests.\n\
                  The last line is `N passed, N failed, N skipped`.",
        flags: &[
            Flag { name: "bench", value: None, help: "also benchmark against perftest" },
            Flag { name: "count", value: None, help: "1 processor, 1 ns an instruction: no noise" },
            Flag { name: "nodes", value: Some("N"), help: "how many nodes (2 to 8; default 3)" },
            Flag { name: "long", value: None, help: "add fault and soak tests, and an MPI job over verbs" },
        ],
        run: verbs::verb,
    },
    Verb {
        name: "test-mixed",
        summary: "one cluster of an x86-64 and an aarch64 virtual machine",
        operands: "",
        details: "Cross-compiles the node, then runs jobs, files, locks and signals across both machines, which are\n\
                  emulated and share a private link. The first run downloads the toolchain and a Debian arm64 tree into\n\
                  target/mixed. Part of `test --long`. The last line is `N passed, N failed, N skipped`.",
        flags: &[],
        run: mixed::verb,
    },
    Verb {
        name: "lint",
        summary: "the layer check, rustfmt and clippy, with warnings as errors",
        operands: "",
        details: "",
        flags: &[],
        run: lint::verb,
    },
    Verb {
        name: "bench",
        summary: "benchmark against peers: launch, pm, migrate, fs, membership, dlm, fabric",
        operands: "AREA..|all",
        details: "One line per result; `short` marks a missed target. Peers run in the same run on the same nodes.",
        flags: &[Flag {
            name: "only",
            value: Some("ROW,.."),
            help: "of fs: stream, interleaved, read4k, metadata, encrypted, scaling, memory, rdma; of launch: starts, getjobs, array1000, array10000",
        }],
        run: bench::verb,
    },
    Verb {
        name: "install",
        summary: "builds and installs programs, libraries, headers, man pages",
        operands: "",
        details: "libdlm.so.3 and libdlm_lt.so.3 go to PREFIX/lib/ssi, beside the distribution's.",
        flags: &[
            Flag { name: "prefix", value: Some("DIR"), help: "where to (default /usr/local)" },
            Flag { name: "from", value: Some("DIR"), help: "install the build in DIR instead of building" },
        ],
        run: install::verb,
    },
    Verb {
        name: "package",
        summary: "build a Debian package and a tarball in target/package",
        operands: "",
        details: "",
        flags: &[
            Flag { name: "from", value: Some("DIR"), help: "pack the build in DIR instead of building" },
            Flag { name: "test", value: None, help: "then install both under systemd, in a VM (as root)" },
        ],
        run: dist::verb,
    },
    Verb {
        name: "audit",
        summary: "licences and advisories of all dependencies (deny.toml)",
        operands: "",
        details: "Needs the network. Installs cargo-deny if it is missing.",
        flags: &[],
        run: audit::verb,
    },
    Verb {
        name: "setup",
        summary: "install what the demo and the tests need",
        operands: "",
        details: "Uses apt-get (with sudo if needed) and never removes a package. Elsewhere it lists what is missing.",
        flags: &[],
        run: setup::verb,
    },
];

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    match chore(&words) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // The last line of `test` is its summary.
            if !matches!(error, Error::TestsFailed) {
                eprintln!("xtask: {error}");
            }
            ExitCode::from(error.exit_code())
        }
    }
}

fn chore(words: &[String]) -> Result<(), Error> {
    let Some(name) = words.first().filter(|name| !["--help", "-h", "help"].contains(&name.as_str())) else {
        print!("{}", args::overview(VERBS));
        return if words.is_empty() { Err(Error::Usage("missing task".to_owned())) } else { Ok(()) };
    };
    let verb = VERBS.iter().find(|verb| verb.name == name);
    let verb =
        verb.ok_or_else(|| Error::Usage(format!("unknown task `{name}`; `cargo xtask --help` lists them")))?;
    let Some(given) = verb.parse(&words[1..])? else {
        print!("{}", verb.help());
        return Ok(());
    };
    sys::catch_interrupts().map_err(Error::io("catch ^C"))?;
    (verb.run)(&given)
}
