//! Debian's Slurm on the nodes of a local cluster. Its daemons run in the cluster's namespaces, and end with them.

use crate::faults::NetworkNamespace;
use crate::{Cluster, ssi_binary, wait_until};
use std::process::Command;
use std::time::Duration;

/// munged, slurmctld on node 1, and a slurmd with two CPUs on each of three nodes.
pub struct Slurm<'a> {
    cluster: &'a Cluster,
    network: NetworkNamespace,
    /// Shell commands that set up the environment.
    prelude: String,
}

impl<'a> Slurm<'a> {
    /// Starts Slurm from the packages that xtask has unpacked. The error names what is missing.
    pub fn start(cluster: &'a Cluster) -> Result<Slurm<'a>, &'static str> {
        let ssi = ssi_binary();
        let usr = ssi.ancestors().nth(2).expect("ssi is in target/PROFILE").join("slurm/usr");
        if !usr.exists() || !rustix::process::geteuid().is_root() {
            return Err("skipped: Slurm needs root, and the packages that `cargo xtask test --long` unpacks");
        }
        let dir = cluster.dir.join("slurm");
        std::fs::create_dir(&dir).expect("a directory for Slurm");
        std::os::unix::fs::symlink(&ssi, dir.join("ssirun")).expect("a link to ssi");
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
ProctrackType=proctrack/linuxproc
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerParameters=batch_sched_delay=0
SlurmdParameters=config_overrides
NodeName=node[1-3] NodeAddr=10.77.0.[1-3] CPUs=2
PartitionName=all Nodes=ALL Default=YES
END
            mungekey --keyfile=key
            munged --force --key-file={dir}/key --socket={dir}/munge.sock --pid-file={dir}/munge.pid \\
                --log-file={dir}/munge.log --seed-file={dir}/seed
            slurmctld-wlm"
        );
        let network = cluster.network(1);
        cluster.inside_ok(Some(&network), &controller);
        for k in 1..=3 {
            cluster.inside_ok(
                Some(&cluster.network(k)),
                &format!("{prelude}slurmd-wlm -N node{k} -d {usr}/sbin/slurmstepd-wlm"),
            );
        }
        let slurm = Slurm { cluster, network, prelude };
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
