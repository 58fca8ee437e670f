//! Ordinary users on a cluster that root has started have the same limits, visibility and privileges as on one machine.

use rustix::process::geteuid;
use serde_json::Value;
use ssi_tests::{Cluster, cluster, quoted, ssi_binary, wait_until};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

const WAIT_LIMIT: Duration = Duration::from_secs(30);
/// A uid that belongs to no account.
const USER: &str = "61003";
/// The command prefix that switches to that user.
const AS_USER: &str = "setpriv --reuid 61003 --regid 61003 --clear-groups";

/// True, with the reason printed, if the test must be skipped for lack of root.
fn has_one_user() -> bool {
    if !geteuid().is_root() {
        println!("skipped: other users need root");
    }
    !geteuid().is_root()
}

/// Forks until it has the expected number of children and forks have then failed for a second, and prints the number. The
/// children end with its input.
const GREEDY: &str = r#"
import os, signal, sys, time
# Who has become this user by itself is found within some seconds.
while sys.argv[1:] and f"/{os.getuid()}/" not in open("/proc/self/cgroup").read(): time.sleep(0.05)
children, refused, expected = [], None, int(sys.argv[1]) if sys.argv[1:] else 0
while refused is None or time.monotonic() < refused + (60 if len(children) < expected else 1):
    try:
        child = os.fork()
    except BlockingIOError:
        refused = refused or time.monotonic()
        time.sleep(0.01)
        continue
    if child == 0:
        signal.pause()
    children.append(child)
    refused = None
    if len(children) == 100: break
print(len(children), flush=True)
sys.stdin.read()
for child in children: os.kill(child, 9)
"#;

/// Runs `GREEDY` as the user on `node`, and returns it with its number of children: 0 if it could not even start. `at_least` is
/// given while the user has a limit.
fn greedy(cluster: &Cluster, node: u32, at_least: Option<u32>) -> (Child, u32) {
    let words: Vec<&str> = AS_USER.split(' ').collect();
    let start = ["onnode", &node.to_string(), "/usr/bin/python3", "-c", GREEDY].map(str::to_owned);
    let limited = at_least.map(|count| count.to_string());
    let words: Vec<String> = words.into_iter().map(str::to_owned).chain(start).chain(limited).collect();
    let mut child = cluster.command(1, &words).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let line = BufReader::new(child.stdout.take().unwrap()).lines().next();
    (child, line.map_or(0, |line| line.unwrap().parse().unwrap()))
}

fn end(mut child: Child) {
    drop(child.stdin.take());
    child.wait().unwrap();
}

#[test]
fn a_user_has_no_more_processes_than_the_cluster_lets_him() {
    const LIMIT: u32 = 40;
    let cluster = cluster!(2);
    let controllers = std::fs::read_to_string("/sys/fs/cgroup/cgroup.controllers").unwrap_or_default();
    let counts = controllers.contains("pids") || Path::new("/sys/fs/cgroup/pids/tasks").exists();
    if has_one_user() || !counts {
        println!("skipped: a limit of processes needs control groups");
        return;
    }
    let refused = cluster.sh(1, &format!("{AS_USER} ssi limit {USER} --processes 9"));
    assert!(refused.code == 1 && refused.err.contains("only root"), "{refused:?}");
    cluster.ok(1, &format!("ssi limit {USER} --processes {LIMIT}"));
    let limit = || {
        let told: Value = serde_json::from_str(&cluster.ok(2, "ssi limit --json")).unwrap();
        told[0].clone()
    };
    // Each node reserves a share of the user's process limit in advance, so that the first fork need not wait.
    wait_until("both nodes hold a share", WAIT_LIMIT, || {
        limit()["held"].as_object().is_some_and(|held| held.len() == 2)
    });
    // The script and its children count against the limit on any node, and so do the local commands that started them.
    let (first, there) = greedy(&cluster, 2, Some(LIMIT - 10));
    assert!((LIMIT - 10..LIMIT).contains(&there), "{there} on node 2 alone: {}", limit());
    let (second, here) = greedy(&cluster, 1, Some(0));
    assert!(there + here < LIMIT, "{there} and {here}: {}", limit());
    end(first);
    end(second);
    let (third, here) = greedy(&cluster, 1, Some(LIMIT - 10));
    assert!((LIMIT - 10..LIMIT).contains(&here), "{here} on node 1, when node 2 needs none: {}", limit());
    end(third);
    cluster.ok(2, &format!("ssi limit {USER} --processes none"));
    wait_until("he may have as many as he likes", WAIT_LIMIT, || {
        let (child, count) = greedy(&cluster, 1, None);
        end(child);
        count == 100
    });
    cluster.ok(2, &format!("ssi limit {USER} --processes {LIMIT}"));
    wait_until("there is a group again", WAIT_LIMIT, || limit()["held"]["1"].is_u64());
    let tree = pm::cgroup::CgroupTree::of(&cluster.node_dir(1));
    assert!(tree.users("pids").unwrap().exists());
    drop(cluster);
    let limited = pm::cgroup::CONTROLLERS.iter().filter_map(|controller| tree.users(controller).ok());
    for group in limited.chain(tree.freezable()) {
        assert!(!group.exists(), "{} is left", group.display());
    }
}

#[test]
fn a_setuid_program_is_what_it_is_on_every_node() {
    let cluster = cluster!(2);
    if has_one_user() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    std::fs::set_permissions(dir.path(), PermissionsExt::from_mode(0o755)).unwrap();
    let program = dir.path().join("who");
    std::fs::copy("/usr/bin/id", &program).unwrap();
    std::fs::set_permissions(&program, PermissionsExt::from_mode(0o4755)).unwrap();
    let who = program.display();
    for place in ["", "onnode 1", "onnode 2"] {
        let ids = cluster.ok(1, &format!("{AS_USER} {place} {who} -u; {AS_USER} {place} {who} -ru"));
        assert_eq!(ids, format!("0\n{USER}"), "{place}");
    }
}

#[test]
fn who_may_not_see_others_on_one_machine_sees_them_nowhere() {
    if has_one_user() || ssi_tests::cannot_run().is_some() {
        return;
    }
    // A host whose /proc shows each user only their own processes.
    let dir = tempfile::tempdir().unwrap();
    let wrapper = dir.path().join("ssi");
    let script = format!(
        "#!/bin/sh\nexec unshare -m sh -c 'mount -t proc -o hidepid=2 proc /proc && exec \"$0\" \"$@\"' {} \"$@\"\n",
        quoted(ssi_binary())
    );
    let mut file = std::fs::File::create(&wrapper).unwrap();
    file.write_all(script.as_bytes()).unwrap();
    drop(file);
    std::fs::set_permissions(&wrapper, PermissionsExt::from_mode(0o755)).unwrap();
    let cluster = Cluster::start_of(&wrapper, 2, &[]);
    let start = |node: u32, user: &str, name: &str| {
        let script = format!("echo; exec {user} bash -c 'exec -a {name} sleep 1000'");
        let mut child =
            cluster.command(node, &["bash", "-c", &script]).stdout(Stdio::piped()).spawn().unwrap();
        BufReader::new(child.stdout.take().unwrap()).lines().next();
        child
    };
    let children = [start(1, "", "roots-here"), start(2, "", "roots-there"), start(2, AS_USER, "own-there")];
    for lister in ["ps -eo args", "ssi ps"] {
        let names = format!("{lister} | grep -oE '(own|roots)-(here|there)' | sort | xargs");
        wait_until("root sees all", WAIT_LIMIT, || {
            cluster.ok(1, &names) == "own-there roots-here roots-there"
        });
        assert_eq!(cluster.ok(1, &format!("{AS_USER} bash -c \"{names}\"")), "own-there", "{lister}");
    }
    for mut child in children {
        child.kill().unwrap();
        child.wait().unwrap();
    }
}

/// Restrictions that execve(2) preserves must also apply on another node, or `onnode` would be an escape.
#[test]
fn nobody_shakes_off_on_another_node_what_he_was_denied_here() {
    if ssi_tests::skips_under_nice() {
        return;
    }
    let cluster = cluster!(2);
    assert_eq!(cluster.ok(1, "nice -n 5 onnode 2 nice"), "5");
    cluster.ok(
        1,
        "sh -c 'setpriv --pdeathsig KILL onnode 2 sleep 777 > /dev/null 2>&1 & \
         until grep -qs sleep /proc/$!/comm; do sleep 0.05; done'",
    );
    // The remote command dies with its parent.
    ssi_tests::running::wait_count(&cluster, "sleep 777", 0);
    if has_one_user() {
        return;
    }
    for denied in ["--nnp", "--bounding-set -chown,-setuid", "--nnp --reuid 61003 --clear-groups"] {
        let status = "grep -E 'NoNewPrivs|CapBnd' /proc/self/status";
        let [here, there] =
            ["", "onnode 2"].map(|node| cluster.ok(1, &format!("setpriv {denied} {node} {status}")));
        assert_eq!(there, here, "{denied}");
    }
}

/// Tries every way to run a command elsewhere or with changed rights, and every command that needs root.
#[test]
fn no_door_of_ours_makes_a_user_somebody_else() {
    let cluster = cluster!(2);
    if has_one_user() {
        return;
    }
    cluster.ok(1, "ssi node describe 2 class=big");
    let start =
        "sleep 1000 & onnode 2 sleep 1000 & until [ \"$(where_pid $!)\" = 2 ]; do :; done; echo $!; wait";
    let mut roots = cluster.command(1, &["bash", "-c", start]).stdout(Stdio::piped()).spawn().unwrap();
    let pid = BufReader::new(roots.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    let doors = [
        "onnode 1",
        "onnode 2",
        "onnode 2 onnode 1",
        "onnode -P 1",
        &format!("onnode -P {pid}"),
        "onall",
        "onclass big",
        "fast",
        "bash-ll -c",
        "ssirun -n 2",
        "ssi shell --node 2 --",
        "ssi view",
        "localview",
        "ssi cap --drop cluster",
        "ssi lock name",
    ];
    // Each command prints one line of `id`; `sort -u` merges them if they are equal.
    let told = cluster.ok(
        1,
        &format!(
            "for door in '{}'; do {AS_USER} $door id || echo $door fails; done | sort -u",
            doors.join("' '")
        ),
    );
    assert_eq!(told, cluster.ok(1, &format!("{AS_USER} id")));
    for refused in [
        "ssi node drain 2",
        "ssi node describe 2 class=small",
        "ssi node rename 2 other",
        "clusternode_setinfo 2 SHUTDOWN",
        "ssi addnode",
        "ssi addnode --list",
        "ssi rmnode --force 2",
        "ssi cluster timeouts --failure-timeout 1m",
        "ssi cluster voters 1",
        "ssi cluster watching 1",
        "ssi limit 0 --processes 1",
    ] {
        let ran = cluster.sh(1, &format!("{AS_USER} {refused}"));
        assert!(ran.code != 0 && ran.err.contains("only root"), "{refused}: {ran:?}");
    }
    roots.kill().unwrap();
    roots.wait().unwrap();
}
