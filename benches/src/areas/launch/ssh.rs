//! `ssh` between the network namespaces of two nodes: the peer of `onnode`.

use crate::Error;
use crate::areas::cluster::number;
use crate::areas::own_path;
use ssi_tests::{Cluster, sleep_for};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const START_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs in a private mount namespace, so the host gets neither the `sshd` account nor `/run/sshd`. Its own `/etc/shadow` lets root
/// log in where that account is locked.
const SERVER: &str = r#"set -e
ssh-keygen -q -t ed25519 -N '' -f host_key
ssh-keygen -q -t ed25519 -N '' -f key
{ cat /etc/passwd; echo 'sshd:*:61004:61004::/:/bin/false'; } > passwd
mount --bind passwd /etc/passwd
echo 'root:*:1::::::' > shadow
mount --bind shadow /etc/shadow
mount -t tmpfs -o mode=755 tmpfs /run
mkdir /run/sshd
exec "$(command -v sshd)" -D -e -f /dev/null -h "$PWD/host_key" -o "AuthorizedKeysFile $PWD/key.pub" \
    -o 'ListenAddress 10.77.0.2' -o 'PidFile none' -o 'StrictModes no' -o 'PasswordAuthentication no' \
    -o 'Subsystem sftp internal-sftp'"#;

/// An sshd on node 2, and the keys with which node 1 logs in there.
pub struct SshSetup {
    dir: tempfile::TempDir,
    daemon: Child,
    /// A process in the network namespace of node 1.
    client: i32,
}

impl SshSetup {
    /// Why this machine cannot run the ssh benchmark, if it cannot.
    pub fn missing() -> Option<&'static str> {
        let has_sshd = ssi_tests::run(shell("command -v sshd")).code == 0;
        (!has_sshd || !rustix::process::geteuid().is_root())
            .then_some("it needs root and an sshd in PATH, which `cargo xtask bench launch` provides")
    }

    /// Starts the server, and waits until a login succeeds.
    pub fn start(cluster: &Cluster) -> Result<SshSetup, Error> {
        let dir = tempfile::tempdir()?;
        let keeper = |node| cluster.process(node, "ssi-keeper").first().copied().ok_or("no keeper");
        let (client, log) = (keeper(1)?, dir.path().join("log"));
        let mut command = in_network(keeper(2)?);
        command.args(["unshare", "--mount", "sh", "-c", SERVER]).current_dir(dir.path());
        let daemon = command.stdin(Stdio::null()).stderr(std::fs::File::create(&log)?).spawn()?;
        let mut ssh = SshSetup { dir, daemon, client };
        let deadline = Instant::now() + START_TIMEOUT;
        while let Err(error) = ssh.time() {
            if Instant::now() > deadline || ssh.daemon.try_wait()?.is_some() {
                return Err(format!("cannot log in: {error}\nsshd: {}", std::fs::read_to_string(log)?).into());
            }
            sleep_for(Duration::from_millis(100));
        }
        Ok(ssh)
    }

    /// The file of the client's private key.
    pub fn key(&self) -> std::path::PathBuf {
        self.dir.path().join("key")
    }

    /// The median time of `ssh HOST true`, in microseconds.
    pub fn time(&self) -> Result<f64, Error> {
        let mut command = in_network(self.client);
        command.args([&own_path()?, "probe", "time", "5", "ssh", "-F", "none", "-o", "BatchMode=yes"]);
        command.args(["-o", "StrictHostKeyChecking=no", "-o", "UserKnownHostsFile=known_hosts"]);
        command.args(["-i", "key", "10.77.0.2", "true"]).current_dir(self.dir.path());
        number(command)
    }
}

impl Drop for SshSetup {
    fn drop(&mut self) {
        let _ = self.daemon.kill();
        let _ = self.daemon.wait();
    }
}

fn shell(script: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", script]);
    command
}

/// The start of a command in the network namespace of process `pid`.
fn in_network(pid: i32) -> Command {
    let mut command = Command::new("nsenter");
    command.args(["-t", &pid.to_string(), "-n", "--"]);
    command
}
