//! The programs that a node view (the node's namespaces) links to `ssi` and `ssi-quick`.

use pm::init::view::QUICK;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Names under which the binary acts as one subcommand.
pub const COMMANDS: [&str; 23] = [
    "onnode",
    "onall",
    "fastnode",
    "fast",
    "loads",
    "where_pid",
    "localview",
    "ssirun",
    "onclass",
    "bash-ll",
    "migrate",
    "loadlevel",
    "spawndaemon",
    "keepalive",
    "node_pid",
    "cluster_name",
    "cluster_membership",
    "cluster_transition",
    "cluster_detailedtransition",
    "clusternode_num",
    "clusternode_avail",
    "clusternode_info",
    "clusternode_setinfo",
];

/// Names under which the binary acts as a subcommand of `ssi slurm`.
pub(crate) const SLURM_COMMANDS: [&str; 8] =
    ["sbatch", "srun", "salloc", "squeue", "scancel", "sinfo", "sacct", "scontrol"];

/// The tracing tools that get a cluster-aware wrapper.
pub const TRACERS: [&str; 4] = ["strace", "ltrace", "gcore", "gdb"];
/// The wrapper of the distribution's `dlm_tool`.
pub const DLM_TOOL: &str = "dlm_tool";
/// `onnode` with the command line of rsh.
pub const RSH: &str = "ssi-rsh";

/// The argument that makes `ssi-quick` print its version.
pub const RELEASE: &str = "release";

/// The names of all links in the view's `bin`.
pub fn links() -> Vec<String> {
    let helpers = [
        crate::shadow::NAME,
        crate::shadow::EAGER_NAME,
        pm::rfork::restorer::NAME,
        DLM_TOOL,
        launcher::agent::NAME,
        RSH,
    ];
    COMMANDS.into_iter().chain(TRACERS).chain(helpers).map(str::to_owned).collect()
}

/// The `ssi-quick` next to `binary`, if both are of the same release. An older one might lack features.
pub fn beside(binary: &Path) -> Option<PathBuf> {
    let quick = binary.with_file_name(QUICK);
    let asked = Command::new(&quick).arg(RELEASE).stderr(Stdio::null()).output().ok()?;
    (asked.stdout == release().as_bytes()).then_some(quick)
}

/// What `ssi-quick release` prints.
pub fn release() -> String {
    format!("{} {}\n", env!("CARGO_PKG_VERSION"), pm::wire::init::VERSION)
}
