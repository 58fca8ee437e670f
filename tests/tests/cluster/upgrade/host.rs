//! A machine with its own installed packages, in the place of a local cluster's node. It ends with that cluster.

use ssi_tests::faults::NetworkNamespace;
use ssi_tests::{Cluster, CommandOutput, quoted, run, unpacked, wait_until};
use std::time::Duration;

pub const WAIT_LIMIT: Duration = Duration::from_secs(60);

pub struct Host<'a> {
    pub number: u32,
    cluster: &'a Cluster,
    network: NetworkNamespace,
    /// The pid, within the cluster, of the process that keeps the mount namespace.
    holder: String,
}

impl<'a> Host<'a> {
    /// Ends the node, and takes over its network and its emptied state directory.
    pub fn replace_node(cluster: &'a Cluster, number: u32) -> Self {
        let (network, pids) = (cluster.network(number), cluster.pids(number));
        cluster.kill_node(number);
        wait_until("the node has ended", WAIT_LIMIT, || {
            pids.iter().all(|pid| std::fs::read_link(format!("/proc/{pid}/exe")).is_err())
        });
        pm::cgroup::sweep(&cluster.node_dir(number));
        // The private /run also keeps the package's scripts away from the real systemd.
        let script = r#"rm -r "$1"; mount -t tmpfs -o mode=755 run /run; mkdir /run/layers; cd /run/layers
            lay() { mkdir $1 $1.work; mount -t overlay -o lowerdir=$3$2,upperdir=$1,workdir=$1.work overlay $2; }
            ln -s "$2" ganesha; lay usr /usr ganesha:; lay etc /etc; lay dpkg /var/lib/dpkg
            sleep infinity > /dev/null 2>&1 & echo $!"#;
        let mut command = cluster.inside(None);
        command.args(["unshare", "--mount", "sh", "-ec", script, "sh"]);
        command.args([cluster.node_dir(number), unpacked("ganesha/usr")]);
        let made = run(command);
        assert_eq!(made.code, 0, "{made:?}");
        Host { number, cluster, network, holder: made.out.trim().into() }
    }

    /// Runs a script on the host, where `ssi` is the installed program.
    pub fn sh(&self, script: &str) -> CommandOutput {
        let mut command = self.cluster.inside(Some(&self.network));
        command.args([
            "nsenter",
            "--mount",
            "--target",
            &self.holder,
            "bash",
            "-eo",
            "pipefail",
            "-c",
            script,
        ]);
        command.env("SSI_DIR", self.cluster.node_dir(self.number));
        run(command)
    }

    #[track_caller]
    pub fn ok(&self, script: &str) -> String {
        let ran = self.sh(script);
        assert_eq!(ran.code, 0, "on host {}: {script}\n{}{}", self.number, ran.out, ran.err);
        ran.out.trim_end().into()
    }

    /// Runs a script in /ssi of the node view.
    #[track_caller]
    pub fn in_view(&self, script: &str) -> String {
        self.ok(&format!(
            "ssi shell -- env -u SSI_DIR bash -eo pipefail -c {}",
            quoted(format!("cd /ssi; {script}"))
        ))
    }

    #[track_caller]
    pub fn json(&self, command: &str) -> serde_json::Value {
        serde_json::from_str(&self.ok(&format!("{command} --json"))).unwrap()
    }

    /// Triggers and the log would write outside the private directories.
    pub fn install(&self, package: &str) {
        self.ok(&format!("dpkg --no-triggers --log=/dev/null --install {}", quoted(package)));
    }

    /// Does what `ssi.service` does.
    pub fn start(&self) {
        self.ok(r#"setsid -f ssi node start --dir "$SSI_DIR" >> "$SSI_DIR/keeper.log" 2>&1"#);
        wait_until("the node serves", WAIT_LIMIT, || self.sh("ssi shell -- ls /ssi").code == 0);
    }

    /// The version of the program that the node's process of this name runs.
    pub fn version_of(&self, name: &str) -> String {
        use std::os::unix::process::CommandExt;
        let pid = self.cluster.process(self.number, name)[0];
        let mut command = std::process::Command::new(format!("/proc/{pid}/exe"));
        command.arg0("ssi").arg("--version");
        run(command).out.trim().into()
    }
}
