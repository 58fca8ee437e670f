//! The README's local cluster, run by an ordinary user: everything in it works without root.
//!
//! Run as root, the tests first switch to such a user, in a private mount namespace where the FUSE device and the build are
//! accessible.

use rustix::process::geteuid;
use serde_json::Value;
use ssi_tests::running::{wait_count, wait_state};
use ssi_tests::terminal::{INTERRUPT, SUSPEND, Terminal};
use ssi_tests::{Cluster, cluster, quoted, run, ssi_binary, wait_until};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const WAIT_LIMIT: Duration = Duration::from_secs(20);
/// A uid that belongs to no account.
const USER: &str = "64206";
/// The environment variable that passes this crate's directory to the rerun test, as a path that the unprivileged user can access.
const SOURCE_VARIABLE: &str = "SSI_TEST_SOURCE";

/// Arguments: a scratch directory, the workspace, the build directory, this test binary, the test's name, the uid, and whether
/// the user gets subordinate ids. Exit code 99: the set-up is impossible here.
const BECOME: &str = r#"
set -e
mkdir -p "$1/source" "$1/built" "$1/home" "$1/dev"
# The clone may be closed to other users.
(cd "$2"; cp -R --parents capi/libssi/include tests/tests/cluster "$1/source")
(cd "$3"; cp --parents ssi ssi-quick libssi.so "$4" "$1/built")
chmod -R go+rX "$1"
if [ "$(stat -c %a /dev/fuse)" != 666 ]; then
    mount -t tmpfs -o mode=755 none "$1/dev" && mknod -m 666 "$1/dev/fuse" c 10 229 && mount --bind "$1/dev/fuse" /dev/fuse || exit 99
fi
rights='--inh-caps=-all --bounding-set=-all'
if [ "$7" = true ]; then
    rights=
    { cat /etc/passwd; echo "ssi-test:x:$6:$6::$1/home:/bin/sh"; } > "$1/passwd"
    echo "$6:300000:65536" > "$1/range"
    mount --bind "$1/passwd" /etc/passwd && mount --bind "$1/range" /etc/subuid && mount --bind "$1/range" /etc/subgid || exit 99
    command -v newuidmap newgidmap || exit 99
fi
chown "$6:$6" "$1/home" && cd "$1/home"
exec setpriv "--reuid=$6" "--regid=$6" --clear-groups $rights \
    env "HOME=$1/home" "TMPDIR=$1/home" "SSI_TEST_SOURCE=$1/source/tests" "$1/built/$4" --exact "ordinary::$5" --include-ignored --nocapture
"#;

#[test]
fn the_readmes_cluster_works_without_root() {
    if geteuid().is_root() {
        return rerun_unprivileged("the_readmes_cluster_works_without_root", false);
    }
    let cluster = cluster!(3);
    assert_eq!(
        cluster.ok(2, "id -u; touch /ssi/mine && stat -c %u /ssi/mine"),
        "0\n0",
        "he is shown as root"
    );
    nodes_and_transitions(&cluster);
    locks(&cluster);
    processes(&cluster);
    jobs(&cluster);
    programs(&cluster);
    assert_eq!(
        cluster.ok(1, "ssi service add a -- sleep 999 && ssi service remove a"),
        "a is running on node1"
    );
    a_fourth_machine(&cluster);
}

#[test]
fn ipc_joins_nodes_without_root() {
    if geteuid().is_root() {
        return rerun_unprivileged("ipc_joins_nodes_without_root", false);
    }
    let cluster = cluster!(2);
    assert_eq!(cluster.ok(1, "cd /ssi; mkfifo p; exec 3<>p; echo hi >&3; onnode 2 head -1 p 3>&-"), "hi");
    let agent = cluster.sh(1, "ssh-agent -a /ssi/agent onnode 2 ssh-add -l");
    assert!(agent.out.contains("no identities"), "{agent:?}");
    let removal = "id=$(ipcmk -Q | cut -d: -f2); onnode 2 ipcrm -q $id && ipcs -q | grep ^0x | wc -l";
    assert_eq!(cluster.ok(1, removal), "0");
}

#[test]
#[ignore = "long"]
fn a_process_moves_without_root() {
    if geteuid().is_root() {
        return rerun_unprivileged("a_process_moves_without_root", false);
    }
    crate::migration::belongings::tour_with_everything();
}

#[test]
fn a_process_comes_home_with_its_mapped_files_without_root() {
    if geteuid().is_root() {
        return rerun_unprivileged("a_process_comes_home_with_its_mapped_files_without_root", false);
    }
    crate::migration::belongings::tour_with_mappings();
}

/// Without cgroups, a node that has no lease freezes its processes by SIGSTOP.
#[test]
fn commands_go_on_after_a_freeze_without_root() {
    if geteuid().is_root() {
        return rerun_unprivileged("commands_go_on_after_a_freeze_without_root", false);
    }
    crate::outages::ride_out_a_cut_and_a_pause();
}

#[test]
fn a_selection_by_the_clusters_owner_finds_roots_jobs() {
    if geteuid().is_root() {
        return rerun_unprivileged("a_selection_by_the_clusters_owner_finds_roots_jobs", false);
    }
    let (cluster, own) = (cluster!(1), geteuid().as_raw());
    cluster.ok(1, "cd /ssi; ssi slurm sbatch -H --wrap true; ssi slurm sbatch -H --wrap true");
    let selections = [
        "slurm squeue -h --me".to_owned(),
        format!("slurm squeue -h -u {own}"),
        format!("slurm sacct -n -u {own}"),
    ];
    for line in selections {
        assert_eq!(ssi(&cluster, &line).lines().count(), 2, "{line}");
        assert_eq!(cluster.ok(1, &format!("ssi {line} | wc -l")), "2", "{line}");
    }
    assert_eq!(ssi(&cluster, &format!("slurm squeue -h -u {}", own + 1)), "");
    assert_eq!(
        cluster.ok(1, &format!("ssi pbs qselect -u {own}@host; ssi pbs qstat -u {own} | grep -c root")),
        "1.ssi\n2.ssi\n2"
    );
    assert_eq!(cluster.ok(1, &format!("ssi ps --user {own} --json | grep -c -m 1 root")), "1");

    cluster.ok(1, &format!("ssi slurm scancel -u {own} 1"));
    assert_eq!(ssi(&cluster, "slurm squeue -h -o %i").trim(), "2");
    ssi(&cluster, "slurm scancel --me");
    assert_eq!(ssi(&cluster, "slurm squeue -h"), "");
    cluster.ok(1, "cd /ssi; ssi slurm sbatch --wait --wrap true");
    assert!(ssi(&cluster, &format!("usage --jobs --user {own}")).contains("root"));
}

#[test]
fn a_refused_volume_leaves_the_stop_clean_without_root() {
    if geteuid().is_root() {
        return rerun_unprivileged("a_refused_volume_leaves_the_stop_clean_without_root", false);
    }
    let cluster = cluster!(1);
    assert_eq!(cluster.sh(1, "ssi volume mount missing /ssi/point").code, 1);
    assert_eq!(cluster.ok(1, "ls -A /run/ssi/volumes"), ".missing.lock");
    ssi(&cluster, "cluster stop");
    ssi(&cluster, "cluster down");
}

#[test]
fn a_limit_on_the_size_of_files_is_lifted_or_refused() {
    if geteuid().is_root() {
        return rerun_unprivileged("a_limit_on_the_size_of_files_is_lifted_or_refused", false);
    }
    let cluster = cluster!(2);
    let under_limit = |limit: &str, line: &str| {
        let mut command = Command::new("prlimit");
        command.arg(format!("--fsize={limit}")).arg(ssi_binary()).args(line.split(' '));
        command.env("SSI_DIR", &cluster.dir);
        run(command)
    };
    ssi(&cluster, "cluster stop");
    let first_node = format!("node start --dir {}", cluster.node_dir(1).display());
    for line in ["cluster start", "cluster up", &first_node] {
        let refused = under_limit("1000000", line);
        assert!(refused.code == 1 && refused.err.contains("limited to 1000000 bytes"), "{line}: {refused:?}");
    }

    let _down = crate::lifecycle::DownOnDrop(&cluster);
    let started = under_limit("1000000:unlimited", "cluster start");
    assert_eq!(started.code, 0, "{started:?}");
    cluster.ok(1, "dd if=/dev/zero of=/ssi/f bs=1M seek=8000 count=4 conv=fsync status=none");
    assert_eq!(cluster.ok(2, "stat -c %s /ssi/f"), (8004_u64 << 20).to_string());
}

#[test]
fn subordinate_ids_are_other_users() {
    if geteuid().is_root() {
        return rerun_unprivileged("subordinate_ids_are_other_users", true);
    }
    let cluster = cluster!(2);
    let is_rerun = std::env::var_os(SOURCE_VARIABLE).is_some();
    if !is_rerun
        && cluster.sh(1, &format!("grep -qE \"^($USER|{}):\" /etc/subuid", geteuid().as_raw())).code != 0
    {
        return println!("skipped: this user has no subordinate ids");
    }
    let other = "setpriv --reuid 1003 --regid 1004 --clear-groups";
    let setuid =
        "who=$(mktemp -d)/who; chmod 755 ${who%/*}; cp /usr/bin/id $who; chown 1005 $who; chmod 4755 $who";
    for place in ["", "onnode 2"] {
        assert_eq!(cluster.ok(1, &format!("{other} {place} sh -c 'id -u; id -g'")), "1003\n1004", "{place}");
        assert_eq!(
            cluster.ok(1, &format!("{setuid}; {other} {place} $who -u; rm -r ${{who%/*}}")),
            "1005",
            "{place}"
        );
        let kill = format!("sleep 1040 & {other} {place} env kill $!; echo $?; kill $!");
        assert_eq!(cluster.ok(1, &kill), "1", "he is not root: {place}");
    }
}

/// This crate's directory, or the copy of it that a rerun test can read.
pub fn sources() -> PathBuf {
    std::env::var_os(SOURCE_VARIABLE).map_or_else(|| env!("CARGO_MANIFEST_DIR").into(), PathBuf::from)
}

/// Reruns this test as an unprivileged user, with subordinate ids if `has_ids`.
fn rerun_unprivileged(test: &str, has_ids: bool) {
    let dir = tempfile::Builder::new().prefix("ssi-user").tempdir().unwrap();
    let own = std::env::current_exe().unwrap();
    let built = ssi_binary().parent().unwrap().to_owned();
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut unshare = Command::new("unshare");
    unshare.args(["-m", "--propagation", "private", "sh", "-c", BECOME, "sh"]).arg(dir.path());
    unshare.args([workspace, &built, own.strip_prefix(&built).unwrap()]).args([
        test,
        USER,
        &has_ids.to_string(),
    ]);
    let ran = run(unshare);
    if ran.code == 99 {
        println!("skipped: the FUSE device cannot be opened to a user here: {}", ran.err);
        return;
    }
    ran.out.lines().filter(|line| line.starts_with("skipped: ")).for_each(|line| println!("{line}"));
    assert!(ran.code == 0 && ran.out.contains("1 passed"), "{}{}", ran.out, ran.err);
}

#[track_caller]
fn ssi(cluster: &Cluster, line: &str) -> String {
    let mut ssi = cluster.ssi();
    ssi.args(line.split(' '));
    let ran = run(ssi);
    assert_eq!(ran.code, 0, "ssi {line}: {}{}", ran.out, ran.err);
    ran.out
}

fn nodes_and_transitions(cluster: &Cluster) {
    assert_eq!(cluster.ok(3, "cluster_name; clusternode_num; cluster_membership"), "local\n3\n1 2 3");
    ssi(cluster, "node drain 3");
    assert!(ssi(cluster, "nodes").contains("UP drained"));
    assert!(ssi(cluster, "transitions -n 100").contains("node3"));
    assert_ne!(cluster.ok(1, "fastnode"), "3");
    assert!(cluster.ok(1, "cluster_detailedtransition -w last").contains("DRAINED"));
    cluster.ok(2, "clusternode_setinfo 3 UP");
    assert!(!ssi(cluster, "nodes").contains("drained"));
    assert_eq!(cluster.ok(1, "onall clusternode_num | sort | tail -n 3 | grep -c ."), "3");
}

fn locks(cluster: &Cluster) {
    assert_eq!(cluster.ok(2, "ssi lock a ssi lock b echo both"), "both");
    cluster.ok(1, "ssi lock left");
    assert_eq!(cluster.on(2, &["ssi", "lock", "-n", "left", "true"]).code, 1);
    let rows: Value = serde_json::from_str(&cluster.ok(3, "ssi locks --json")).unwrap();
    assert_eq!((&rows[0]["name"], &rows[0]["node"]), (&"left".into(), &1.into()));
    assert_eq!(cluster.ok(3, "ssi locks --deadlocks"), "nobody waits in a circle");
    cluster.ok(1, "ssi lock -u left");
    cluster.ok(2, "ssi lock -n left true");
}

/// Parents, /proc, signals and pidfds work across nodes.
fn processes(cluster: &Cluster) {
    let family = r#"
        onnode 2 sh -c 'echo $PPID; exec sleep 1030' > /ssi/parent & pid=$!
        until [ "$(cat /proc/$pid/comm)" = sleep ]; do :; done
        test "$(cat /ssi/parent)" = $$ && echo "its parent is here"
        echo $(where_pid $pid) $(cat /proc/$pid/comm) $(awk '/^Uid/ {print $2}' /proc/$pid/status) $(readlink /proc/$pid/exe)
        onnode 3 kill $pid; wait $pid; echo $?
        ls -d /proc/$pid 2>/dev/null || onnode 2 sh -c 'exit 9'; echo $?"#;
    let exe = cluster.ok(1, "readlink -f $(command -v sleep)");
    assert_eq!(cluster.ok(1, family), format!("its parent is here\n2 sleep 0 {exe}\n143\n9"));
    let pidfd = r#"import os, select, signal, sys
handle = os.pidfd_open(int(sys.argv[1]))
early = select.select([handle], [], [], 0)[0]
signal.pidfd_send_signal(handle, signal.SIGTERM)
print(early, select.select([handle], [], [], 20)[0] == [handle])"#;
    let (one, other) = ("setsid sleep 1031 > /dev/null & echo $!", "/usr/bin/python3 -c");
    let pid = cluster.ok(2, one);
    assert_eq!(cluster.ok(1, &format!("{other} '{pidfd}' {pid}")), "[] True");
    assert_eq!(cluster.sh(3, &format!("kill -0 {pid}")).code, 1);
}

/// Terminal keys and job control reach a command on another node.
fn jobs(cluster: &Cluster) {
    let mut bash = Terminal::bash(cluster, 1);
    bash.line("onnode 3 sleep 1032");
    wait_state(cluster, "sleep 1032", "S");
    bash.keys(SUSPEND);
    assert_eq!(bash.prompt().1, 148);
    wait_state(cluster, "sleep 1032", "T");
    bash.line("fg");
    wait_state(cluster, "sleep 1032", "S");
    bash.keys(INTERRUPT);
    assert_eq!(bash.prompt().1, 130);
    wait_count(cluster, "sleep 1032", 0);
}

/// A C program with libssi, on the host and in a view.
fn programs(cluster: &Cluster) {
    let here = sources();
    let library = ssi_tests::libssi();
    let dir = tempfile::Builder::new().prefix("ssi-api").tempdir().unwrap();
    for name in ["libssi.so", "libssi.so.1"] {
        std::os::unix::fs::symlink(&library, dir.path().join(name)).unwrap();
    }
    let look = dir.path().join("look");
    let mut gcc = Command::new("gcc");
    gcc.arg("-I").arg(here.join("../capi/libssi/include")).arg(here.join("tests/cluster/cluster_api/look.c"));
    gcc.arg("-o").arg(&look).arg("-L").arg(dir.path()).arg("-lssi");
    let made = run(gcc);
    assert_eq!(made.code, 0, "{}", made.err);
    let mut on_the_host = Command::new(&look);
    on_the_host.env("SSI_DIR", &cluster.dir);
    for (number, mut command) in [(1, on_the_host), (2, cluster.command(2, &[&look]))] {
        command.env("LD_LIBRARY_PATH", dir.path());
        let ran = run(command);
        assert!(ran.out.starts_with(&format!("local {number} 255 ")), "{}{}", ran.out, ran.err);
    }
}

/// A fourth machine joins with a token, runs a command, and is removed.
fn a_fourth_machine(cluster: &Cluster) {
    let made: Value = serde_json::from_str(&ssi(cluster, "addnode --json")).unwrap();
    let network = cluster.plug_in(4);
    let join = format!(
        "{} --dir {} node join --token {} --address 10.77.0.4 --name node4",
        quoted(ssi_binary()),
        cluster.node_dir(4).display(),
        made["token"].as_str().unwrap()
    );
    cluster.inside_ok(Some(&network), &join);
    cluster.start_node(&network);
    cluster.wait_state(1, 4, "UP", WAIT_LIMIT);
    assert_eq!(cluster.ok(1, "onnode 4 hostname"), "node4");
    assert!(ssi(cluster, "addnode --list").contains("1/1"));
    ssi(cluster, "rmnode 4 --force");
    wait_until("node 4 is in no view any more", WAIT_LIMIT, || cluster.state(2, 4) == "unknown");
}
