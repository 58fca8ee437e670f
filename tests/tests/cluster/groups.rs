//! Process groups over several nodes: unmodified programs, signalled as one group from anywhere, each member once.

use ssi_tests::running::wait_count;
use ssi_tests::{Cluster, CommandOutput, cluster, wait_until};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

const WAIT_LIMIT: Duration = Duration::from_secs(20);

/// A group member and its child. Each appends its name to `ready`, and to `got` for every signal. The signal is a real-time one,
/// which the kernel never merges.
const MEMBER: &str = r#"
import os, signal, sys
directory, name = sys.argv[1:]
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGRTMIN + 1})
if os.fork() == 0: name += "-child"
def write(file):
    with open(os.path.join(directory, file), "a") as lines: lines.write(name + "\n")
write("ready")
while True:
    signal.sigwait({signal.SIGRTMIN + 1})
    write("got")
"#;

fn lines(directory: &Path, file: &str) -> Vec<String> {
    let text = std::fs::read_to_string(directory.join(file)).unwrap_or_default();
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    lines.sort();
    lines
}

/// Checks that every member got the signal exactly `times` times. A late duplicate shows in the next round.
fn each_got(directory: &Path, members: &[&str], times: usize) {
    let expected: Vec<&str> = members.iter().flat_map(|name| std::iter::repeat_n(*name, times)).collect();
    wait_until("everybody got it", WAIT_LIMIT, || lines(directory, "got").len() >= expected.len());
    assert_eq!(lines(directory, "got"), expected);
}

/// A bash with job control on node 1, driven line by line.
struct Shell {
    child: Child,
    out: BufReader<std::process::ChildStdout>,
}

impl Shell {
    fn start(cluster: &Cluster) -> Shell {
        let mut command = cluster.command(1, &["bash"]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let out = BufReader::new(child.stdout.take().unwrap());
        let mut shell = Shell { child, out };
        // Without a terminal, job control must be enabled explicitly.
        assert_eq!(shell.ask("set -m; echo ready"), "ready");
        shell
    }

    /// Runs a line that prints one line.
    fn ask(&mut self, line: &str) -> String {
        writeln!(self.child.stdin.as_mut().unwrap(), "{line}").unwrap();
        let mut answer = String::new();
        self.out.read_line(&mut answer).unwrap();
        answer.trim_end().to_owned()
    }

    fn end(mut self) {
        drop(self.child.stdin.take());
        self.child.wait().unwrap();
    }
}

#[test]
fn a_pipeline_over_three_nodes_is_signalled_as_one_group() {
    if ssi_tests::skips_under_nice() {
        return;
    }
    let cluster = cluster!(3);
    let place = tempfile::tempdir().unwrap();
    let directory = place.path();
    std::fs::write(directory.join("member"), MEMBER).unwrap();
    let member = |name: &str| format!("/usr/bin/python3 {0}/member {0} {name}", directory.display());
    let mut shell = Shell::start(&cluster);
    let pipeline =
        format!("{} </dev/null | onnode 2 {} | onnode 3 {} &", member("one"), member("two"), member("three"));
    let group = shell.ask(&format!("{pipeline} jobs -p"));
    let members = ["one", "one-child", "three", "three-child", "two", "two-child"];
    wait_until("all are there", WAIT_LIMIT, || lines(directory, "ready") == members);
    assert_eq!(shell.ask("kill -RTMIN+1 %1; echo $?"), "0");
    each_got(directory, &members, 1);
    for (times, node) in [(2, 2), (3, 3), (4, 1)] {
        cluster.ok(node, &format!("kill -RTMIN+1 -- -{group}"));
        each_got(directory, &members, times);
    }
    // Signal by process name (to the matches' groups), and by group id.
    for (times, by_name) in [(5, "killall -g -s 35 python3"), (6, &format!("pkill --signal 35 -g {group}"))] {
        cluster.ok(2, by_name);
        each_got(directory, &members, times);
    }
    if rustix::process::geteuid().is_root() {
        let refused =
            cluster.sh(2, &format!("setpriv --reuid 61001 --clear-groups bash -c 'kill -0 -- -{group}'"));
        assert!(refused.code == 1 && refused.err.contains("not permitted"), "{refused:?}");
    }
    // renice also reaches the whole group.
    assert_eq!(
        cluster
            .ok(2, &format!("renice -n 7 -g {group} >/dev/null; ps -eo ni,args | grep '[/]member' | wc -l")),
        "6"
    );
    let nice = "ps -eo ni,args | grep '[/]member' | awk '{print $1}' | sort | uniq -c";
    assert_eq!(cluster.ok(3, nice).split_whitespace().last(), Some("7"));
    assert_eq!(shell.ask("kill -KILL %1; wait; echo ended"), "ended");
    wait_until("nobody is left", WAIT_LIMIT, || cluster.sh(2, &format!("kill -0 -- -{group}")).code != 0);
    shell.end();
}

#[test]
fn a_member_signals_its_own_group_and_a_session_of_its_own_is_left_out() {
    let cluster = cluster!(3);
    let place = tempfile::tempdir().unwrap();
    let directory = place.path();
    std::fs::write(directory.join("member"), MEMBER).unwrap();
    let member = |name: &str| format!("/usr/bin/python3 {0}/member {0} {name}", directory.display());
    let signal = "/usr/bin/python3 -c 'import os, signal as s; s.pthread_sigmask(s.SIG_BLOCK, {s.SIGRTMIN + 1}); os.kill(0, s.SIGRTMIN + 1)'";
    // Without job control, all commands are in the script's process group.
    let script = format!(
        "trap : RTMIN+1; {} & onnode 2 {} & onnode 3 {} & onnode 2 setsid {} & own=$!
         until [ \"$(cat {}/ready 2>/dev/null | wc -l)\" = 8 ]; do read -t 0.05 <> <(:); done
         {signal}; onnode 2 {signal}; onnode 3 {signal}; echo $own; while :; do wait; done",
        member("one"),
        member("two"),
        member("three"),
        member("apart"),
        directory.display()
    );
    let mut child = cluster.command(1, &["bash", "-c", &script]).stdout(Stdio::piped()).spawn().unwrap();
    let own = BufReader::new(child.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    let members = ["one", "one-child", "three", "three-child", "two", "two-child"];
    each_got(directory, &members, 3);
    // The group that `setsid` created on node 2 is found by its id, which is a pid of node 1.
    cluster.ok(1, &format!("kill -RTMIN+1 -- -{own}"));
    wait_until("both of it got it", WAIT_LIMIT, || lines(directory, "got").len() == 20);
    assert_eq!(lines(directory, "got")[..2], ["apart", "apart-child"]);
    child.kill().unwrap();
    child.wait().unwrap();
}

#[test]
fn everybody_is_everybody_on_all_nodes_whom_the_caller_may_signal() {
    let cluster = cluster!(2);
    if !rustix::process::geteuid().is_root() {
        println!("skipped: other users need root");
        return;
    }
    let place = tempfile::tempdir().unwrap();
    let directory = place.path();
    std::fs::write(directory.join("member"), MEMBER).unwrap();
    for path in [directory.to_owned(), directory.join("got"), directory.join("ready")] {
        let _ = std::fs::File::options().create(true).append(true).open(&path);
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o777);
        std::fs::set_permissions(&path, mode).unwrap();
    }
    let member = |name: &str| format!("/usr/bin/python3 {0}/member {0} {name}", directory.display());
    let user = "setpriv --reuid 61001 --regid 61001 --clear-groups";
    let mut shell = Shell::start(&cluster);
    // The group has one remote member, one local member, and one of another user. With job control each inherits the shell's input,
    // which onnode would consume.
    let far = format!(
        "{user} onnode 2 {} </dev/null & {user} {} & {} &",
        member("far"),
        member("near"),
        member("root")
    );
    shell.ask(&format!("{far} echo started"));
    let all = ["far", "far-child", "near", "near-child", "root", "root-child"];
    wait_until("all are there", WAIT_LIMIT, || lines(directory, "ready") == all);
    for (times, node) in [(1, 1), (2, 2)] {
        let CommandOutput { code, err, .. } = cluster.sh(node, &format!("{user} bash -c 'kill -RTMIN+1 -1'"));
        assert_eq!((code, err.as_str()), (0, ""));
        each_got(directory, &all[..4], times);
    }
    assert_eq!(shell.ask("kill -KILL %1 %2 %3; wait; echo ended"), "ended");
    shell.end();
}

/// The surviving processes stay one job even if the job's leader was on the dead node.
#[test]
fn what_a_dead_node_leaves_of_a_job_is_still_one_job() {
    let cluster = cluster!(3);
    let mut shell = Shell::start(&cluster);
    for job in ["onnode 3 sleep 1001 | onnode 2 sleep 1001", "onnode 2 sleep 1002 | onnode 3 sleep 1002"] {
        assert_ne!(shell.ask(&format!("{job} & echo $!")), "");
    }
    wait_count(&cluster, "sleep 100[12]", 4);
    cluster.kill_node(3);
    cluster.wait_state(1, 3, "DOWN", WAIT_LIMIT);
    wait_count(&cluster, "sleep 100[12]", 2);
    for job in ["%1", "%2"] {
        assert_eq!(
            shell.ask(&format!("kill -STOP {job}; kill -CONT {job}; kill {job} && echo sent")),
            "sent"
        );
        assert_eq!(shell.ask(&format!("wait {job}; echo ended")), "ended");
    }
    wait_count(&cluster, "sleep 100[12]", 0);
    shell.end();
}

#[test]
fn a_group_whose_command_begins_or_has_just_ended_is_there() {
    let cluster = cluster!(2);
    let begins = "set -m; for i in $(seq 40); do onnode 2 sleep 1047 & kill %% || echo failed; wait $!; done 2>&1 | grep -c failed";
    assert_eq!(cluster.sh(1, begins).out, "0\n");
    // The group's leader has exited but is not reaped yet.
    let left = r#"
import os, signal, subprocess, time
for number in range(5):
    child = subprocess.Popen(["onnode", "2", "sh", "-c", "sleep 1048 & exit"], preexec_fn=os.setpgrp)
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
    os.killpg(child.pid, signal.SIGKILL)
    child.wait()
"#;
    let script = cluster.dir.join("left");
    std::fs::write(&script, left).unwrap();
    cluster.ok(1, &format!("python3 {}", script.display()));
    wait_count(&cluster, "sleep 1048", 0);
}
