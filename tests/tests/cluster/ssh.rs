//! Tests the manual's sshd configuration with OpenSSH. Each client starts its own sshd on a pipe, so nothing listens.

use ssi_tests::{Cluster, CommandOutput, cluster, run, ssi_binary};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

/// Sets up an account `tester` in the group `cluster`, invisible to the host, and a client that reaches it as `site`.
const SET_UP: &str = r#"
install -m 755 "$OPENSSH/usr/lib/openssh/sftp-server" "$SSI" .
install -d -o 61003 -g 61003 home
ssh-keygen -q -t ed25519 -N '' -f host_key
ssh-keygen -q -t ed25519 -N '' -f key
printf '%s\n' "tester:*:61003:61003::$PWD/home:/bin/bash" sshd:*:61004:61004::/:/bin/false > passwd
echo cluster:x:61003: > group
cat > sshd_config <<END
HostKey $PWD/host_key
AuthorizedKeysFile $PWD/key.pub
StrictModes no
SetEnv PATH=$PWD:/usr/bin:/bin
Subsystem sftp $PWD/sftp-server
$(for part in Session:session Auth:auth; do
    program=$OPENSSH/usr/lib/openssh/sshd-${part#*:}
    [ ! -e "$program" ] || echo "Sshd${part%:*}Path $program"
done)
$SETTING
END
cat > server <<END
set -e
mount --bind $PWD/passwd /etc/passwd
mount --bind $PWD/group /etc/group
mount -t tmpfs -o mode=755 tmpfs /run
mount -t tmpfs tmpfs /var/log
mkdir /run/sshd
LD_LIBRARY_PATH=$(echo "$OPENSSH"/usr/lib/*-linux-gnu) exec $OPENSSH/usr/sbin/sshd -i -f $PWD/sshd_config -E $PWD/log
END
echo "site $(cat host_key.pub)" > known_hosts
cat > config <<END
User tester
ProxyCommand unshare -m sh $PWD/server
IdentityFile $PWD/key
IdentityAgent none
UserKnownHostsFile $PWD/known_hosts
BatchMode yes
END
"#;

struct SshSetup(TempDir);

impl SshSetup {
    fn new(cluster: &Cluster, node: u32, openssh: &Path) -> SshSetup {
        let manual = include_str!("../../../docs/install.md");
        let setting = manual[manual.find("Match Group").unwrap()..].split("```").next().unwrap();
        let setting = setting.replace("/var/lib/ssi", cluster.node_dir(node).to_str().unwrap());
        let site = SshSetup(tempfile::tempdir().unwrap());
        for directory in [site.0.path(), &cluster.dir] {
            std::fs::set_permissions(directory, PermissionsExt::from_mode(0o755)).unwrap();
        }
        let mut set_up = site.shell(SET_UP);
        set_up.env("OPENSSH", openssh).env("SSI", ssi_binary()).env("SETTING", setting);
        site.checked(run(set_up));
        // Make the test account visible in the node view, because sftp-server and scp look up their user.
        cluster.ok(
            node,
            &format!(
                "mount --make-rprivate / && mount --bind {}/passwd /etc/passwd",
                site.0.path().display()
            ),
        );
        site
    }

    fn shell(&self, script: &str) -> Command {
        let mut command = Command::new("bash");
        command.args(["-ec", script]).current_dir(self.0.path());
        command
    }

    fn ok(&self, script: &str) -> String {
        self.checked(run(self.shell(script)))
    }

    #[track_caller]
    fn checked(&self, ran: CommandOutput) -> String {
        assert_eq!(ran.code, 0, "{ran:?}\n{:?}", std::fs::read_to_string(self.0.path().join("log")));
        ran.out.trim().to_owned()
    }
}

#[test]
fn logins_and_file_transfers_land_in_the_view() {
    let openssh = ssi_tests::unpacked("openssh");
    if !openssh.exists() || !rustix::process::geteuid().is_root() {
        return println!("skipped: sshd needs root, and the packages that `cargo xtask test` unpacks");
    }
    let cluster = cluster!(2);
    cluster.ok(1, "install -d -o 61003 /ssi/tester");
    let site = SshSetup::new(&cluster, 2, &openssh);

    let command = r#"ssh -F config site 'hostname; id -u; onnode 1 hostname; echo "a  b" ${PWD##*/}; exit 7' || echo $?"#;
    assert_eq!(site.ok(command), "node2\n61003\nnode1\na  b home\n7");
    let login = site.ok(
        r#"echo 'tty -s && shopt -q login_shell && echo "on $(onnode 1 hostname)"; exit' | ssh -F config -tt site"#,
    );
    assert!(login.contains("on node1"), "{login}");

    site.ok("mkdir tree; head -c 1000000 /dev/urandom > 'tree/a b'; cp 'tree/a b' data");
    for (name, there, back) in [
        ("scp", "scp -F config data site:/ssi/tester/scp", "scp -F config site:/ssi/tester/scp back"),
        ("old", "scp -O -F config data site:/ssi/tester/old", "scp -O -F config site:/ssi/tester/old back"),
        (
            "sftp",
            "echo put data /ssi/tester/sftp | sftp -F config -b - site",
            "echo get /ssi/tester/sftp back | sftp -F config -b - site",
        ),
        (
            "a b",
            "rsync -a -e 'ssh -F config' tree/ site:/ssi/tester/",
            "rsync -e 'ssh -F config' 'site:/ssi/tester/a b' back",
        ),
    ] {
        site.ok(&format!("{there}; {back}; cmp data back; rm back"));
        let (file, original) = (format!("'/ssi/tester/{name}'"), site.0.path().join("data"));
        assert_eq!(
            cluster.ok(1, &format!("cmp {} {file} && stat -c %u {file}", original.display())),
            "61003"
        );
    }
}
