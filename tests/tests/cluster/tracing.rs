//! Debuggers show the same for a remote process as for a local one. On host processes outside every node view, they keep working
//! through any cluster fault.

use ssi_tests::{Cluster, cluster, run, wait_until};
use std::io::{BufRead, BufReader, Lines, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

const WAIT_LIMIT: Duration = Duration::from_secs(30);

/// A program with a variable to inspect, which writes a word in a loop.
const TALKER: &str = r#"
#include <stdio.h>
#include <fcntl.h>
#include <unistd.h>
int answer = 4242;
int spoken(int times) { write(1, "spoken", 6); usleep(10000); return times + 1; }
int main(void) { int times = 0; printf("%d\n", getpid()); fflush(stdout); dup2(open("/dev/null", 1), 1); while (answer) times = spoken(times); return times; }
"#;

fn has_debuggers() -> bool {
    let found = ["strace", "gdb"].map(|tool| Path::new("/usr/bin").join(tool).exists()) == [true; 2];
    if !found {
        println!("skipped: strace or gdb is not there");
    }
    found
}

#[test]
fn debuggers_tell_of_a_process_elsewhere_what_they_tell_here() {
    let cluster = cluster!(2);
    if !has_debuggers() {
        return;
    }
    std::fs::write(cluster.dir.join("talker.c"), TALKER).unwrap();
    cluster.ok(1, &format!("gcc -g -O0 -o /ssi/talker {}", cluster.dir.join("talker.c").display()));
    let mut talker = cluster.command(2, &["/ssi/talker"]).stdout(Stdio::piped()).spawn().unwrap();
    let pid = BufReader::new(talker.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    for node in [1, 2] {
        let gdb = "-ex 'print answer' -ex 'break spoken' -ex continue -ex backtrace -ex 'print $_exitcode'";
        let out = cluster.ok(node, &format!("gdb -q -batch -p {pid} {gdb} 2>&1"));
        for text in ["$1 = 4242", "Breakpoint 1, spoken (times=", "in main () at", "$2 = void"] {
            assert!(out.contains(text), "{text}: {out}");
        }
        let write = format!("timeout 100 strace -e trace=write -p {pid} 2>&1 | grep -m 1 -o 'write(1, .*'");
        let write = cluster.ok(node, &write);
        assert!(write.starts_with("write(1, \"spoken\", 6)") && write.ends_with("= 6"), "{write}");
        let core = format!(
            "cd /ssi && gcore -o core-{node} {pid} > /dev/null 2>&1 && gdb -q -batch talker core-{node}.{pid} -ex 'print answer' 2>&1"
        );
        let out = cluster.ok(node, &core);
        assert!(out.contains("$1 = 4242"), "{out}");
        assert_eq!(cluster.ok(1, &format!("awk '/^TracerPid/ {{print $2}}' /proc/{pid}/status")), "0");
    }
    cluster.ok(1, &format!("kill {pid}"));
    assert!(!talker.wait().unwrap().success());
}

/// A host process that is driven line by line.
struct HostProcess {
    child: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl HostProcess {
    fn start(command: &[&str]) -> HostProcess {
        let mut command_line = Command::new(command[0]);
        command_line.args(&command[1..]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command_line.spawn().unwrap();
        let (input, output) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
        HostProcess { child, input, output: BufReader::new(output).lines() }
    }

    fn ask(&mut self, line: &str) -> String {
        writeln!(self.input, "{line}").unwrap();
        self.output.next().unwrap().unwrap()
    }

    fn end(mut self) {
        drop(self.input);
        assert!(self.child.wait().unwrap().success());
    }
}

#[test]
fn what_is_outside_of_the_views_notices_nothing() {
    if ssi_tests::cannot_run().is_some() || !has_debuggers() {
        return;
    }
    let mut traced = HostProcess::start(&["sh"]);
    let mut container = HostProcess::start(&["unshare", "-Upfr", "--mount-proc", "sh"]);
    let dir = tempfile::tempdir().unwrap();
    let (trace, pid) = (dir.path().join("trace"), traced.child.id().to_string());
    let mut strace = Command::new("strace");
    strace.args(["-qq", "-e", "trace=write", "-p", &pid, "-o"]).arg(&trace);
    let mut strace = strace.spawn().unwrap();
    let tracer = format!("TracerPid:\t{}", strace.id());
    let is_traced = || std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap().contains(&tracer);
    wait_until("it is traced", WAIT_LIMIT, is_traced);
    let mut all_is_well = |when: &str| {
        assert_eq!(traced.ask(&format!("echo {when}")), when);
        let written = format!("write(1, \"{when}\\n\"");
        wait_until(when, WAIT_LIMIT, || std::fs::read_to_string(&trace).unwrap().contains(&written));
        // The container sees only its own processes, with its own pids.
        let own = "set -- /proc/[0-9]*; sleep 100 & kill $!; wait $!; echo $? $$ $#; unset x";
        assert_eq!(container.ask(own), "143 1 1", "{when}");
        if when.starts_with("without") {
            let mut gdb = Command::new("gdb");
            gdb.args(["-nx", "-q", "-batch", "-p", &container.child.id().to_string(), "-ex", "info proc"]);
            let out = run(gdb);
            assert!(out.out.contains(&format!("process {}", container.child.id())), "{when}: {out:?}");
        }
    };
    all_is_well("before");
    let cluster = Cluster::start(2, &[]);
    all_is_well("beside");
    for (daemon, when) in [("ssid", "without-ssid"), ("ssid-data", "without-ssid-data")] {
        let paused_supervisor = cluster.unkept(1);
        cluster.process(1, daemon).into_iter().for_each(ssi_tests::kill);
        all_is_well(when);
        drop(paused_supervisor);
    }
    cluster.kill_node(2);
    all_is_well("without-a-node");
    drop(cluster);
    all_is_well("after");
    assert!(is_traced() && strace.try_wait().unwrap().is_none());
    container.end();
    traced.end();
    strace.wait().unwrap();
}
