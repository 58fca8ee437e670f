//! The options of `sbatch`, `salloc` and `srun`. Their parser, help, man pages and completion are made from this table.

use Argument::{Flag, Optional, Value};
use Treatment::{Honoured, Ignored, Refused};

/// `sbatch`, as a bit of [`Definition::commands`].
pub const BATCH: u8 = 1;
/// `salloc`.
pub const ALLOC: u8 = 2;
/// `srun`.
pub const RUN: u8 = 4;
const ALL: u8 = BATCH | ALLOC | RUN;

/// What follows an option, with its name in the help.
#[derive(Clone, Copy)]
pub enum Argument {
    /// Nothing.
    Flag,
    /// A value.
    Value(&'static str),
    /// A value, but only behind `=`.
    Optional(&'static str),
}

/// What becomes of an option.
#[derive(Clone, Copy)]
pub enum Treatment {
    /// It has the effect that this help text describes.
    Honoured(&'static str),
    /// It cannot change a result, and gets a warning with this reason.
    Ignored(&'static str),
    /// The request is refused with this reason or remedy.
    Refused(&'static str),
}

/// One option.
pub struct Definition {
    /// Its long name.
    pub name: &'static str,
    /// Its letter; empty if it has none.
    pub letter: &'static str,
    /// What follows it.
    pub argument: Argument,
    /// The commands that take it.
    pub commands: u8,
    /// What becomes of it.
    pub treatment: Treatment,
}

const fn honoured(
    name: &'static str,
    letter: &'static str,
    argument: Argument,
    commands: u8,
    help: &'static str,
) -> Definition {
    Definition { name, letter, argument, commands, treatment: Honoured(help) }
}

const fn other(
    name: &'static str,
    letter: &'static str,
    argument: Argument,
    treatment: Treatment,
) -> Definition {
    Definition { name, letter, argument, commands: ALL, treatment }
}

const ANY: Argument = Value("VALUE");
const NO_MAIL: &str = "no mail is sent";
const ONE_ORDER: &str = "the queue has no priorities";
const THREADS: &str = "each hardware thread counts as a CPU";
const TUNING: &str = "it only affects the speed, and the queue has no such setting";
const SOCKETS: &str = "the queue counts only nodes and CPUs; use --ntasks-per-node and --cpus-per-task";

/// All options.
pub const OPTIONS: &[Definition] = &[
    honoured("job-name", "J", Value("NAME"), ALL, "The job's name"),
    honoured("account", "A", Value("NAME"), ALL, "The account under which the usage is recorded"),
    honoured("partition", "p", Value("NAME"), ALL, "There is one partition, named batch"),
    honoured(
        "nodes",
        "N",
        Value("MIN[-MAX]"),
        ALL,
        "The number of nodes; of a range, the fewest that suffice",
    ),
    honoured("ntasks", "n", Value("N"), ALL, "The number of tasks [default: one on each node]"),
    honoured("ntasks-per-node", "", Value("N"), ALL, "The most tasks on each node"),
    honoured("tasks-per-node", "", Value("N"), ALL, "The same as --ntasks-per-node"),
    honoured("cpus-per-task", "c", Value("N"), ALL, "The CPUs of each task"),
    honoured("mincpus", "", Value("N"), ALL, "The fewest CPUs on each node"),
    honoured("overcommit", "O", Flag, ALL, "Let the tasks of a node share CPUs"),
    honoured("oversubscribe", "s", Flag, ALL, "Allow shared nodes, which is the default"),
    honoured("exclusive", "", Optional("user"), ALL, "Share the nodes with no other job"),
    honoured("nodelist", "w", Value("LIST"), ALL, "Use these nodes"),
    honoured("exclude", "x", Value("LIST"), ALL, "Keep a step off these nodes of its job"),
    honoured("constraint", "C", Value("CLASS[&CLASS]"), ALL, "Use only nodes of these classes"),
    honoured("distribution", "m", Value("block|cyclic"), ALL, "The order of the tasks on the nodes"),
    honoured("mem", "", Value("SIZE"), ALL, "The memory on each node; 0 for all of it"),
    honoured("mem-per-cpu", "", Value("SIZE"), ALL, "The memory for each CPU"),
    honoured("mem-per-gpu", "", Value("SIZE"), ALL, "The memory for each GPU"),
    honoured("gres", "", Value("gpu[:CLASS][:N]"), ALL, "The GPUs on each node"),
    honoured("gpus", "G", Value("[CLASS:]N"), ALL, "The GPUs in all"),
    honoured("gpus-per-node", "", Value("[CLASS:]N"), ALL, "The GPUs on each node"),
    honoured("gpus-per-task", "", Value("[CLASS:]N"), ALL, "The GPUs of each task"),
    honoured("ntasks-per-gpu", "", Value("1"), ALL, "Run one task for each GPU"),
    honoured("cpus-per-gpu", "", Value("N"), ALL, "The CPUs for each GPU"),
    honoured("gpu-bind", "", Value("none"), ALL, "Let each task see all GPUs that the job has on its node"),
    honoured("time", "t", Value("TIME"), ALL, "The time limit: minutes, HH:MM:SS or D-HH:MM"),
    honoured("time-min", "", Value("TIME"), ALL, "Accepted; a job always gets its whole time"),
    honoured(
        "signal",
        "",
        Value("[B:]SIGNAL[@SECONDS]"),
        ALL,
        "Warn the tasks, or the shell, of the time limit",
    ),
    honoured("begin", "b", Value("TIME"), ALL, "The earliest start"),
    honoured(
        "dependency",
        "d",
        Value("LIST"),
        ALL,
        "Wait for after:ID, afterok:ID, afternotok:ID, afterany:ID or singleton",
    ),
    honoured(
        "kill-on-invalid-dep",
        "",
        Value("yes"),
        BATCH,
        "Cancel the job if a dependency fails, as always",
    ),
    honoured("hold", "H", Flag, ALL, "Hold the job until it is released"),
    honoured("array", "a", Value("INDICES"), BATCH, "Run once for each index: 1-100, 0-20:5, 1,4,9%2"),
    honoured("requeue", "", Flag, BATCH, "The job may be run again, which is the default"),
    honoured("no-requeue", "", Flag, BATCH, "Never run the job again"),
    honoured("chdir", "D", Value("DIR"), ALL, "The directory to start in [default: this one]"),
    honoured("export", "", Value("LIST"), BATCH | RUN, "ALL or NONE, names and NAME=VALUE [default: ALL]"),
    honoured("get-user-env", "", Optional("MODE"), BATCH, "Add the variables of your login profile"),
    honoured("output", "o", Value("PATTERN"), BATCH | RUN, "The file for standard output"),
    honoured(
        "error",
        "e",
        Value("PATTERN"),
        BATCH | RUN,
        "The file for standard error [default: that of -o]",
    ),
    honoured(
        "input",
        "i",
        Value("FILE"),
        BATCH | RUN,
        "The standard input; srun also takes all, none or a task",
    ),
    honoured(
        "open-mode",
        "",
        Value("append|truncate"),
        BATCH | RUN,
        "Whether output files keep their content",
    ),
    honoured("comment", "", Value("TEXT"), ALL, "A note that scontrol shows"),
    honoured("wrap", "", Value("COMMAND"), BATCH, "Run this shell command in place of a script"),
    honoured("parsable", "", Flag, BATCH, "Print only the job's id"),
    honoured("wait", "W", Flag, BATCH, "Wait for the job, and exit with its code"),
    honoured(
        "wait-all-nodes",
        "",
        Value("0|1"),
        BATCH | ALLOC,
        "Accepted; a job always waits for all its nodes",
    ),
    honoured("ignore-pbs", "", Flag, BATCH, "Take #PBS lines for comments"),
    honoured("quiet", "Q", Flag, ALL, "Print no progress messages"),
    honoured("verbose", "v", Flag, ALL, "Accepted; there is no more to print"),
    honoured("label", "l", Flag, RUN, "Put the task's number in front of each line"),
    honoured("unbuffered", "u", Flag, RUN, "Give each task a terminal as its standard output"),
    honoured("pty", "", Flag, RUN, "Run one task on this terminal"),
    honoured(
        "mpi",
        "",
        Value("pmi2|pmix|none"),
        RUN,
        "With none, the tasks are not joined into one MPI program",
    ),
    honoured("cpu-bind", "", Value("TYPE"), RUN, "Bind the tasks to threads, cores, sockets, ldoms or none"),
    honoured("cpu_bind", "", Value("TYPE"), RUN, "The same as --cpu-bind"),
    honoured("kill-on-bad-exit", "K", Optional("0|1"), RUN, "End the step when a task fails"),
    honoured("overlap", "", Flag, RUN, "Share CPUs with the job's other steps"),
    honoured("exact", "", Flag, RUN, "Count only the tasks' CPUs in SLURM_CPUS_ON_NODE"),
    honoured("relative", "r", Value("N"), RUN, "Leave out the job's first N nodes"),
    honoured("jobid", "", Value("ID"), RUN, "Accepted if it names the job in which srun runs"),
    other("mail-type", "", ANY, Ignored(NO_MAIL)),
    other("mail-user", "", ANY, Ignored(NO_MAIL)),
    other("qos", "q", ANY, Ignored(ONE_ORDER)),
    other("nice", "", Optional("VALUE"), Ignored(ONE_ORDER)),
    other("priority", "", ANY, Ignored(ONE_ORDER)),
    other("wckey", "", ANY, Ignored("usage is recorded by --account")),
    other("clusters", "M", ANY, Ignored("there is one cluster")),
    other("hint", "", ANY, Ignored(THREADS)),
    other("threads-per-core", "", ANY, Ignored(THREADS)),
    other("ntasks-per-core", "", ANY, Ignored(THREADS)),
    other("switches", "", ANY, Ignored(TUNING)),
    other("cpu-freq", "", ANY, Ignored(TUNING)),
    other("gpu-freq", "", ANY, Ignored(TUNING)),
    other("mem-bind", "", ANY, Ignored(TUNING)),
    other("gres-flags", "", ANY, Ignored(TUNING)),
    other("prefer", "", ANY, Ignored(TUNING)),
    other("profile", "", ANY, Ignored("no profiles are recorded")),
    other("reservation", "", ANY, Refused("there are no reservations")),
    other("licenses", "L", ANY, Refused("the queue counts no licences")),
    other("deadline", "", ANY, Refused("there are no deadlines")),
    other("tmp", "", ANY, Refused("the queue counts no disk space")),
    other("ntasks-per-socket", "", ANY, Refused(SOCKETS)),
    other("sockets-per-node", "", ANY, Refused(SOCKETS)),
    other("cores-per-socket", "", ANY, Refused(SOCKETS)),
    other("gpus-per-socket", "", ANY, Refused(SOCKETS)),
    other("extra-node-info", "B", ANY, Refused(SOCKETS)),
    other("core-spec", "S", ANY, Refused(SOCKETS)),
    other("workdir", "", ANY, Refused("it is called --chdir now")),
    other("nodefile", "F", ANY, Refused("name the nodes with --nodelist")),
    other("contiguous", "", Flag, Refused("name the nodes with --nodelist")),
    other("multi-prog", "", Flag, Refused("use ssirun -n 1 A : -n 4 B")),
    other("het-group", "", ANY, Refused("use ssirun -n 1 A : -n 4 B")),
    other("test-only", "", Flag, Refused("submit the job with --hold to check it")),
    other("immediate", "I", Optional("VALUE"), Refused("a job waits until it can start")),
    other("no-kill", "k", Optional("VALUE"), Refused("a job ends when it loses a node")),
    other("no-shell", "", Flag, Refused("a job ends with its command")),
    other("x11", "", Optional("VALUE"), Refused("displays are not forwarded")),
    other("container", "", ANY, Refused("start the container in the script")),
];

impl Definition {
    /// The name of the variable that sets this option, behind its prefix `SBATCH_` or `SALLOC_`.
    pub fn variable(&self) -> Option<String> {
        match self.name {
            "time" => Some("TIMELIMIT".into()),
            "mem" => Some("MEM_PER_NODE".into()),
            "array" => Some("ARRAY_INX".into()),
            "account" | "partition" | "job-name" | "constraint" | "distribution" | "exclusive" | "export"
            | "gres" | "gpus" | "gpus-per-node" | "gpus-per-task" | "cpus-per-gpu" | "mem-per-cpu"
            | "mem-per-gpu" | "open-mode" | "output" | "error" | "input" | "overcommit" | "requeue"
            | "no-requeue" | "reservation" | "signal" | "wait" | "ignore-pbs" => {
                Some(self.name.to_ascii_uppercase().replace('-', "_"))
            }
            _ => None,
        }
    }
}
