//! Defining services: bad input, files, run levels, schedules, ordinary users and OpenSSI's commands.

use super::{LIMIT, await_state, host_file, lines, pid, refused, show};
use ssi_tests::{Cluster, cluster, wait_until};

fn write(cluster: &Cluster, name: &str, text: impl AsRef<[u8]>) -> String {
    let path = host_file(cluster, name);
    std::fs::write(&path, text).unwrap();
    path
}

#[test]
fn bad_input_is_refused_and_changes_nothing() {
    let cluster = cluster!(1);
    cluster.ok(1, "ssi service add db -- sleep 999 && ssi service add web --after db -- sleep 999");
    let before = cluster.ok(1, "ssi service list --json");
    for (arguments, message) in [
        ("add db -- true", "service db exists"),
        ("add '../x' -- true", "invalid name"),
        ("add x", "either a command or an agent"),
        ("add x -- nowhere", "there is no program nowhere in"),
        ("add x -- '/ssi/$(echo a)'", "/ssi/$(echo a) is not an executable file"),
        ("add x --directory /ssi/none -- true", "cannot enter the directory /ssi/none"),
        ("add x --directory here -- true", "must be an absolute path"),
        ("add x --user no-such-user -- true", "there is no such user"),
        ("add x --nodes 9 -- true", "node1 (1)"),
        ("add x --replicas 0 -- true", "replicas must be between"),
        ("add x --replicas 2 --everywhere -- true", "cannot be combined"),
        ("add x --after x -- true", "cycle: x after x"),
        ("add x --after y -- true", "y, which does not exist"),
        ("add x --cron '61 * * * *' -- true", "invalid schedule"),
        ("add x --stop-timeout soon -- true", "invalid stop-timeout \"soon\""),
        ("add x --env 'A B=1' -- true", "invalid variable"),
        ("add x --agent heartbeat:../x", "invalid agent"),
        ("add x -- echo $(seq 9000)", "the maximum is 16384"),
        ("remove db", "service web comes after db"),
        ("stop web none", "there is no service \"none\""),
        ("move db", "no other node can take it"),
        ("apply /dev/zero", "larger than 1 MiB"),
    ] {
        refused(&cluster, &format!("ssi service {arguments}"), message);
    }
    for (text, message) in [
        (&b""[..], "it has no services"),
        (b"command = 'true'", "belongs to no service"),
        (b"[x]\ncommand = 'true'\nreplica = 2", "line 3"),
        (b"[x\n", "line 1"),
        (b"\xff\xfe[\0x\0]\0", "not UTF-8"),
        (b"[x]\ncommand = \"a \\u0000\"", "NUL"),
        (b"[x]\ncommand = 'true'\n[db]\ncommand = 'true'\nafter = 'web'", "cycle: db after web after db"),
    ] {
        refused(&cluster, &format!("ssi service apply {}", write(&cluster, "bad.toml", text)), message);
    }
    refused(&cluster, "ssi runlevel night", "the levels are default");
    refused(&cluster, "ssi cap --drop migrate ssi service add x -- true", "ssi cap");
    assert_eq!(cluster.ok(1, "ssi service list --json"), before);
}

#[test]
fn applying_a_file_restarts_only_what_has_changed() {
    let cluster = cluster!(2);
    let apply = |port: u32, replicas: u32| {
        let text = format!(
            "\u{feff}# site\r\n[web]\r\ncommand = \"sh -c 'echo port $PORT; exec sleep 999'\"\r\nafter = [\"db\"]\r\n\
             env = {{ PORT = {port} }}\r\n\r\n[db]\r\ncommand = [\"sleep\", 999]\r\nnodes = [1, \"node2\"]\r\n\
             replicas = {replicas}\r\nstop-timeout = 5\r\n"
        );
        cluster.ok(1, &format!("ssi service apply {}", write(&cluster, "site.toml", text)));
        [pid(&cluster, "db"), pid(&cluster, "web")]
    };
    let first = apply(80, 1);
    assert_eq!(apply(80, 1), first);
    let second = apply(81, 2);
    assert!(second[0] == first[0] && second[1] != first[1], "{first:?} {second:?}");
    assert_eq!(show(&cluster, 1, "db")["running"], 2);
    assert!(cluster.ok(1, "ssi service logs web").contains("port 81"));
    assert_eq!(apply(81, 1), second);
    assert_eq!(show(&cluster, 1, "db")["running"], 1);
}

#[test]
fn the_run_level_selects_services_and_survives_a_restart_of_all_nodes() {
    let cluster = cluster!(3);
    cluster.ok(1, "ssi service add always --nodes 1 -- sleep 999 && ssi service add day --nodes 2 --level default -- sleep 999");
    let added = cluster.ok(1, "ssi service add backup --nodes 3 --level night,weekend -- sleep 999");
    assert_eq!(added, "backup is stopped: not in run level default");
    assert_eq!(
        cluster.ok(2, "ssi runlevel night"),
        "backup is running on node3\nday is stopped: not in run level night"
    );
    let networks = [1, 2, 3].map(|node| cluster.network(node));
    let life = cluster.life(1, 3);
    (1..=3).for_each(|node| cluster.kill_node(node));
    networks.iter().for_each(|network| cluster.start_node(network));
    wait_until("the services run again", LIMIT, || {
        [1, 3].iter().all(|node| cluster.process(*node, "sleep").len() == 1) && cluster.life(1, 3) > life
    });
    await_state(&cluster, 1, "backup", "running", &[3]);
    await_state(&cluster, 1, "day", "stopped", &[]);
    assert_eq!(cluster.ok(3, "ssi runlevel"), "night");
}

#[test]
fn a_scheduled_command_runs_once_per_due_time_on_some_node() {
    let cluster = cluster!(3);
    let file = host_file(&cluster, "runs");
    cluster.ok(1, &format!("ssi service add tick --cron '*/2 * * * * *' --nodes 1,2 -- bash -c 'echo $HOSTNAME $EPOCHSECONDS >> {file}'"));
    let runs_on = |node: &str| lines(&file).iter().filter(|line| line.starts_with(node)).count();
    wait_until("it runs on node 1", LIMIT, || runs_on("node1") >= 2);
    cluster.kill_node(1);
    wait_until("it runs on node 2", LIMIT, || runs_on("node2") >= 2);
    wait_until("the result is shown", LIMIT, || {
        show(&cluster, 2, "tick")["reason"]
            .as_str()
            .is_some_and(|why| why.ends_with("last run: it exited with code 0"))
    });
    // A run may start late, but there cannot be more runs than due times.
    let times: Vec<u64> = lines(&file).iter().map(|line| line[6..].parse().unwrap()).collect();
    assert!(times.len() as u64 <= (times[times.len() - 1] - times[0]) / 2 + 2, "{times:?}");
}

#[test]
fn a_skipped_run_is_shown() {
    let cluster = cluster!(1);
    let gate = host_file(&cluster, "gate");
    let script = format!("until [ -e {gate} ]; do sleep 0.1; done");
    cluster.ok(1, &format!("ssi service add slow --cron '* * * * * *' --no-wait -- sh -c '{script}'"));
    let says = |text| show(&cluster, 1, "slow")["reason"].as_str().is_some_and(|why| why.contains(text));
    wait_until("the run holds up the next", LIMIT, || says("was skipped, because this one goes on"));
    std::fs::write(&gate, "").unwrap();
    wait_until("the skip stays on record", LIMIT, || says("was skipped; last run"));
}

#[test]
fn ordinary_users_manage_their_own_services_once_allowed() {
    if !rustix::process::geteuid().is_root() {
        return println!("skipped: other users need root");
    }
    let cluster = cluster!(1);
    let user = "setpriv --reuid 61003 --regid 61004 --clear-groups ssi";
    cluster.ok(
        1,
        "ssi service add site --user nobody --env SECRET=word -- sh -c 'id -un >/dev/stdout; exec sleep 999'",
    );
    assert!(cluster.ok(1, "ssi service logs site").contains("\nnobody"));
    refused(&cluster, &format!("{user} service add own -- sleep 999"), "--allow-users true");
    refused(&cluster, &format!("{user} service config --allow-users true"), "only the administrator");
    assert_eq!(cluster.ok(1, "ssi service config --allow-users true"), "allow-users true");
    cluster.ok(1, &format!("{user} service add own --after site --check 'echo check $(id -u) >&2' -- sh -c 'echo $(id -u) $(id -G); exec sleep 999'"));
    let log = cluster.ok(1, &format!("{user} service logs own"));
    assert!(log.contains("\n61003 61004") && log.contains("\ncheck 61003"), "{log}");
    for arguments in [
        "service add x --user root -- true",
        "service add x --fenced -- true",
        "service add x --address 10.77.0.100/24 -- true",
        "service add x --level a -- true",
        "runlevel default",
    ] {
        refused(&cluster, &format!("{user} {arguments}"), "only the administrator");
    }
    for action in ["stop", "restart", "remove", "move", "logs"] {
        refused(&cluster, &format!("{user} service {action} site"), "belongs to another user");
    }
    assert!(!cluster.ok(1, &format!("{user} service show site --json")).contains("word"));
    cluster.ok(1, "cp /bin/sleep /ssi/hidden; ssi service add b -- /ssi/hidden 999; rm /ssi/hidden");
    assert!(
        cluster.sh(1, "ssi service restart b; ssi service show b").out.contains("cannot run /ssi/hidden")
    );
    assert!(!cluster.ok(1, &format!("{user} service show b --json")).contains("hidden"));
    cluster.ok(1, &format!("ssi service remove site && {user} service remove own"));
}

#[test]
fn spawndaemon_registers_and_keepalive_lists() {
    let cluster = cluster!(2);
    let file = write(&cluster, "sleeper", "# a daemon\r\n:/bin/sleep:999:5:root:root::::\r\n");
    let added = cluster.sh(1, &format!("spawndaemon -F 2 -B 1 -r {file}"));
    assert!(
        added.out == "sleep is running on node2\n" && added.err.contains("the GID is ignored"),
        "{added:?}"
    );
    assert_eq!(show(&cluster, 1, "sleep")["definition"]["stop-timeout"], "5s");
    assert!(
        cluster.ok(1, "keepalive").contains("sleep  running")
            && cluster.ok(1, "spawndaemon -L").contains("node2")
    );
    refused(&cluster, &format!("spawndaemon -r {}", write(&cluster, "bad", "sleep 9")), "expected one line");
    refused(&cluster, "spawndaemon -k -d /opt/sleep", "runs \"/bin/sleep\"");
    assert_eq!(cluster.ok(1, "spawndaemon -k -d /bin/sleep && keepalive --json"), "[]");
}

#[test]
fn a_full_table_of_services_is_stopped_and_removed_at_once() {
    let cluster = cluster!(3);
    let service = |n| format!("[s{n}]\nlevel = 'never'\ncommand = 'true {}'\n", "x".repeat(14_520));
    for half in [0..36, 36..72] {
        cluster.ok(
            2,
            &format!(
                "ssi service apply {}",
                write(&cluster, "half.toml", half.map(service).collect::<String>())
            ),
        );
    }
    refused(&cluster, "ssi service add more -- true $(seq 999)", "at most 1024 KiB of definitions");
    cluster.ok(2, "ssi service stop $(seq -f s%g 0 71) && ssi service remove $(seq -f s%g 0 71)");
    assert_eq!(cluster.ok(3, "ssi service list --json"), "[]");
}

#[test]
fn a_run_level_starts_only_after_the_previous_one_has_stopped() {
    let cluster = cluster!(1);
    let file = host_file(&cluster, "events");
    cluster.ok(1, &format!("ssi service add db --level default -- sh -c 'trap \"sleep 1; echo saved >> {file}; exit\" TERM; sleep 999 & wait'"));
    cluster.ok(
        1,
        &format!("ssi service add backup --level night -- sh -c 'echo copied >> {file}; exec sleep 999'"),
    );
    refused(&cluster, "ssi service start backup", "is not in run level default");
    cluster.ok(1, "ssi runlevel night");
    wait_until("both have written", LIMIT, || lines(&file).len() == 2);
    assert_eq!(lines(&file), ["saved", "copied"]);
}
