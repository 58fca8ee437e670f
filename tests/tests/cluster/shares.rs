//! Shares, as libnfs sees them from outside the cluster. `cargo xtask test-shares` uses Linux's own client.

mod gateway_mode;
mod leases;
mod servers;
mod trees;

use crate::files::restart_daemon;
use crate::services::addresses::{CLIENT, is_possible};
use crate::services::{await_state, refused};
use rustix::process::Signal;
use serde_json::{Value, json};
use ssi_tests::faults::signal;
use ssi_tests::nfs::{Workstation, provide_server};
use ssi_tests::{Cluster, cannot_run, time_limit, wait_until};
use std::time::Duration;

const SERVICE: &str = "nfs-10.77.0.100";
const PLACE: &str = "--address 10.77.0.100/24 --clients 10.77.0.200";

/// A cluster with the directory /ssi/lab, and a client.
fn start(nodes: u32) -> Option<(Cluster, Workstation)> {
    let Some(install) = provide_server().filter(|_| cannot_run().is_none() && is_possible()) else {
        println!(
            "skipped: needs a cluster with addresses, and nfs-ganesha, which `cargo xtask test` unpacks"
        );
        return None;
    };
    let cluster = Cluster::start(nodes, &[]);
    cluster.ok(1, &format!("onall {install} || exit; ssi fs status --wait; mkdir -m 777 /ssi/lab"));
    let client = Workstation::start(&cluster, &cluster.plug_in(CLIENT));
    Some((cluster, client))
}

/// A node that serves /ssi/lab, in which `script` has run, and a client that also has the class `Session`.
fn serve(script: &str, lease: u32) -> Option<(Cluster, Workstation)> {
    let (cluster, mut client) = start(1)?;
    cluster
        .ok(1, &format!("set -e; cd /ssi/lab; {script}; ssi share add lab /ssi/lab {PLACE} --lease {lease}"));
    await_sessions(&cluster, &mut client);
    Some((cluster, client))
}

/// Waits until the server lets files be opened, and gives the client the class `Session`.
fn await_sessions(cluster: &Cluster, client: &mut Workstation) {
    await_that("the grace period ends", || {
        cluster.ok(1, &format!("ssi service logs {SERVICE}")).contains("has ended")
    });
    client.run(include_str!("../../src/nfs/session.py"));
}

fn await_that(what: &str, condition: impl FnMut() -> bool) {
    wait_until(what, time_limit(Duration::from_secs(30)), condition);
}

/// Whether a job on node 1 gets a lock on one byte of /ssi/lab/f.
fn job_can_lock(cluster: &Cluster, byte: u32) -> bool {
    let code = format!("from fcntl import *; lockf(open('/ssi/lab/f', 'a'), LOCK_EX | LOCK_NB, 1, {byte})");
    let ran = cluster.on(1, &["/usr/bin/python3", "-Sc", &code]);
    assert!(ran.code == 0 || ran.err.contains("BlockingIOError"), "{ran:?}");
    ran.code == 0
}

/// Starts a job on node 1 that keeps a lock on one byte of /ssi/lab/f. Returns its pid.
fn job_locks(cluster: &Cluster, byte: u32) -> String {
    let hold = format!(
        "import fcntl, os, signal; f = open('/ssi/lab/f', 'a'); fcntl.lockf(f, fcntl.LOCK_EX, 1, {byte}); \
         print(os.getpid(), flush=True); signal.pause()"
    );
    cluster.ok(1, &format!("setsid -f /usr/bin/python3 -Sc \"{hold}\" 2>&1 < /dev/null | head -n 1"))
}

#[test]
fn a_client_has_only_the_rights_that_its_share_and_the_files_give() {
    let Some((cluster, mut client)) = start(1) else { return };
    cluster.ok(
        1,
        &format!(
            r#"set -e; cd /ssi; echo secret > outside; odd='/ssi/a "b"; }} #%é\'; mkdir "$odd"; echo odd > "$odd/f"
            cd lab; ln -s .. up; ln -s ../outside link; mkdir mounted
            mount -t tmpfs tmpfs mounted; touch mounted/hidden
            echo private > private; echo listed > listed; mkdir closed; echo inner > closed/f
            chown 1001:1001 private listed closed; chmod go= private listed closed
            setfacl -m u:1002:rX listed closed; echo x > setgid; chmod 2777 setgid
            ssi share add lab /ssi/lab {PLACE} --lease 120
            ssi share add backup /ssi/lab {PLACE} --read-only --no-root-squash
            ssi share add drop /ssi/lab {PLACE} --all-squash 1005:1006
            ssi share add odd "$odd" --address 10.77.0.100/24 --clients 10.77.0.201,10.1.0.0/16"#
        ),
    );
    client.run("def at(name, *ids): return Mount('10.77.0.100:/' + name, *ids)");
    for (code, expected) in [
        ("at('lab').read('/private')", "ACCESS"),
        ("at('lab', 1001).read('/private')", "private"),
        ("at('backup').read('/private')", "private"),
        ("at('backup').write('/new', b'x')", "ROFS"),
        ("at('lab').write('/root', b'x'); at('drop', 1001).write('/dropped', b'x')", "None"),
        ("at('lab', 1002).read('/listed')", "listed"),
        ("at('lab', 1002).read('/closed/f')", "inner"),
        ("at('lab', 1002).open('/listed')", "ACCESS"),
        // The mode shows the ACL's mask in the place of the group's rights.
        ("at('lab', 1003, 1001).read('/listed')", "ACCESS"),
        ("at('lab', 1003, 1001).read('/closed/f')", "ACCESS"),
        ("Raw(at('backup')).call('/up/outside')", "SYMLINK"),
        ("Raw(at('backup')).read('/link', 0, 4)", "INVAL"),
        ("Raw(at('backup')).call('/../outside')", "NOENT"),
        ("Raw(at('backup')).read('/../backup/listed', 0, 4)", "b'list'"),
        ("at('backup').list('/mounted')", ""),
        ("at('').list('/')", "backup drop lab"),
        ("at('odd')", "NOENT"),
    ] {
        assert_eq!(client.ask(code), expected, "{code}");
    }
    assert_eq!(cluster.ok(1, "cd /ssi/lab; stat -c %u:%g root dropped"), "65534:65534\n1005:1006");
    client.run("m = at('lab', 1002); m.call('truncate', '/setgid', c_uint64(0)); m.call('link', '/setgid', '/second')");
    assert_eq!(cluster.ok(1, "stat -c %a /ssi/lab/second"), "777");
    if cluster.ok(1, "cat /proc/sys/fs/protected_hardlinks") == "1" {
        assert_eq!(client.ask("m.call('link', '/private', '/mine')"), "PERM");
    }
    let mut other = Workstation::start(&cluster, &cluster.plug_in(CLIENT + 1));
    assert_eq!(other.ask("Mount('10.77.0.100:/lab')"), "NOENT");
    assert_eq!(other.ask("Mount('10.77.0.100:/odd').read('/f')"), "odd");
}

#[test]
fn the_commands_name_what_is_wrong_and_a_new_directory_is_served() {
    let Some((cluster, mut client)) = start(2) else { return };
    let added = cluster.ok(1, &format!("ln -s lab /ssi/link; ssi share add lab /ssi/lab {PLACE} --lease 11"));
    assert_eq!(added, "10.77.0.100:/lab is running on node1");
    let as_user = "setpriv --reuid 1001 --regid 1001 --clear-groups";
    for (script, message) in [
        ("ssi share add b /ssi/lab --address 10.77.0.100/24".into(), "--clients"),
        (format!("ssi share add lab /ssi/lab {PLACE}"), "share lab exists"),
        (format!("ssi share add 'a;b' /ssi/lab {PLACE}"), "letters, digits"),
        (format!("ssi share add b /ssi/lab {PLACE} --lease 2"), "rely on its lease"),
        (format!("ssi share add b /ssi/lab {PLACE} --lease 9"), "the lease is raised to 10 s"),
        (format!("ssi share add b /etc {PLACE}"), "begins with /ssi"),
        (format!("ssi share add b /ssi/link {PLACE}"), "symbolic link"),
        (format!("{as_user} ssi share remove lab"), "only root"),
        (format!("ssi service remove {SERVICE}"), "ssi share remove"),
    ] {
        refused(&cluster, &script, message);
    }
    let listed = cluster.ok(1, &format!("mv /ssi/lab /ssi/away; {as_user} ssi share list --json"));
    let listed: Value = serde_json::from_str(&listed).unwrap();
    assert_eq!(
        json!(["state", "node", "clients"].map(|key| &listed[0][key])),
        json!(["missing", "node1", ["10.77.0.200"]])
    );
    assert!(cluster.sh(1, "ssi doctor").out.contains("the directory /ssi/lab of share lab is missing"));
    crate::monitor::Monitor::start(&cluster).await_metric("ssi_share_state{", "state=\"missing\"", 1.0);

    // A client of the first server would give the second a whole grace period.
    let log = || cluster.ok(1, &format!("ssi service logs {SERVICE}"));
    await_that("the server starts again", || log().contains("is not a directory"));
    await_that("the share is closed", || client.ask("Mount('10.77.0.100:/lab')") == "NOENT");
    cluster.ok(1, "mkdir -p /ssi/lab/new");
    // Each mount before the restart would leave a client, which the next server has to read and to wait for.
    await_that("the server starts once more", || log().matches("so the server starts again").count() == 2);
    await_that("the new directory is served", || client.ask("Mount('10.77.0.100:/lab').list('/')") == "new");

    cluster.ok(1, "ssi share remove lab");
    let _own = cluster.network(2).enter(|| std::net::TcpListener::bind("0.0.0.0:2049").unwrap());
    refused(
        &cluster,
        &format!("ssi share add lab /ssi/lab {PLACE} --nodes 2"),
        "the host runs an NFS server",
    );
    assert_eq!(
        cluster.ok(1, &format!("ssi share add lab /ssi/lab {PLACE} --nodes 2,1 && ssi share remove lab")),
        added
    );
    cluster.ok(1, "onall mount --bind /dev/null /usr/bin/ganesha.nfsd");
    refused(&cluster, &format!("ssi share add lab /ssi/lab {PLACE}"), "install the packages nfs-ganesha and");
    assert_eq!(cluster.ok(1, "ssi service list --json"), "[]");
}

#[test]
fn quotas_the_trash_and_snapshots_work_and_a_lock_that_is_not_reclaimed_ends() {
    let Some((cluster, mut client)) = start(1) else { return };
    cluster.ok(
        1,
        &format!(
            "set -e; cd /ssi/lab; ssi fs config --trash 1h; ssi fs quota set --dir . --bytes 1M; echo old > g
            ssi fs snapshot create . monday; ssi share add lab /ssi/lab {PLACE} --lease 120"
        ),
    );
    client.run("m = Mount('10.77.0.100:/lab', 1001); m.call('unlink', '/g')");
    assert_eq!(client.ask("m.read('/.snapshots/monday/g')"), "old");
    client.run("Mount('10.77.0.100:/lab').open('/.snapshots/monday/g', os.O_RDONLY).lock(READ, 0, 1)");
    for (path, before, change) in [
        (
            "/.snapshots",
            "ssi fs snapshot create . a; ssi fs snapshot create . b",
            "ssi fs snapshot remove . a",
        ),
        ("/future", "touch -d 2100-01-01 future", "echo new > future; touch -d 2100-01-01 future"),
    ] {
        let seen = [before, change].map(|script| {
            cluster.ok(1, &format!("cd /ssi/lab; {script}"));
            client.ask(&format!("Raw(m).change('{path}')"))
        });
        assert_ne!(seen[0], seen[1], "{path}");
    }
    assert_eq!(cluster.ok(1, "ssi fs trash restore /ssi/lab/g > /dev/null && cat /ssi/lab/g"), "old");
    client.run("f = m.open('/f', os.O_RDWR | os.O_CREAT); f.lock(WRITE, 0, 1)");
    assert_eq!(client.ask("for n in range(64): Raw(m).write('/f', n << 19, bytes(1 << 19))"), "DQUOT");

    assert!(!job_can_lock(&cluster, 0));
    // Without the client's record the next server waits for nobody. It must also start under a full quota.
    cluster.ok(1, &format!("set -e; ssi share add past /ssi/lab/.snapshots/monday {PLACE}; ssi service stop {SERVICE}
            rmdir /ssi/.shares/*/reclaiming/*/; ssi fs quota set --dir /ssi --inodes 1; ssi service start {SERVICE}"));
    assert_eq!(client.ask("Mount('10.77.0.100:/past').read('/g')"), "old");
    let code = "from fcntl import *; lockf(open('/ssi/lab/f', 'r+'), LOCK_EX)";
    assert_eq!(
        cluster.ok(1, &format!("/usr/bin/python3 -Sc \"{code}\" && ls /ssi/.shares/*/reclaiming")),
        ""
    );
}

#[test]
fn a_client_and_a_job_do_not_disturb_each_other() {
    let Some((cluster, mut client)) = start(1) else { return };
    cluster.ok(1, &format!("cd /ssi/lab; mkfifo fifo; ssi share add lab /ssi/lab {PLACE} --lease 120"));
    cluster.ok(1, "setsid -f sh -c 'echo piped > /ssi/lab/fifo' > /dev/null 2>&1 < /dev/null");
    client.run("m = Mount('10.77.0.100:/lab', 1001); m.write('/run', b'#!/bin/true'); m.call('chmod', '/run', 0o755)");
    await_that("the server has closed the program", || cluster.sh(1, "/ssi/lab/run").code == 0);

    let mut listings = Vec::new();
    std::thread::scope(|scope| {
        let job = scope
            .spawn(|| cluster.ok(1, "cd /ssi/lab; for _ in $(seq 8); do touch $(seq 30); rm [1-9]*; done"));
        while !job.is_finished() || listings.is_empty() {
            listings.push(client.ask("m.list('/')"));
        }
    });
    assert!(listings.iter().all(|names| names == "DELAY" || names.ends_with("fifo run")), "{listings:?}");
    assert_eq!(cluster.ok(1, "cat /ssi/lab/fifo"), "piped");
}

#[test]
fn handles_changes_and_locks_outlive_the_server_and_its_node() {
    let Some((cluster, mut client)) = start(3) else { return };
    cluster.ok(1, &format!("ssi share add lab /ssi/lab {PLACE} --nodes 3,2 --lease 120"));
    client.run("m = Mount('10.77.0.100:/lab', 1001); m.write('/f', b'client'); m.list('/'); m.read('/f')");
    assert_eq!(cluster.ok(1, "cd /ssi/lab; cat f; echo ' job' >> f; touch g"), "client");
    assert_eq!(client.ask("m.read('/f'), m.list('/')"), "('client job', 'f g')");

    job_locks(&cluster, 9);
    assert_eq!(client.ask("Mount('10.77.0.100:/lab', 1001).open('/f').lock(READ, 9, 1)"), "DENIED");
    client.run("f = m.open('/f'); f.lock(WRITE, 0, 2)");
    restart_daemon(&cluster, 3, "ssid-data");
    client.run("f.lock(UNLOCK, 1, 1)");
    assert_eq!([0, 1].map(|byte| job_can_lock(&cluster, byte)), [false, true]);

    cluster.ok(1, "cd /ssi/lab; mkdir s; ssi fs quota set --dir . && ssi fs snapshot create . monday");
    client.run("old = [Raw(m).handle('/.snapshots' + path) for path in ['/monday/g', '/monday/s', '']]");
    client.run("m.call('mkdir', '/d'); m.call('mkdir', '/d/e'); m.call('rename', '/d/e', '/d/last')");
    client.run("n = Mount('10.77.0.100:/lab', 1001); n.open('/t', os.O_WRONLY | os.O_CREAT)");
    client.run("Raw(n).write('/t', 0, bytes(50000))");
    client.run("n.call('utimes', '/t', struct.pack('4q', 7, 0, 7, 0))");
    cluster.kill_node(3);
    await_state(&cluster, 1, SERVICE, "running", &[2]);
    assert_eq!(client.ask("m = Mount('10.77.0.100:/lab'); f.size_through(m), m.list('/d')"), "(11, 'last')");
    assert_eq!(cluster.ok(1, "stat -c %Y /ssi/lab/t"), "7");
    client.run("for handle in old: Raw(m).call('/', handle)");
    assert!(!job_can_lock(&cluster, 0));

    // A second end, during the grace period.
    let old = cluster.process(2, "ganesha.nfsd");
    signal(&old, Signal::TERM);
    await_that("a new server runs", || {
        cluster.process(2, "ganesha.nfsd").iter().any(|pid| !old.contains(pid))
    });
    await_that("it serves", || client.ask("f.size_through(Mount('10.77.0.100:/lab'))") == "11");
    assert!(!job_can_lock(&cluster, 0));
    cluster.ok(1, "ssi share remove lab");
    assert!(job_can_lock(&cluster, 0));
}
