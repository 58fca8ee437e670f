//! Collects the options of `sbatch`, `salloc` and `srun`; a later one wins.

use super::error::{Error, Problem};
use super::table::{OPTIONS, Treatment};
use super::values::{self, count, size};
use crate::array::Array;
use crate::job::{Dependency, DependencyCondition, Job, LABEL_BYTES_MAX, NAME_BYTES_MAX};
use crate::script::options::{exported, time_warning};
use Problem::{Expected, Unsupported};
use launcher::{PmiMode, TopologyLevel};
use std::ffi::{OsStr, OsString};

/// The name under which Slurm's commands show the queue.
pub const PARTITION: &str = "batch";

/// A request for memory, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) enum Memory {
    Node(u64),
    Cpu(u64),
    Gpu(u64),
}

/// The values of the options. Each field is named after its option in [`OPTIONS`].
#[derive(Clone, Debug, Default)]
#[expect(missing_docs, reason = "the table describes the options")]
pub struct Options {
    /// A message for each ignored option, with its place.
    pub warnings: Vec<String>,
    /// The options that the queue takes as they are.
    pub job: Job,
    pub(super) nodes: Option<(u32, u32)>,
    pub(super) tasks: Option<u32>,
    pub(super) tasks_per_node: Option<u32>,
    pub cpus_per_task: Option<u32>,
    pub(super) min_cpus: u32,
    pub(super) overcommit: bool,
    /// The nodes get equal numbers of tasks and of GPUs.
    pub spreads: bool,
    pub(super) nodelist: String,
    pub(super) exclude: String,
    pub constraint: String,
    pub(super) cyclic: Option<bool>,
    pub(super) memory: Option<Memory>,
    pub(super) gpus: u32,
    pub(super) gpus_per_node: u32,
    pub(super) gpus_per_task: u32,
    pub(super) gpu_class: String,
    pub(super) task_per_gpu: bool,
    pub(super) cpus_per_gpu: u32,
    pub unbound_gpus: bool,
    pub(super) singleton: bool,
    pub(super) comment: String,
    pub(super) relative: usize,
    pub chdir: Option<String>,
    pub export: Vec<String>,
    pub get_user_env: bool,
    pub output: Option<String>,
    pub error: Option<String>,
    pub input: Option<String>,
    pub append: Option<bool>,
    pub wrap: Option<String>,
    pub parsable: bool,
    pub wait: bool,
    pub ignore_pbs: bool,
    pub quiet: bool,
    pub label: bool,
    pub unbuffered: bool,
    pub pty: bool,
    pub mpi: PmiMode,
    pub cpu_bind: Option<TopologyLevel>,
    pub report_bindings: bool,
    pub kill_on_bad_exit: bool,
    pub without_gpus: bool,
    pub exact: bool,
    pub overlap: bool,
    pub jobid: Option<u64>,
}

fn printable(text: &str, most: usize, expected: &'static str) -> Result<String, Problem> {
    if text.len() > most || text.contains(char::is_control) {
        Err(Expected(expected))
    } else {
        Ok(text.into())
    }
}

impl Options {
    /// Applies the option with this long name. `origin` is empty, or says in which line or variable it stands.
    pub fn set(&mut self, origin: &str, name: &str, value: &str) -> Result<(), Error> {
        let (colon, equals) =
            (if origin.is_empty() { "" } else { ": " }, if value.is_empty() { "" } else { "=" });
        let mut ignore = |why: &str| {
            self.warnings
                .push(format!("{origin}{colon}ignoring --{name}{equals}{}: {why}", value.escape_debug()));
            Ok(())
        };
        let result = match OPTIONS.iter().find(|own| own.name == name).map(|own| own.treatment) {
            _ if name == "mail-type" && value.eq_ignore_ascii_case("none") => Ok(()),
            _ if name == "partition" && value.split(',').all(|own| own != PARTITION) => {
                ignore("there is one partition, named batch")
            }
            Some(Treatment::Ignored(why)) => ignore(why),
            Some(Treatment::Refused(why)) => Err(Unsupported(why)),
            _ => self.set_resource(name, value),
        };
        result.map_err(|problem| problem.at(format!("{origin}{colon}--{name}{equals}{value}")))
    }

    /// The options that say what the tasks need. Others are passed on.
    fn set_resource(&mut self, name: &str, value: &str) -> Result<(), Problem> {
        match (name, value) {
            ("nodes", _) => {
                let (least, most) = value.split_once('-').unwrap_or((value, value));
                let range = Some((count(least)?, count(most)?)).filter(|(least, most)| least <= most);
                self.nodes = Some(range.ok_or(Expected("the smaller number first"))?);
            }
            ("ntasks", _) => self.tasks = Some(count(value)?),
            ("ntasks-per-node" | "tasks-per-node", _) => self.tasks_per_node = Some(count(value)?),
            ("cpus-per-task", _) => self.cpus_per_task = Some(count(value)?),
            ("mincpus", _) => self.min_cpus = count(value)?,
            ("overcommit", _) => self.overcommit = true,
            ("exclusive", "" | "user" | "mcs" | "exclusive") => self.job.exclusive = true,
            ("nodelist", _) => self.nodelist = value.into(),
            ("exclude", _) => self.exclude = value.into(),
            ("constraint", _) if value.contains(['|', '[', '*', '(', '!']) => {
                return Err(Unsupported("a constraint is a class of nodes, or several that are joined by &"));
            }
            ("constraint", _) => self.constraint = value.replace('&', ","),
            // The later parts only order the tasks on the sockets of one node.
            ("distribution", _) => match value.split(':').next().filter(|_| !value.contains(',')) {
                Some(order @ ("block" | "*" | "cyclic")) => self.cyclic = Some(order == "cyclic"),
                _ => return Err(Unsupported("tasks are distributed as block or cyclic")),
            },
            ("mem", _) => self.memory = Some(Memory::Node(size(value)?)),
            ("mem-per-cpu", _) => self.memory = Some(Memory::Cpu(size(value)?)),
            ("mem-per-gpu", _) => self.memory = Some(Memory::Gpu(size(value)?)),
            ("gres", "" | "none" | "NONE") => {
                (self.gpus_per_node, self.without_gpus) = (0, !value.is_empty())
            }
            ("gres", "gpu") => self.gpus_per_node = 1,
            ("gres", _) => {
                let gpus = value.strip_prefix("gpu:").filter(|_| !value.contains(','));
                self.gpus_per_node =
                    self.gpu_count(gpus.ok_or(Unsupported("the only generic resource is gpu"))?)?;
            }
            ("gpus", _) => self.gpus = self.gpu_count(value)?,
            ("gpus-per-node", _) => self.gpus_per_node = self.gpu_count(value)?,
            ("gpus-per-task", _) => self.gpus_per_task = self.gpu_count(value)?,
            ("ntasks-per-gpu", "1") => self.task_per_gpu = true,
            ("gpu-bind", "none") => self.unbound_gpus = true,
            ("ntasks-per-gpu" | "gpu-bind", _) => {
                return Err(Unsupported("a task sees all GPUs of its node, or its own with --gpus-per-task"));
            }
            ("cpus-per-gpu", _) => self.cpus_per_gpu = count(value)?,
            _ => return self.set_attribute(name, value),
        }
        Ok(())
    }

    /// The options that say when and how a job runs. Others are passed on.
    fn set_attribute(&mut self, name: &str, value: &str) -> Result<(), Problem> {
        match (name, value) {
            ("job-name", _) => {
                self.job.name = printable(value, NAME_BYTES_MAX, "at most 230 printable bytes")?
            }
            ("account", _) => {
                self.job.account = printable(value, LABEL_BYTES_MAX, "at most 64 printable bytes")?
            }
            ("comment", _) => self.comment = value.into(),
            ("time", _) => self.job.walltime = values::time_limit(value)?,
            ("time-min", _) => _ = values::time_limit(value)?,
            ("signal", _) => {
                let expected =
                    "[B:]SIGNAL[@SECONDS] with HUP, INT, QUIT, USR1, USR2, ALRM, TERM, URG or XCPU";
                self.job.warning = Some(time_warning(value).ok_or(Expected(expected))?);
            }
            ("begin", _) => self.job.begin = Some(values::instant(value, crate::now(), true)?),
            ("dependency", _) => self.set_dependencies(value)?,
            ("kill-on-invalid-dep", "no") => {
                return Err(Unsupported("a job whose dependency has failed is always cancelled"));
            }
            ("hold", _) => self.job.user_hold = true,
            ("array", _) => {
                let array = Array::parse(&value.strip_suffix("%0").unwrap_or(value).replace(['[', ']'], ""));
                let expected = "at most 50000 different indices, such as 1-100, 0-20:5 or 1,4,9%2";
                self.job.array = Some(array.ok_or(Expected(expected))?);
            }
            ("requeue" | "no-requeue", _) => self.job.forbids_rerun = name == "no-requeue",
            ("chdir", _) => self.chdir = Some(value.into()),
            ("export", _) => {
                let is_name =
                    |word: &String| !word.starts_with(|first: char| first.is_ascii_digit() || first == '=');
                let words = exported(value).filter(|words| words.iter().all(is_name));
                self.export =
                    words.ok_or(Expected("NAME or NAME=VALUE; write a value with commas as \"A='1,2'\""))?;
            }
            ("output" | "error" | "input", _) if value.is_empty() || value.ends_with('/') => {
                return Err(Expected("the name of a file"));
            }
            // The job would create a directory with a name that is dangerous to remove.
            ("output" | "error", _) if value.starts_with(['~', '$']) && value.contains('/') => {
                return Err(Expected(
                    "a path that is written out, because ~ and variables are not expanded here",
                ));
            }
            ("output" | "error" | "input", "none") => return self.set_attribute(name, "/dev/null"),
            ("output", _) => self.output = Some(value.into()),
            ("error", _) => self.error = Some(value.into()),
            ("input", _) => self.input = Some(value.into()),
            ("open-mode", "append" | "a" | "truncate" | "t") => self.append = Some(value.starts_with('a')),
            ("get-user-env", _) => self.get_user_env = true,
            ("wrap", _) => self.wrap = Some(value.into()),
            ("parsable", _) => self.parsable = true,
            ("wait", _) => self.wait = true,
            ("ignore-pbs", _) => self.ignore_pbs = true,
            ("quiet", _) => self.quiet = true,
            // These ask for what happens anyway.
            ("partition" | "oversubscribe" | "wait-all-nodes" | "verbose", _)
            | ("kill-on-invalid-dep", "yes") => {}
            _ => return self.set_for_step(name, value),
        }
        Ok(())
    }

    fn set_for_step(&mut self, name: &str, value: &str) -> Result<(), Problem> {
        match (name, value) {
            ("label", _) => self.label = true,
            ("unbuffered", _) => self.unbuffered = true,
            ("pty", _) => self.pty = true,
            ("mpi", "none") => self.mpi = PmiMode::None,
            // The script names what its old site's library needed. Without the other interface, this site's library
            // might run each task as a world of its own.
            ("mpi", _) if value == "pmi2" || value.starts_with("pmix") => self.mpi = PmiMode::Auto,
            ("cpu-bind" | "cpu_bind", _) => value.split(',').try_for_each(|word| self.set_binding(word))?,
            ("kill-on-bad-exit", "" | "0" | "1") => self.kill_on_bad_exit = value != "0",
            ("exact", _) => self.exact = true,
            ("overlap", _) => self.overlap = true,
            ("relative", _) => self.relative = value.parse().map_err(|_| Expected("a number"))?,
            ("jobid", _) => self.jobid = Some(value.parse().map_err(|_| Expected("a job's number"))?),
            _ => return Err(Expected("one of the values that --help lists")),
        }
        Ok(())
    }

    fn set_binding(&mut self, word: &str) -> Result<(), Problem> {
        match word.strip_suffix('s').unwrap_or(word) {
            "q" | "quiet" | "v" | "verbose" => self.report_bindings = word.starts_with('v'),
            "no" | "none" => self.cpu_bind = Some(TopologyLevel::Machine),
            "thread" | "rank" => self.cpu_bind = Some(TopologyLevel::Thread),
            "core" => self.cpu_bind = Some(TopologyLevel::Core),
            "socket" => self.cpu_bind = Some(TopologyLevel::Package),
            "ldom" => self.cpu_bind = Some(TopologyLevel::Numa),
            _ => return Err(Unsupported("tasks are bound to threads, cores, sockets, ldoms or none")),
        }
        Ok(())
    }

    /// Reads `[TYPE:]COUNT` or `TYPE`. A type of GPU is a class of nodes.
    fn gpu_count(&mut self, text: &str) -> Result<u32, Problem> {
        let alone = if text.starts_with(char::is_alphabetic) { (text, "1") } else { ("", text) };
        let (class, number) = text.split_once(':').unwrap_or(alone);
        if !class.is_empty() {
            self.gpu_class = class.into();
        }
        self.without_gpus = number == "0";
        if self.without_gpus { Ok(0) } else { count(number) }
    }

    fn set_dependencies(&mut self, list: &str) -> Result<(), Problem> {
        if list.contains(['?', '+']) || list.contains("aftercorr") {
            return Err(Unsupported("a job waits for all of its dependencies, without delays or aftercorr"));
        }
        (self.job.dependencies, self.singleton) = (Vec::new(), false);
        // An id alone continues the condition before it.
        let mut condition = DependencyCondition::Ended;
        for mut ids in list.split(',').filter(|entry| !entry.is_empty()) {
            if ids == "singleton" {
                self.singleton = true;
                continue;
            }
            if let Some((name, rest)) = ids.split_once(':') {
                let named = DependencyCondition::ALL.into_iter().find(|own| own.name() == name);
                (condition, ids) =
                    (named.ok_or(Expected("after, afterok, afternotok, afterany or singleton"))?, rest);
            }
            for id in ids.split(':') {
                let id = values::id(id)?;
                self.job.dependencies.push(Dependency {
                    condition: condition.into(),
                    job: id.number.0,
                    index: id.index(),
                });
            }
        }
        Ok(())
    }

    /// True if `--export` passes this variable on, or sets it.
    pub(super) fn exports(&self, name: &OsStr) -> bool {
        let covers =
            |word: &String| word.eq_ignore_ascii_case("ALL") || word.split('=').next() == name.to_str();
        self.export.is_empty() || self.export.iter().any(covers)
    }

    /// Applies `--export` to an environment. The variables that `is_basic` selects stay in any case.
    pub fn exported(
        &self,
        mut env: Vec<(OsString, OsString)>,
        is_basic: impl Fn(&str) -> bool,
    ) -> Vec<(OsString, OsString)> {
        let is_kept = |name: &str| crate::script::KEPT.contains(&name) || is_basic(name);
        env.retain(|(name, _)| self.exports(name) || name.to_str().is_some_and(is_kept));
        let pairs = self.export.iter().filter_map(|word| word.split_once('='));
        env.extend(pairs.map(|(name, value)| (name.into(), value.into())));
        env
    }
}
