//! The cgroups of a batch job on one node, which hold it to its cores, memory and GPUs, and count what it uses.
//!
//! ```text
//!  <uid>/job-<mark>/        the limits and the counters
//!     +- main               the job's processes
//!     '- <command>          those of a command with limits of its own
//! ```
//!
//! `ssid` creates them before the job's script starts, and `ssi-init` puts each task with the job's mark into them. A
//! job's task on a node that is not the job's goes into `job-guest`, which only denies the node's GPUs.

use super::{CgroupTree, directories, remove_tree};
use crate::batch_job::JobMark;
use crate::sys::device_filter::DeviceNumber;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

/// The version 1 controllers that only jobs use.
pub(super) const CONTROLLERS: [&str; 3] = ["cpuset", "cpuacct", "devices"];
pub(super) const PREFIX: &str = "job-";
const MAIN: &str = "main";

impl DeviceNumber {
    fn parse(text: &str) -> Option<DeviceNumber> {
        let (major, minor) = text.split_once(':')?;
        Some(DeviceNumber { major: major.parse().ok()?, minor: minor.parse().ok()? })
    }
}

impl fmt::Display for DeviceNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.major, self.minor)
    }
}

/// What a job may use on one node.
#[derive(Clone, Debug, Default)]
pub struct JobLimits {
    /// The kernel's numbers of its processors; empty for all.
    pub cpus: Vec<u32>,
    /// Bytes of memory; 0 for no limit.
    pub memory: u64,
    /// The devices that it may not open.
    pub denied: Vec<DeviceNumber>,
}

/// Whether each part of a job's containment is in force.
#[derive(Debug)]
pub struct Containment {
    /// The job is held to its processors.
    pub cores: io::Result<()>,
    /// The job's memory is limited and measured.
    pub memory: io::Result<()>,
    /// The job cannot open the denied devices.
    pub devices: io::Result<()>,
    /// The job's processor time is measured.
    pub time: io::Result<()>,
}

/// What a job has used on one node. `None` stands for what the node cannot measure.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JobCounters {
    /// User and system time, in microseconds.
    pub cpu_us: Option<u64>,
    /// The most bytes of memory in use at one time, page cache included.
    pub peak_memory: Option<u64>,
    /// The number of processes that the kernel has killed for lack of memory.
    pub memory_kills: u64,
}

/// The cgroups of one job. They need not exist.
#[derive(Clone, Debug)]
pub struct JobCgroup {
    tree: CgroupTree,
    pub(crate) uid: u32,
    pub(crate) name: String,
}

/// The number in `file`, or behind `key` in one of its lines.
fn read_number(group: &Path, file: &str, key: &str) -> Option<u64> {
    let text = fs::read_to_string(group.join(file)).ok()?;
    text.lines().find_map(|line| line.strip_prefix(key)?.trim().parse().ok())
}

fn is_version_2(group: &Path) -> bool {
    group.join("cgroup.controllers").exists()
}

impl JobCgroup {
    /// The cgroups of the job of user `uid` that has this mark.
    pub fn new(tree: &CgroupTree, uid: u32, JobMark(mark): JobMark) -> JobCgroup {
        JobCgroup { tree: tree.clone(), uid, name: format!("{PREFIX}{mark}") }
    }

    /// The cgroups that a task of user `uid` with this mark must join, if any. `gpus` is the text of
    /// [`crate::batch_job::GPU_NUMBERS_FILE`].
    pub(crate) fn for_task(tree: &CgroupTree, uid: u32, mark: JobMark, gpus: &str) -> Option<JobCgroup> {
        // A process of a job may have changed its user.
        let others = std::iter::once_with(|| tree.tops()).flatten().flat_map(|top| directories(&top));
        let others = others.filter_map(|user| user.file_name()?.to_str()?.parse().ok());
        let mut jobs = [uid].into_iter().chain(others).map(|uid| JobCgroup::new(tree, uid, mark));
        jobs.find(JobCgroup::exists).or_else(|| {
            let denied: Vec<_> = gpus.lines().filter_map(DeviceNumber::parse).collect();
            let guest = JobCgroup { tree: tree.clone(), uid, name: format!("{PREFIX}guest") };
            (!denied.is_empty() && guest.deny(&denied).is_ok()).then_some(guest)
        })
    }

    /// The job's directory for a controller. Version 2 denies devices and counts time without one.
    fn directory(&self, controller: &str) -> io::Result<PathBuf> {
        let users = self.tree.users(controller).or_else(|error| match controller {
            "devices" | "cpuacct" => self.tree.unified().ok_or(error),
            _ => Err(error),
        })?;
        Ok(users.join(self.uid.to_string()).join(&self.name))
    }

    /// The job's directory in each hierarchy.
    fn directories(&self) -> BTreeSet<PathBuf> {
        CONTROLLERS.iter().chain(&["memory"]).filter_map(|name| self.directory(name).ok()).collect()
    }

    /// True if the job has a cgroup in any hierarchy.
    pub fn exists(&self) -> bool {
        self.directories().iter().any(|group| group.exists())
    }

    /// Creates the job's directory for a controller, applies `configure` to it, and then creates the group for its
    /// processes.
    fn make(&self, controller: &str, configure: impl Fn(&Path) -> io::Result<()>) -> io::Result<()> {
        let group = self.directory(controller)?;
        let enabled = if self.tree.users(controller).is_ok() { controller } else { "" };
        self.tree.make(enabled, &group)?;
        configure(&group)?;
        self.tree.make(enabled, &group.join(MAIN))
    }

    fn deny(&self, denied: &[DeviceNumber]) -> io::Result<()> {
        self.make("devices", |group| match is_version_2(group) {
            true => crate::sys::device_filter::deny(group, denied),
            false => denied
                .iter()
                .try_for_each(|device| fs::write(group.join("devices.deny"), format!("c {device} rwm"))),
        })
    }

    /// Creates the cgroups, as far as the machine allows.
    pub fn create(&self, JobLimits { cpus, memory, denied }: &JobLimits) -> Containment {
        let list = cpus.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
        let limit_memory = |group: &Path| {
            if *memory == 0 {
                return Ok(());
            }
            let [limit, swap] = match is_version_2(group) {
                true => [("memory.max", *memory), ("memory.swap.max", 0)],
                false => [("memory.limit_in_bytes", *memory), ("memory.memsw.limit_in_bytes", *memory)],
            };
            fs::write(group.join(limit.0), limit.1.to_string())?;
            // A kernel without swap accounting lacks this file.
            let _ = fs::write(group.join(swap.0), swap.1.to_string());
            Ok(())
        };
        Containment {
            cores: match cpus.is_empty() {
                true => Ok(()),
                false => self.make("cpuset", |group| fs::write(group.join("cpuset.cpus"), &list)),
            },
            memory: self.make("memory", limit_memory),
            devices: if denied.is_empty() { Ok(()) } else { self.deny(denied) },
            time: self.make("cpuacct", |_| Ok(())),
        }
    }

    /// The groups that the job's processes are in, each with the file through which a new task joins it.
    pub(crate) fn entrances(&self) -> io::Result<Vec<(PathBuf, fs::File)>> {
        let groups =
            self.directories().into_iter().map(|group| group.join(MAIN)).filter(|group| group.exists());
        let open = |group: PathBuf| {
            // A new task has one thread. Moving only that spares it the wait for a global lock of the kernel.
            let file = if is_version_2(&group) { "cgroup.procs" } else { "tasks" };
            fs::File::options().write(true).open(group.join(file)).map(|file| (group, file))
        };
        groups.map(open).collect()
    }

    /// What the job has used so far.
    pub fn counters(&self) -> JobCounters {
        let (time, memory) = (self.directory("cpuacct").ok(), self.directory("memory").ok());
        let cpu_us = |group: PathBuf| {
            let of_version_1 = || read_number(&group, "cpuacct.usage", "").map(|ns| ns / 1_000);
            read_number(&group, "cpu.stat", "usage_usec ").or_else(of_version_1)
        };
        let peak = |group: &Path| {
            read_number(group, "memory.peak", "")
                .or_else(|| read_number(group, "memory.max_usage_in_bytes", ""))
        };
        let kills = |group: &Path| {
            // Version 1 counts a kill only in the group of the process.
            let in_child = |child: &PathBuf| read_number(child, "memory.oom_control", "oom_kill ");
            read_number(group, "memory.events", "oom_kill ")
                .unwrap_or_else(|| directories(group).iter().filter_map(in_child).sum())
        };
        JobCounters {
            cpu_us: time.and_then(cpu_us),
            peak_memory: memory.as_deref().and_then(peak),
            memory_kills: memory.as_deref().map_or(0, kills),
        }
    }

    /// Sends SIGKILL to the job's processes, also to those that have dropped its mark. False if there were none.
    pub fn kill(&self) -> bool {
        let groups = self.directories().into_iter().flat_map(|group| directories(&group));
        let lists: String =
            groups.filter_map(|group| fs::read_to_string(group.join("cgroup.procs")).ok()).collect();
        let pids: BTreeSet<i32> = lists.lines().filter_map(|pid| pid.parse().ok()).collect();
        let kill = |pid: i32| {
            let process = pidfd_open(Pid::from_raw(pid)?, PidfdFlags::empty()).ok()?;
            // The pid may have been reused since the list was read.
            let cgroups = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
            cgroups
                .contains(&format!("/{}/", self.name))
                .then(|| pidfd_send_signal(process, Signal::KILL).ok())?
        };
        pids.into_iter().filter_map(kill).count() > 0
    }

    /// Removes the cgroups. False if one of them still has a process.
    pub fn remove(&self) -> bool {
        let groups = self.tree.tops().into_iter().map(|top| top.join(self.uid.to_string()).join(&self.name));
        groups.filter(|group| !remove_tree(group)).count() == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};
    use std::process::Command;

    /// Uses the machine's version 2 hierarchy alone, also where version 1 has the controllers.
    #[test]
    fn version_2_denies_devices_and_counts_time() {
        let tops = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"].map(Path::new);
        let top = tops.into_iter().find(|top| is_version_2(top));
        let Some(top) = top.filter(|_| rustix::process::geteuid().is_root()) else {
            return println!("skipped: it needs root and cgroup v2");
        };
        // Many systems mount /tmp with `nodev`.
        let state = tempfile::tempdir_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap();
        // No driver has major 60, so an open that is allowed fails with ENXIO.
        for minor in 0..2 {
            let path = state.path().join(minor.to_string());
            mknodat(CWD, path, FileType::CharacterDevice, Mode::RUSR, makedev(60, minor)).unwrap();
        }
        let tree = CgroupTree::below(top, state.path());
        let job = JobCgroup::new(&tree, 0, JobMark(7));
        let made = job
            .create(&JobLimits { denied: vec![DeviceNumber { major: 60, minor: 1 }], ..Default::default() });
        let script = r#"echo 0 >"$0/cgroup.procs"; cat 0 1 /dev/null 2>&1"#;
        let entrances = job.entrances().unwrap();
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).arg(&entrances[0].0).current_dir(&state).env("LC_ALL", "C");
        let (output, counters) = (shell.output(), job.counters());
        assert!(job.remove() && tree.remove(0, ""));
        made.devices.unwrap();
        assert_eq!(
            String::from_utf8_lossy(&output.unwrap().stdout),
            "cat: 0: No such device or address\ncat: 1: Operation not permitted\n"
        );
        assert!(counters.cpu_us > Some(0), "{counters:?}");
    }

    #[test]
    fn version_2_has_all_limits_and_counters_in_one_group() {
        let root = tempfile::tempdir().unwrap();
        let group = root.path().join("ssi/a/7/job-9");
        fs::create_dir_all(&group).unwrap();
        for directory in [root.path(), &group] {
            fs::write(directory.join("cgroup.controllers"), "cpuset memory").unwrap();
        }
        let tree = CgroupTree::below(root.path(), Path::new("/a"));
        let job = JobCgroup::new(&tree, 7, JobMark(9));
        job.create(&JobLimits { cpus: vec![2, 3], memory: 4_096, denied: Vec::new() }).memory.unwrap();
        let read = |name| fs::read_to_string(group.join(name)).unwrap();
        assert_eq!(["cpuset.cpus", "memory.max", "memory.swap.max"].map(read), ["2,3", "4096", "0"]);
        for (name, text) in
            [("cpu.stat", "usage_usec 5\n"), ("memory.peak", "6\n"), ("memory.events", "oom 9\noom_kill 2\n")]
        {
            fs::write(group.join(name), text).unwrap();
        }
        assert_eq!(job.counters(), JobCounters { cpu_us: Some(5), peak_memory: Some(6), memory_kills: 2 });
        assert_eq!(JobCgroup::for_task(&tree, 8, JobMark(9), "").unwrap().uid, 7);
        assert!(JobCgroup::for_task(&tree, 7, JobMark(10), "").is_none());
    }
}
