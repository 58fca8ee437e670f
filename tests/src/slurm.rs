//! Debian's Slurm on the nodes of a local cluster. Its daemons run in the cluster's namespaces, and end with them.

use crate::faults::NetworkNamespace;
use crate::{Cluster, ssi_binary, wait_until};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// munged, slurmctld on node 1, and a slurmd with two CPUs on each of three nodes.
pub struct Slurm<'a> {
    cluster: &'a Cluster,
    network: NetworkNamespace,
    /// Shell commands that set up the environment.
    prelude: String,
    /// The cgroups that hold each slurmd and all that it creates.
    cgroups: Vec<PathBuf>,
}

/// The controllers of cgroup v1 that Slurm uses.
const CONTROLLERS: [&str; 5] = ["freezer", "cpuset", "cpuacct", "memory", "devices"];
const PLAIN: &str = "ProctrackType=proctrack/linuxproc\nSelectTypeParameters=CR_CPU";
const WITH_CGROUPS: &str =
    "ProctrackType=proctrack/cgroup\nTaskPlugin=task/cgroup\nJobAcctGatherType=jobacct_gather/cgroup
SelectTypeParameters=CR_CPU_Memory\nDefMemPerCPU=400";
const CGROUP_CONF: &str = "CgroupPlugin=cgroup/v1\nConstrainCores=yes\nConstrainRAMSpace=yes\nConstrainSwapSpace=yes\nConstrainDevices=yes";

/// A new cgroup's path below this process's own, in each hierarchy; `None` without cgroup v1.
fn new_cgroups(name: &str) -> Option<Vec<PathBuf>> {
    let own = std::fs::read_to_string("/proc/self/cgroup").ok()?;
    let path = |controller: &str| {
        let mut lines = own.lines().filter_map(|line| line.split_once(':')?.1.split_once(":/"));
        let (_, path) = lines.find(|(names, _)| names.split(',').any(|name| name == controller))?;
        Some(Path::new("/sys/fs/cgroup").join(controller).join(path).join(name))
    };
    CONTROLLERS.into_iter().map(path).collect()
}

/// A shell command that runs its arguments in new namespaces, in which `cgroups` are the roots of their hierarchies.
fn enter(cgroups: &[PathBuf]) -> String {
    let (mut outside, mut inside) = (String::new(), String::new());
    for (controller, group) in CONTROLLERS.iter().zip(cgroups) {
        let group = group.display();
        outside += &format!("mkdir {group}; ");
        if *controller == "cpuset" {
            outside += &format!("cp {group}/../cpuset.cpus {group}/../cpuset.mems {group}; ");
        }
        outside += &format!("echo $$ > {group}/cgroup.procs; ");
        inside += &format!("mount --bind {group} /sys/fs/cgroup/{controller}; ");
    }
    format!("set -e; {outside}unshare --cgroup --mount sh -ec '{inside}exec \"$@\"' sh")
}

impl<'a> Slurm<'a> {
    /// Starts Slurm from the packages that xtask has unpacked. The error names what is missing.
    pub fn start(cluster: &'a Cluster) -> Result<Slurm<'a>, &'static str> {
        Slurm::start_in(cluster, Default::default())
    }

    /// Like [`Slurm::start`], with Slurm's cgroup plugins.
    pub fn with_cgroups(cluster: &'a Cluster) -> Result<Slurm<'a>, &'static str> {
        let of_node = |k| new_cgroups(&format!("ssi-test-slurm-{}-{k}", cluster.local_pid()));
        let cgroups: Option<Vec<_>> = (1..=3).map(of_node).collect();
        Slurm::start_in(
            cluster,
            cgroups.ok_or("skipped: Slurm's cgroups are tested with cgroup v1")?.concat(),
        )
    }

    fn start_in(cluster: &'a Cluster, cgroups: Vec<PathBuf>) -> Result<Slurm<'a>, &'static str> {
        let plugins = if cgroups.is_empty() { PLAIN } else { WITH_CGROUPS };
        let ssi = ssi_binary();
        let usr = crate::unpacked("slurm/usr");
        if !usr.exists() || !rustix::process::geteuid().is_root() {
            return Err("skipped: Slurm needs root, and the packages that `cargo xtask test --long` unpacks");
        }
        let dir = cluster.dir.join("slurm");
        std::fs::create_dir(&dir).expect("a directory for Slurm");
        std::os::unix::fs::symlink(&ssi, dir.join("ssirun")).expect("a link to ssi");
        // Its cgroup plugins recognise this daemon by its name.
        std::os::unix::fs::symlink(usr.join("sbin/slurmstepd-wlm"), dir.join("slurmstepd")).expect("a link");
        let (usr, dir) = (usr.display(), dir.display());
        let lib = format!("{usr}/lib/{}-linux-gnu", std::env::consts::ARCH);
        let prelude = format!(
            "cd {dir}; export SLURM_CONF={dir}/slurm.conf PATH={dir}:{usr}/bin:{usr}/sbin:$PATH \\
             LD_LIBRARY_PATH={lib}:{lib}/slurm-wlm SSI_DIR={}\n",
            cluster.dir.display()
        );
        let controller = format!(
            "{prelude}set -e; cat > slurm.conf <<END
ClusterName=test
SlurmctldHost=$(uname -n | cut -d. -f1)(10.77.0.1)
AuthInfo=socket={dir}/munge.sock
PluginDir={lib}/slurm-wlm
StateSaveLocation={dir}/state
SlurmdSpoolDir={dir}/%n
SlurmctldPidFile={dir}/controller.pid
SlurmdPidFile={dir}/%n.pid
SlurmctldLogFile={dir}/controller.log
SlurmdLogFile={dir}/%n.log
MailProg=/bin/true
SelectType=select/cons_tres
{plugins}
SchedulerParameters=batch_sched_delay=0
SlurmdParameters=config_overrides
NodeName=node[1-3] NodeAddr=10.77.0.[1-3] CPUs=2 RealMemory=1000
PartitionName=all Nodes=ALL Default=YES
END
            echo '{CGROUP_CONF}' > cgroup.conf
            mungekey --keyfile=key
            munged --force --key-file={dir}/key --socket={dir}/munge.sock --pid-file={dir}/munge.pid \\
                --log-file={dir}/munge.log --seed-file={dir}/seed
            slurmctld-wlm"
        );
        let network = cluster.network(1);
        cluster.inside_ok(Some(&network), &controller);
        let slurm = Slurm { cluster, network, prelude, cgroups };
        for k in 1..=3 {
            let enter =
                slurm.cgroups.chunks(CONTROLLERS.len()).nth(k as usize - 1).map(enter).unwrap_or_default();
            let slurmd = format!("{enter} slurmd-wlm -N node{k} -d {dir}/slurmstepd");
            cluster.inside_ok(Some(&cluster.network(k)), &format!("{}{slurmd}", slurm.prelude));
        }
        wait_until("Slurm's nodes are idle", Duration::from_secs(60), || {
            slurm.ok("sinfo -h -o '%D %t'") == "3 idle"
        });
        Ok(slurm)
    }

    /// A shell script on the host of node 1, with Slurm's commands and `ssirun`.
    pub fn command(&self, script: &str) -> Command {
        let mut command = self.cluster.inside(Some(&self.network));
        command.args(["bash", "-c", &format!("{}{script}", self.prelude)]);
        command
    }

    /// Runs a script that must succeed, and returns its output.
    pub fn ok(&self, script: &str) -> String {
        let ran = crate::run(self.command(script));
        assert_eq!(ran.code, 0, "{script}\n{}{}", ran.out, ran.err);
        ran.out.trim().to_owned()
    }
}

impl Drop for Slurm<'_> {
    /// Ends the processes in the cgroups that were made for Slurm, and removes those.
    fn drop(&mut self) {
        for group in self.cgroups.iter().map(|group| group.display()) {
            let script = format!(
                "for _ in $(seq 200); do [ -d {group} ] || break
                 find {group} -name freezer.state -exec sh -c 'echo THAWED > $0' {{}} \\;
                 find {group} -name cgroup.procs -exec cat {{}} + | grep -vx 0 | xargs -r kill -KILL
                 find {group} -depth -type d -exec rmdir {{}} + || sleep 0.05; done"
            );
            self.cluster.inside_sh(None, &script);
        }
    }
}
