//! Finding a service's server: behind start scripts, and by `--type`.

use super::{LIMIT, await_state, host_file, lines, pid, refused, show};
use ssi_tests::{Cluster, cluster, wait_until};

/// Notes its start and each stop signal in `NAME.events`. Its worker notes a signal that only the server should get.
const SERVER: &str = r#"
sub event { open my $file, ">>", "$ENV{SSI_SERVICE}.events"; print $file "@_\n" }
$SIG{$_} = sub { event "worker got $_[0]" } for qw(TERM INT QUIT);
my $worker = fork or do { sleep 1 while 1 };
$SIG{$_} = sub { event "got $_[0]"; kill KILL => $worker; waitpid $worker, 0; exit 0 } for qw(TERM INT QUIT);
event "ready";
sleep 1 while 1;
"#;

fn write(cluster: &Cluster, name: &str, text: &str) {
    std::fs::write(host_file(cluster, name), text).unwrap();
}

fn add(cluster: &Cluster, name: &str, rest: &str) {
    cluster.ok(1, &format!("ssi service add {name} --directory {} {rest}", cluster.dir.display()));
}

#[test]
fn the_stop_signal_reaches_a_server_behind_scripts_but_not_its_workers() {
    let cluster = cluster!(1);
    write(&cluster, "server.pl", SERVER);
    write(&cluster, "inner", "perl server.pl; true");
    write(&cluster, "outer", "sh inner; true");
    write(&cluster, "trapping", "trap exit TERM; perl server.pl; true");
    write(&cluster, "careful", "trap 'kill -INT $!; wait' TERM; perl server.pl & wait");
    write(&cluster, "wrapper.pl", "system 'sh', 'outer'");
    for (name, options, signal) in [
        ("two", "-- bash outer", "TERM"),
        ("int", "--stop-signal INT -- bash outer", "INT"),
        ("quit", "--stop-signal QUIT -- bash inner", "QUIT"),
        ("trapping", "--stop-timeout 4s -- bash trapping", "TERM"),
        ("careful", "-- bash careful", "INT"),
        ("program", "-- perl wrapper.pl", "TERM"),
    ] {
        let events = host_file(&cluster, &format!("{name}.events"));
        add(&cluster, name, options);
        wait_until("the server is ready", LIMIT, || !lines(&events).is_empty());
        let log = cluster.ok(1, &format!("ssi service stop {name}; ssi service logs {name}"));
        assert_eq!(lines(&events), ["ready".into(), format!("got {signal}")], "{name}: {log}");
        assert!(!log.contains("killing it"), "{log}");
    }
}

#[test]
fn a_script_that_outlives_the_stop_signal_leaves_no_server_to_be_killed() {
    let cluster = cluster!(1);
    write(&cluster, "server.pl", SERVER);
    write(&cluster, "loop", "while :; do perl server.pl; done");
    write(&cluster, "tidy", "trap 'sleep 0.3; echo tidied >> tidy.events; exit' INT; perl server.pl; true");
    write(&cluster, "switch", "/sbin/runuser -u root -- perl server.pl; true");
    write(&cluster, "library", "trap 'sleep 0.3; echo tidied >> sourced.events; exit' INT");
    write(&cluster, "sourced", ". ./library; while :; do perl server.pl; done");
    write(&cluster, "opaque", ". /dev/null; while :; do perl server.pl; done");
    let cases: [(_, _, &[&str]); 7] = [
        ("quit", "QUIT -- bash loop", &["ready", "got QUIT"]),
        ("int", "INT -- bash loop", &["ready", "got INT"]),
        ("inline", "INT -- bash -c 'until false; do perl server.pl; done'", &["ready", "got INT"]),
        ("sourced", "INT -- bash sourced", &["ready", "got INT", "tidied"]),
        // This cannot be told from a trap, so the script has half of the timeout.
        ("opaque", "INT --stop-timeout 4s -- bash opaque", &["ready", "got INT", "ready", "got INT"]),
        ("tidy", "INT -- bash tidy", &["ready", "got INT", "tidied"]),
        ("switch", "INT -- bash switch", &["ready", "got INT"]),
    ];
    let is_root = rustix::process::geteuid().is_root();
    for (name, options, expected) in cases.into_iter().filter(|case| is_root || case.0 != "switch") {
        let events = host_file(&cluster, &format!("{name}.events"));
        add(&cluster, name, &format!("--stop-signal {options}"));
        wait_until("the server is ready", LIMIT, || !lines(&events).is_empty());
        let log = cluster.ok(1, &format!("ssi service stop {name}; ssi service logs {name}"));
        assert_eq!(lines(&events), expected, "{name}: {log}");
        assert!(!log.contains("killing it"), "{log}");
    }
}

#[test]
fn a_typed_service_is_restarted_when_its_server_has_gone_though_a_helper_lives() {
    let cluster = cluster!(1);
    write(&cluster, "server", "sleep 7101 & trap 'exit 0' TERM; echo $$ > $SSI_SERVICE.pid; wait");
    // The first helper is older than the server, and the second stays its parent.
    write(&cluster, "forks", "sleep 7101 & sh server &");
    write(&cluster, "watched", "(sh server; exec sleep 7101) &");
    let server = |name: &str| lines(&host_file(&cluster, &format!("{name}.pid"))).concat();
    for (name, options) in [
        ("front", "--type foreground -- sh server"),
        ("forks", "--type forking --pid-file forks.pid -- sh forks"),
        ("watched", "--pid-file watched.pid -- sh watched"),
    ] {
        add(&cluster, name, options);
        let is_followed = || server(name) == pid(&cluster, name).to_string();
        wait_until("the server is the main process", LIMIT, is_followed);
        let first = server(name);
        cluster.ok(1, &format!("kill {first}"));
        wait_until("there is a new server", LIMIT, || server(name) != first && is_followed());
        assert_eq!(await_state(&cluster, 1, name, "running", &[1])["instances"][0]["restarts"], 1);
        cluster.ok(1, &format!("ssi service stop {name}; ! pgrep -xf 'sleep 7101'"));
    }
    let definition = &show(&cluster, 1, "forks")["definition"];
    assert_eq!([&definition["type"], &definition["pid-file"]], ["forking", "forks.pid"]);
    assert!(definition["param"].is_null());

    // Without a type, the helper takes over.
    add(&cluster, "plain", "-- sh server");
    wait_until("the server runs", LIMIT, || !server("plain").is_empty());
    cluster.ok(1, &format!("kill {}", server("plain")));
    let helper = cluster.ok(1, "pgrep -xf 'sleep 7101'");
    wait_until("the helper is the main process", LIMIT, || pid(&cluster, "plain").to_string() == helper);
}

#[test]
fn a_pid_file_must_be_fresh_and_name_a_process_of_the_service() {
    let cluster = cluster!(1);
    write(&cluster, "old.pid", "1\n");
    let start = format!("--directory {} --start-timeout 1s", cluster.dir.display());
    for (options, message) in [
        ("--type forking -- true", "give its pid-file too"),
        ("--type foreground --pid-file x -- true", "only a forking service"),
        ("--pid-file x --cron @daily -- true", "cannot be combined"),
        ("--type foreground --agent /bin/true", "cannot be combined"),
        ("--pid-file none.pid -- true", "left no server"),
        ("--pid-file old.pid -- sh -c 'sleep 999 &'", "has not been written since its start"),
        ("--pid-file init.pid -- sh -c 'echo 1 > init.pid; sleep 999 &'", "names no process of the service"),
        ("--pid-file /dev/zero -- sh -c 'sleep 999 &'", "not a regular file"),
    ] {
        refused(&cluster, &format!("ssi service add s {start} {options}"), message);
        cluster.sh(1, "ssi service remove s");
    }
}
