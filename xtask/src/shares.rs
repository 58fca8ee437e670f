//! `cargo xtask test-shares`: Linux's NFS client, in a virtual machine, uses a share of a local cluster through faults.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::cluster::Cluster;
use crate::error::Error;
use crate::run::Cmd;
use crate::setup::{self, Prerequisites};
use crate::summary::TestSummary;
use crate::vm::{GuestScript, MachineConfig, quoted};
use crate::{apt, paths, sys, verbs};

const TITLE: &str = "vm an NFS client copies a tree and holds a lock through faults";
const TIMEOUT: Duration = Duration::from_secs(1_800);
/// Those of a cluster of machines.
const TIMEOUTS: [&str; 2] = ["--lease=3s", "--failure-timeout=15s"];
/// Waits for the client's lock, and records what the file holds when it gets it.
const RIVAL: &str = "import fcntl; file = open('/ssi/lab/locked', 'r+'); fcntl.lockf(file, fcntl.LOCK_EX); \
                     open('/ssi/lab/rival', 'w').write(file.read())";

/// Unpacks nfs-ganesha, whose installation would start it. Returns a tree that can be laid over `/usr`.
pub fn unpack_server() -> Result<PathBuf, Error> {
    let (directory, index) = (paths::target()?.join("ganesha"), apt::AptIndex::Host);
    apt::staged(&directory, |stage, tree| {
        index.download(&index.with_dependencies(&["nfs-ganesha", "nfs-ganesha-vfs"])?, stage)?;
        apt::unpack(stage, tree)?;
        Cmd::new(["sh", "-c", "[ ! -d lib ] || cp -a lib usr"]).directory(tree).checked().map(drop)
    })?;
    Ok(directory.join("usr"))
}

/// Runs `cargo xtask test-shares`.
pub fn command() -> Result<(), Error> {
    test()?.conclude()
}

/// Counts as one test, which is skipped if a prerequisite is unavailable.
pub fn test() -> Result<TestSummary, Error> {
    verbs::test_with_disk(TITLE, "shares", |_, _| run())
}

fn run() -> Result<TestSummary, Error> {
    if !sys::is_root() || !Path::new("/dev/net/tun").exists() {
        return Err(Error::Missing("it needs root and /dev/net/tun".into()));
    }
    setup::packages_for(Prerequisites::Verbs).and_then(|()| setup::ready_for(Prerequisites::Shares))?;
    let (server, machine) = (unpack_server()?, MachineConfig::ready(0)?.uniprocessor());
    paths::build("build --workspace --bins --test cluster")?;
    // The client must be able to read what the jobs write.
    sys::set_umask(0o022);
    let directory = std::env::temp_dir().join(format!("ssi-shares-{}", std::process::id()));
    let cluster = Cluster::up_with(paths::built("ssi")?, directory.clone(), 3, &TIMEOUTS)?;
    let set_up = r#"onall mount -t overlay -o "lowerdir=$0:/usr" overlay /usr; ssi fs status --wait
        mkdir -m 777 /ssi/lab; touch /ssi/outside; ln -s /ssi/outside /ssi/lab/link
        ssi share add lab /ssi/lab --address 10.77.0.100/24 --clients 10.77.0.200 --nodes 3,2,1"#;
    cluster.run_on(1, &["sh", "-ec", set_up, &server.to_string_lossy()])?;
    let enter = ["nsenter".into(), format!("--net=/proc/{}/ns/net", cluster.pid()?)];
    Cmd::new(&enter)
        .args(["sh", "-ec", "ip tuntap add tap0 mode tap; ip link set tap0 master br0 up"])
        .checked()?;

    let line = format!(
        "exec /usr/bin/python3 -Su {} {}",
        quoted(paths::root().join("xtask/src/shares/guest.py")),
        quoted(machine.module_root())
    );
    let (mut faults, mut rival) = (Vec::new(), None);
    let reload = Cmd::new([
        paths::built("ssi")?.as_os_str(),
        OsStr::new("--dir"),
        directory.join("node2").as_os_str(),
    ]);
    let reload = reload.args(["node", "reload"]).timeout(TIMEOUT);
    let mut on_line = |_, line: &str| {
        println!("{line}");
        let Some(step) = line.strip_prefix("host: ") else { return };
        faults.push(match step {
            "contend" => cluster.start(1, &["/usr/bin/python3", "-c", RIVAL]).map(|job| rival = Some(job)),
            "kill" => cluster.kill_node(3),
            "reload" => reload.checked().map(drop),
            _ => cluster.run_on(1, &["ssi", "service", "move", "nfs-10.77.0.100", "1"]).map(drop),
        });
        faults.push(cluster.run_on(1, &["touch", &format!("/ssi/lab/{step}.done")]).map(drop));
    };
    let script = GuestScript { title: TITLE.into(), line, timeout: TIMEOUT };
    let guest = machine.on_tap(&enter, "tap0").run(&[script], TIMEOUT, &mut on_line)?.remove(0);
    faults.into_iter().collect::<Result<(), _>>()?;
    if guest.code != Some(0) {
        return Ok(TestSummary::failure(TITLE, &guest.text));
    }
    cluster.run_on(2, &["sh", "-c", "cd /ssi/lab && md5sum --check --quiet sums"])?;
    Ok(TestSummary { passed: 1, ..TestSummary::default() })
}
