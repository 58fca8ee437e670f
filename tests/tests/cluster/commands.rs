//! The commands as OpenSSI's users know them, `ssi ps`, `ssi top`, and debuggers on another node's process.

use rustix::pty::OpenptFlags;
use rustix::termios::{Winsize, tcsetwinsize};
use serde_json::Value;
use ssi_tests::{Cluster, cluster, wait_until};
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::fd::OwnedFd;
use std::process::{Child, Stdio};
use std::time::Duration;

const WAIT_LIMIT: Duration = Duration::from_secs(30);

/// A process on node `k`, and its pid; ends with the test's cluster.
fn sleeper(cluster: &Cluster, k: u32, name: &str) -> (Child, u32) {
    let script = format!("echo $$; exec -a {name} sleep 1000");
    let mut child = cluster.command(k, &["bash", "-c", &script]).stdout(Stdio::piped()).spawn().unwrap();
    let line = BufReader::new(child.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    (child, line.parse().unwrap())
}

fn ps(cluster: &Cluster, options: &str) -> Vec<Value> {
    let out = cluster.sh(1, &format!("ssi ps --json {options}")).out;
    serde_json::from_str::<Value>(&out).unwrap_or_default().as_array().cloned().unwrap_or_default()
}

#[test]
fn a_command_goes_where_it_is_sent() {
    let cluster = cluster!(3);
    let (mut child, pid) = sleeper(&cluster, 3, "there");
    assert_eq!(cluster.ok(1, &format!("onnode -P {pid} hostname")), "node3");
    for name in ["where_pid", "node_pid"] {
        assert_eq!(cluster.ok(1, &format!("{name} {pid}")), "3");
    }
    assert_eq!(cluster.ok(1, "onnode 2 onnode 1 hostname; onnode 2 onnode 3 hostname"), "node1\nnode3");
    let missing = cluster.sh(1, "onnode -P 4000000 hostname");
    assert!(missing.code != 0 && missing.err.contains("no such process"), "{missing:?}");
    let nowhere = cluster.sh(1, "d=$(mktemp -d); cd $d; rmdir $d; onnode 2 true");
    assert!(nowhere.code == 255 && nowhere.err.contains("change to another"), "{nowhere:?}");
    // Under `onnode -p`, `fast` stays on that node whatever its load.
    for node in 1..=3 {
        assert_eq!(cluster.ok(1, &format!("onnode -p {node} fast hostname")), format!("node{node}"));
    }
    let no_class = cluster.sh(1, "onclass big hostname");
    assert!(no_class.code == 255 && no_class.err.contains("ssi node describe"), "{no_class:?}");
    cluster.ok(1, "ssi node describe 1 class=small && ssi node describe 3 class=big,fast && ssi node describe 2 class=big");
    wait_until("the classes are known", WAIT_LIMIT, || {
        let out = cluster.sh(1, "onclass -l big hostname | sort").out;
        out == "node2: node2\nnode3: node3\n"
    });
    child.kill().unwrap();
    child.wait().unwrap();
}

/// A shell execs the last command of its line, so that command has the shell's pid. The remote node already knows that pid as the
/// parent of the earlier commands.
#[test]
fn the_last_command_of_a_line_goes_like_the_others() {
    let cluster = cluster!(2);
    for shell in ["bash -c", "sh -c", "onnode 1 bash -c"] {
        let line = format!("{shell} 'onnode 2 hostname; onnode 2 hostname'");
        assert_eq!(cluster.ok(1, &line), "node2\nnode2", "{line}");
    }
}

#[test]
fn every_command_has_help_a_page_and_completion() {
    let cluster = cluster!(1);
    let names = "onnode onall onclass fast fastnode bash-ll migrate where_pid node_pid localview loads";
    let script = format!(
        "d=$(mktemp -d); ssi man $d; ssi completion bash >$d/c; for c in {names}; do \
         $c --help | grep -q Usage && test -s $d/$c.1 && grep -q -- \" $c$\" $d/c || echo $c; done; test -s $d/ssi-ps.1 -a -s $d/ssi-top.1; rm -r $d"
    );
    assert_eq!(cluster.ok(1, &script), "");
}

#[test]
fn bash_ll_places_what_it_runs() {
    let cluster = cluster!(2);
    // `fast` chooses the node, while quoting, pipes and exit codes are bash's.
    let script = r#"
        set -e
        bash-ll -c 'hostname; printf "%s|" "a b" c; /bin/hostname; cd /usr; pwd; no-such-command; echo $?' 2>/dev/null
        echo 'sh -c "exit 7"' > /tmp/levelled.$$; bash-ll /tmp/levelled.$$ || echo $?; rm /tmp/levelled.$$
        bash-ll -c 'seq 5 | sort -r | head -1; sleep 100 & kill $!; wait $!; echo $?; echo $PATH | grep -c levelled'
        bash-ll -c 'env' | grep -c -e ^PATH=.*levelled -e BASH_ENV || true"#;
    let out = cluster.ok(1, script);
    let lines: Vec<&str> = out.lines().collect();
    assert!(["node1", "node2"].contains(&lines[0]), "{out}");
    assert_eq!(lines[1..], ["a b|c|node1", "/usr", "127", "7", "5", "143", "1", "0"], "{out}");
    // With node 1 busy, commands go to node 2.
    let busy = "for i in 1 2 3 4; do (exec -a busy sh -c 'while :; do :; done') & done; trap 'kill $(jobs -p)' EXIT; \
                until bash-ll -c hostname | grep node2; do :; done";
    assert_eq!(cluster.ok(1, busy), "node2");
}

#[test]
fn ps_shows_one_tree_over_all_nodes() {
    let cluster = cluster!(3);
    let script = "exec -a the-parent bash -c 'onnode 2 sleep 1001 & onnode 3 sleep 1002 & sleep 1003 & echo ready; wait'";
    let mut child = cluster.command(1, &["bash", "-c", script]).stdout(Stdio::piped()).spawn().unwrap();
    BufReader::new(child.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    let family = || {
        ps(&cluster, "").into_iter().filter(|row| row["command"].as_str().unwrap().starts_with("sleep 100"))
    };
    wait_until("three children run", WAIT_LIMIT, || family().count() == 3);
    let rows: Vec<Value> = family().collect();
    let nodes: Vec<u64> = rows.iter().filter_map(|row| row["node"].as_u64()).collect();
    assert_eq!(nodes.iter().sum::<u64>(), 6, "{rows:?}");
    let parent = rows[0]["ppid"].as_u64().unwrap();
    assert!(rows.iter().all(|row| row["ppid"] == parent), "{rows:?}");
    let tree = cluster.ok(2, &format!("ssi ps {parent}"));
    let lines: Vec<&str> = tree.lines().collect();
    assert!(lines.len() == 5 && lines[0].starts_with("NODE") && lines[1].contains(" the-parent "), "{tree}");
    assert!(lines[2..].iter().all(|line| line.contains("\\_ sleep 100")), "{tree}");
    assert!(lines[2..].iter().any(|line| line.starts_with("node3 ")), "{tree}");
    let on_two = ps(&cluster, &format!("--node node2 {parent}"));
    assert!(on_two.len() == 1 && on_two[0]["command"] == "sleep 1001", "{on_two:?}");
    assert_eq!(ps(&cluster, &format!("-u root {parent}")).len(), 4);
    assert_eq!(cluster.sh(1, "ssi ps -u no-such-user").code, 1);
    // `ssi ps` works from the host too. Then list all processes of an ssirun job by the job's number.
    let mut ssi = cluster.ssi();
    ssi.args(["ps", &parent.to_string()]);
    assert_eq!(ssi_tests::run(ssi).out.lines().count(), 5);
    let mut job = cluster.command(1, &["ssirun", "-n", "3", "-ppn", "1", "sleep", "1004"]).spawn().unwrap();
    let job_rows =
        || ps(&cluster, "").into_iter().filter(|row| row["command"] == "sleep 1004").collect::<Vec<_>>();
    wait_until("the job runs", WAIT_LIMIT, || job_rows().len() == 3);
    let id = job_rows()[0]["job"].as_str().unwrap().to_owned();
    let ranks = ps(&cluster, &format!("--job {id}"));
    assert_eq!(ranks.len(), 3, "{ranks:?}");
    for rank in ranks {
        let launcher = format!("ps -o args= $(ps -o ppid= {})", rank["ppid"]);
        assert!(cluster.ok(1, &launcher).starts_with("ssirun "));
    }
    for child in [&mut job, &mut child] {
        child.kill().unwrap();
        child.wait().unwrap();
    }
}

#[test]
fn ps_knows_the_parent_of_a_command_that_has_others_elsewhere() {
    let cluster = cluster!(3);
    let script = "onnode 2 bash -c 'onnode 3 sleep 1049; :' & until pgrep -fx 'sleep 1049' > /dev/null; do :; done; \
                  echo $$ $!; ssi ps --json; pkill -fx 'sleep 1049'";
    let out = cluster.ok(1, script);
    let (ids, rows) = out.split_once('\n').unwrap();
    let (parent, pid) = ids.split_once(' ').unwrap();
    let rows: Vec<Value> = serde_json::from_str(rows).unwrap();
    let row = rows.iter().find(|row| row["pid"].as_u64() == pid.parse().ok()).unwrap();
    assert_eq!(row["ppid"].to_string(), parent, "{row}");
}

#[test]
fn a_job_uses_no_more_than_it_may() {
    let cluster = cluster!(2);
    let many = r#"import os, signal
children = []
try:
    while len(children) < 50:
        child = os.fork()
        if child == 0:
            signal.pause()
        children.append(child)
except OSError:
    pass
print(len(children))
for child in children:
    os.kill(child, 9)"#;
    let limited = cluster.sh(1, &format!("ssirun -hosts node2 --processes 6 /usr/bin/python3 -c '{many}'"));
    if limited.err.contains("control group") && !ssi_tests::has_cgroups(&["pids"]) {
        println!("skipped: needs writable cgroups");
        return;
    }
    assert_eq!(limited.out, "5\n", "{limited:?}");
    let hungry = "x = bytearray(300 << 20); print(len(x))";
    let run =
        |memory: &str| cluster.sh(1, &format!("ssirun --memory {memory} /usr/bin/python3 -c '{hungry}'"));
    assert_eq!(run("1G").out, "314572800\n");
    let killed = run("100M");
    assert!(killed.code == 137 && killed.out.is_empty(), "{killed:?}");
    // The limit also applies to what the job starts on another node.
    let there = format!("ssirun --memory 100M onnode 2 /usr/bin/python3 -c '{hungry}'");
    let killed = cluster.sh(1, &there);
    assert!(killed.code == 137 && killed.out.is_empty(), "{killed:?}");
    // The cgroups are removed when the commands have ended.
    let tree = pm::cgroup::CgroupTree::of(&cluster.node_dir(2));
    wait_until("the groups are gone", WAIT_LIMIT, || {
        ["memory", "pids"].iter().all(|controller| {
            let own = tree.users(controller).unwrap();
            std::fs::read_dir(own).into_iter().flatten().flatten().all(|entry| entry.path().is_file())
        })
    });
}

/// A terminal with a program on it.
struct TerminalScreen {
    master: File,
    child: Child,
    seen: String,
}

impl TerminalScreen {
    fn start(mut command: std::process::Command, rows: u16, columns: u16) -> TerminalScreen {
        let master = rustix::pty::openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
        rustix::pty::unlockpt(&master).unwrap();
        let slave = rustix::pty::ioctl_tiocgptpeer(&master, OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
        let size = Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
        tcsetwinsize(&master, size).unwrap();
        let stream = |fd: &OwnedFd| Stdio::from(fd.try_clone().unwrap());
        command.stdin(stream(&slave)).stdout(stream(&slave)).stderr(stream(&slave)).env("TERM", "xterm");
        let child = command.spawn().unwrap();
        TerminalScreen { master: File::from(master), child, seen: String::new() }
    }

    /// Reads until `text` appears after the previous match.
    fn until(&mut self, text: &str) {
        let mut buffer = [0; 4096];
        while !self.seen.contains(text) {
            let length = self.master.read(&mut buffer).unwrap_or(0);
            assert!(length > 0, "ended before {text:?} came: {}", self.seen);
            self.seen.push_str(&String::from_utf8_lossy(&buffer[..length]));
        }
        let behind = self.seen.find(text).map_or(0, |at| at + text.len());
        self.seen.drain(..behind);
    }

    fn press(&mut self, keys: &str) {
        self.master.write_all(keys.as_bytes()).unwrap();
    }
}

#[test]
fn top_shows_nodes_and_processes_and_ends_one() {
    let cluster = cluster!(2);
    let (mut doomed, pid) = sleeper(&cluster, 2, "doomed");
    for host in [false, true] {
        let mut top = if host { cluster.ssi() } else { cluster.command(1, &["ssi"]) };
        top.args(["top", "--delay", "0.2"]);
        let mut screen = TerminalScreen::start(top, 24, 80);
        screen.until("cluster ");
        screen.until("doomed");
        if host {
            // Sorted by pid, node 2's process is last: select it, press k, and confirm.
            screen.press("N\x1b[6~\x1b[6~\x1b[6~\x1b[6~k");
            screen.until(&format!("End {pid} (doomed"));
            screen.press("y");
            assert!(!doomed.wait().unwrap().success());
        }
        screen.press("q");
        let mut rest = Vec::new();
        // EIO: the slave side is closed.
        let _ = screen.master.read_to_end(&mut rest);
        assert!(screen.child.wait().unwrap().success());
    }
    let piped = cluster.sh(1, "ssi top | cat");
    assert!(piped.err.contains("ssi ps"), "{piped:?}");
}

#[test]
fn a_debugger_reaches_a_process_of_another_node() {
    let cluster = cluster!(2);
    if cluster.sh(1, "test -x /usr/bin/strace -a -x /usr/bin/gdb").code != 0 {
        println!("skipped: strace or gdb is not there");
        return;
    }
    let (mut child, pid) = sleeper(&cluster, 2, "looked-into");
    let gdb = format!("gdb -q -batch -p {pid} -ex 'shell hostname' -ex 'info proc' 2>&1");
    for node in [1, 2] {
        let out = cluster.ok(node, &gdb);
        assert!(out.contains("node2") && out.contains(&format!("process {pid}")), "{out}");
    }
    // For a sleeping process strace prints only that it attached and detached. A command that strace starts is traced locally.
    let trace = format!(
        "cd {}; timeout 150 strace -p {pid} 2> trace & until grep -qs attached trace; do sleep 0.05; done; kill -INT $!; wait; cat trace",
        cluster.dir.display()
    );
    let out = cluster.sh(1, &trace).out;
    assert!(out.contains("attached") && out.contains("detached"), "{out}");
    assert!(cluster.ok(1, "strace -e trace=write echo local 2>&1").contains("write(1"));
    let nowhere = cluster.sh(1, "PATH=/run/ssi/bin ltrace -p 1");
    assert!(nowhere.code == 127 && nowhere.err.contains("not found on node1"), "{nowhere:?}");
    child.kill().unwrap();
    child.wait().unwrap();
}
