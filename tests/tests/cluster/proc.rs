//! The node view's /proc under real tools: for a remote process they must print the same as on its own node.

use ssi_tests::terminal::Terminal;
use ssi_tests::{Cluster, cluster, scaled, time_limit, wait_until};
use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

const WAIT_LIMIT: Duration = Duration::from_secs(60);

/// A process with the given numbers of threads and children. It prints its pid once they all exist.
const FAMILY: &str = r#"
import os, signal, sys, threading, time
threads, children = int(sys.argv[1]), int(sys.argv[2])
threading.stack_size(65536)
hold = threading.Event()
made, making = os.pipe()
pids = []
for _ in range(children):
    pids.append(os.fork())
    if pids[-1] == 0:
        if len(sys.argv) > 3:
            os.execvp("sleep", [sys.argv[3], "1000"])
        os.close(making)
        signal.pause()
os.close(making)
os.read(made, 1) # ends when every child has closed its end
# exec closes it before the new program has a command line.
for name in sys.argv[3:]:
    for pid in pids:
        while not open(f"/proc/{pid}/cmdline").read().startswith(name):
            time.sleep(0.01)
for _ in range(threads):
    threading.Thread(target=hold.wait, daemon=True).start()
print(os.getpid(), flush=True)
hold.wait()
"#;

/// Starts `FAMILY` on a node; it ends with the cluster.
fn family(cluster: &Cluster, node: u32, words: &[&str]) -> (Child, u32) {
    let command = [&["/usr/bin/python3", "-c", FAMILY][..], words].concat();
    let mut child = cluster.command(node, &command).stdout(Stdio::piped()).spawn().unwrap();
    let mut pid = String::new();
    BufReader::new(child.stdout.take().unwrap()).read_line(&mut pid).unwrap();
    (child, pid.trim().parse().unwrap())
}

fn end(mut child: Child) {
    child.kill().unwrap();
    child.wait().unwrap();
}

#[test]
fn programs_say_the_same_here_and_there() {
    let cluster = cluster!(2);
    let (child, pid) = family(&cluster, 2, &["4", "3", "marker-child"]);
    let states = format!("ps -L -o state= -p {pid} --ppid {pid} | sort -u");
    wait_until("all of them sleep", WAIT_LIMIT, || cluster.ok(2, &states) == "S");
    for program in [
        "ps -o pid,ppid,pgid,sid,uid,nlwp,ni,tty,stat,wchan:20,args -p PID",
        "ps -L -o pid,lwp,comm -p PID",
        "ps --ppid PID -o pid,args",
        "pgrep -a -f marker-child",
        "pgrep -P PID",
        "pidof marker-child || pidof sleep",
        "pstree -p -a PID",
        "pstree -p PID",
        "top -b -n 1 -p PID | tail -1 | awk '{print $1, $2, $NF}'",
        "lsof -w -a -p PID -d ^mem -Ffa",
        "killall -v -0 sleep 2>&1",
        "killall -v -CONT sleep 2>&1",
        "pwdx PID",
        "w -h && w | grep -o 'load average'",
        "pmap PID",
        "ls /proc/PID/task /proc/PID/fd /proc/PID/fdinfo",
        "cat /proc/PID/task/PID/children",
        "cat /proc/PID/fdinfo/0",
        "stat -c '%A %n' /proc/PID/fd/0 /proc/PID/fd/1; stat -L -c %A /proc/PID/environ",
        "cd /proc/PID; cat cmdline comm environ cgroup limits cpuset loginuid oom_score_adj personality timerslack_ns",
        "sed 's/ 10\\(..:\\)/ \\1/' /proc/PID/maps",
        "cd /proc/PID; cat statm wchan autogroup mounts syscall; grep -v SigQ status; readlink exe cwd root",
        "grep -c . /proc/PID/sched /proc/PID/smaps_rollup /proc/PID/io /proc/PID/mountinfo /proc/PID/numa_maps",
    ] {
        let script = program.replace("PID", &pid.to_string());
        let there = cluster.ok(1, &script).replace(" (node 2)", "");
        assert_eq!(there, cluster.ok(2, &script), "{program}");
    }
    end(child);
}

#[test]
fn files_of_other_nodes_are_none_of_this_one() {
    let cluster = cluster!(2);
    let open = "cd /etc; exec 7</etc/passwd 8</ssi/everywhere; echo $$; exec sleep 1000";
    cluster.ok(1, "echo x > /ssi/everywhere");
    let mut child = cluster.command(2, &["bash", "-c", open]).stdout(Stdio::piped()).spawn().unwrap();
    let mut pid = String::new();
    BufReader::new(child.stdout.take().unwrap()).read_line(&mut pid).unwrap();
    let pid = pid.trim();
    assert_eq!(cluster.ok(1, &format!("readlink /proc/{pid}/fd/7")), "/etc/passwd (node 2)");
    assert_eq!(cluster.ok(1, &format!("cat /proc/{pid}/fd/8")), "x", "the same file on every node");
    // fuser must not match a remote process on a node-local file, or `fuser -k` would kill it.
    let is_user = |file: &str| cluster.sh(1, &format!("fuser {file} 2>/dev/null")).out.contains(pid);
    assert!(is_user("/ssi/everywhere"));
    for file in ["/etc/passwd", "/etc", "$(ls /lib/*/libc.so.6)"] {
        assert!(!is_user(file), "{file}");
    }
    assert!(cluster.ok(1, "pidof $(command -v sleep)").contains(pid), "the same program runs there");
    end(child);
}

#[test]
fn a_link_never_leads_to_a_file_that_has_taken_the_name() {
    let cluster = cluster!(3);
    cluster.ok(1, "cd /ssi; mkdir work; echo old >log; echo kept >kept; touch gone; cp /bin/bash shell");
    let open = "cd /ssi/work; exec 5<>../log 6<>../gone 7<>../kept 8>/dev/shm/own; echo $$; sleep 1000; :";
    let mut child = cluster.command(2, &["/ssi/shell", "-c", open]).stdout(Stdio::piped()).spawn().unwrap();
    let mut pid = String::new();
    BufReader::new(child.stdout.take().unwrap()).read_line(&mut pid).unwrap();
    let process = format!("/proc/{}", pid.trim());
    cluster.ok(3, "cd /ssi; mv log log.1; echo new >log; rm gone; mv work work.1; mkdir work");
    cluster.ok(3, "cd /ssi; mv shell shell.1; echo new >shell");
    // On its own node, the links lead to the open files.
    cluster.ok(2, &format!("cmp {process}/exe /bin/bash && [ $(cat {process}/fd/5) = old ]"));
    for link in ["fd/5", "fd/6", "fd/8", "exe"] {
        let ran = cluster.sh(1, &format!("echo wrong >{process}/{link}"));
        assert!(ran.err.contains("No such file"), "{link}: {ran:?}");
    }
    assert_eq!(cluster.ok(1, &format!("cat {process}/fd/7 /ssi/log /ssi/shell")), "kept\nnew\nnew");
    cluster.ok(1, &format!("touch {process}/cwd/made"));
    let files = cluster.ok(1, "find /ssi /dev/shm -type f | sort | xargs");
    assert_eq!(files, "/ssi/kept /ssi/log /ssi/log.1 /ssi/shell /ssi/shell.1 /ssi/work.1/made");
    assert_eq!(cluster.ok(1, &format!("readlink {process}/fd/8")), "/dev/shm/own (node 2)");
    end(child);
}

#[test]
fn each_thread_of_a_remote_process_has_its_links() {
    let cluster = cluster!(2);
    let (child, pid) = family(&cluster, 2, &["2", "0"]);
    for link in ["cwd", "exe", "root"] {
        let own = cluster.ok(1, &format!("readlink /proc/{pid}/{link}"));
        assert_eq!(cluster.ok(1, &format!("readlink /proc/{pid}/task/*/{link}")), [&own[..]; 3].join("\n"));
    }
    assert_eq!(cluster.ok(1, &format!("ls -l /proc/{pid}/task/* | grep -c ' exe -> '")), "3");
    end(child);
}

#[test]
fn htop_lists_processes_and_threads_of_every_node() {
    let cluster = cluster!(2);
    let (there, here) =
        (family(&cluster, 2, &["3", "1", "marker-there"]), family(&cluster, 1, &["2", "1", "marker-here"]));
    // htop's header shows the number of threads, and its rows the processes.
    let htop = "export TERM=xterm HOME=$(mktemp -d); (sleep 2; printf q) | \
        script -qc 'stty rows 60 cols 200; htop -C -d 3' /dev/null | sed 's/\\x1b\\[[0-9;?]*[a-zA-Z]//g;s/\\x1b(B//g' | tr -d '\\r'; rm -r $HOME";
    wait_until("htop shows all", WAIT_LIMIT, || {
        let screen = cluster.ok(1, htop);
        ["marker-there", "marker-here", "5 thr"].iter().all(|text| screen.contains(text))
    });
    end(there.0);
    end(here.0);
}

#[test]
#[ignore = "long"]
fn thousands_of_processes_and_threads_are_all_shown() {
    let cluster = cluster!(2);
    let many = "10000";
    let (processes, parent) = family(&cluster, 2, &["0", many]);
    let (threads, pid) = family(&cluster, 2, &["1000", "0"]);
    for node in [1, 2] {
        assert_eq!(cluster.ok(node, &format!("ps -e -o ppid= | grep -cw {parent}")), many);
        assert_eq!(cluster.ok(node, &format!("ps -L -o lwp= -p {pid} | sort -u | wc -l")), "1001");
        assert_eq!(cluster.ok(node, &format!("ls /proc/{pid}/task | wc -l")), "1001");
    }
    assert_eq!(cluster.ok(1, "ps -e -o pid= | sort -nc && echo in order"), "in order");
    end(processes);
    end(threads);
}

#[test]
fn thousands_of_descriptors_are_all_shown_with_their_modes() {
    let cluster = cluster!(2);
    let many = scaled("500", "3000");
    let hold = format!(
        "ulimit -Sn hard; for i in $(seq {many}); do exec {{r}}</dev/zero {{w}}>/dev/zero; done; echo $$; exec sleep 1000"
    );
    let mut child = cluster.command(2, &["bash", "-c", &hold]).stdout(Stdio::piped()).spawn().unwrap();
    let mut pid = String::new();
    BufReader::new(child.stdout.take().unwrap()).read_line(&mut pid).unwrap();
    let fd = format!("/proc/{}/fd", pid.trim());
    let modes = cluster.ok(1, &format!("find {fd} -lname '/dev/zero*' -printf '%m\\n' | sort | uniq -c"));
    assert_eq!(modes.split_whitespace().collect::<Vec<_>>(), [many, "300", many, "500"]);
    assert_eq!(cluster.ok(1, &format!("[ -L {fd}/9999 ] || echo closed")), "closed");
    end(child);
}

#[test]
#[ignore = "long"]
fn one_of_thousands_is_found_and_all_are_signalled_as_a_group() {
    let cluster = cluster!(2);
    let many = 5_000;
    let (mut crowd, parent) = family(&cluster, 2, &["0", &many.to_string()]);
    let (alone, _) = family(&cluster, 2, &["0", "1", "marker-alone"]);
    let group = cluster.ok(1, &format!("ps -o pgid= -p {parent}")).trim().to_owned();
    let mut top = Terminal::start(&cluster, 1, &["ssi", "top"]);
    top.shows("python3");
    top.keys("q");
    let all = many.to_string();
    for (command, said) in [
        (format!("pgrep -c -P {parent}"), all.as_str()),
        (format!("pstree -p {parent} | grep -oE '[(][0-9]+[)]' | sort -u | grep -vcF '({parent})'"), &all),
        (format!("ssi ps --json | grep -oE '\"ppid\": ?{parent}\\b' | wc -l"), &all),
        ("onnode 2 hostname".into(), "node2"),
        ("pkill -f '^marker-alone' && echo killed".into(), "killed"),
        (format!("kill -- -{group} && echo killed"), "killed"),
    ] {
        let begun = Instant::now();
        assert_eq!(cluster.ok(1, &command), said, "{command}");
        println!("{:?}: {command}", begun.elapsed());
    }
    wait_until("all have ended", WAIT_LIMIT, || cluster.sh(1, &format!("pgrep -g {group}")).code == 1);
    crowd.wait().unwrap();
    end(alone);
}

#[test]
fn who_stays_is_seen_once_in_every_scan_while_others_come_and_go() {
    let cluster = cluster!(2);
    let (child, _) = family(&cluster, 2, &["0", "50", "marker-stays"]);
    let coming_and_going = "while :; do /bin/true & /bin/true & wait; done";
    let noise = [1, 2].map(|node| cluster.command(node, &["bash", "-c", coming_and_going]).spawn().unwrap());
    let rounds = scaled("6", "20");
    let scans = format!(
        "for i in $(seq {rounds}); do ps -e -o pid=,args= | grep -E '^ *[0-9]+ marker-stays' | sort -u | wc -l; done | sort | uniq -c"
    );
    assert_eq!(cluster.ok(1, &scans).split_whitespace().collect::<Vec<_>>(), [rounds, "50"]);
    let names = format!("for i in $(seq {rounds}); do ls /proc | sort | uniq -d; done");
    assert_eq!(cluster.ok(1, &names), "", "nobody is listed twice");
    noise.into_iter().for_each(end);
    end(child);
}

#[test]
fn who_has_waited_for_a_process_finds_it_gone() {
    let cluster = cluster!(2);
    for start in ["sleep 100", "onnode 2 sleep 100"] {
        let script = format!(
            "for i in 1 2 3 4 5; do {start} & sleep 0.05; [ -d /proc/$! ] || echo not there; kill $!; wait $!; [ -d /proc/$! ] && echo still there; done; :"
        );
        assert_eq!(cluster.sh(1, &script).out, "", "{start}");
    }
}

#[test]
fn a_dead_daemon_hides_nobody_and_holds_nobody_up() {
    let cluster = cluster!(2);
    let (child, _) = family(&cluster, 2, &["0", "20", "marker-stays"]);
    let count = || cluster.ok(1, "ps -e -o args= | grep -c '^marker-stays'");
    for _ in 0..3 {
        assert_eq!(count(), "20");
        cluster.process(2, "ssid").into_iter().for_each(ssi_tests::kill);
        let begun = Instant::now();
        assert_eq!(count(), "20", "the daemon of their node was killed");
        assert!(begun.elapsed() < time_limit(Duration::from_secs(20)), "{:?}", begun.elapsed());
        wait_until("the next daemon answers", WAIT_LIMIT, || {
            let limits = "cat /proc/$(pgrep -f '^marker-stays' | head -1)/limits";
            cluster.sh(1, limits).out.contains("Max processes")
        });
    }
    end(child);
}

#[test]
fn a_user_sees_of_others_what_the_kernel_would_show() {
    let cluster = cluster!(2);
    if !rustix::process::geteuid().is_root() {
        println!("skipped: other users need root");
        return;
    }
    let (child, pid) = family(&cluster, 2, &["0", "0"]);
    for file in ["stat", "status", "wchan", "environ", "maps", "io", "fd/0", "personality", "cmdline"] {
        let read = format!(
            "setpriv --reuid 1234 --regid 1234 --clear-groups cat /proc/{pid}/{file} 2>/dev/null | sed 's/^SigQ.*//'; echo ${{PIPESTATUS[0]}}"
        );
        assert_eq!(cluster.ok(1, &read), cluster.ok(2, &read), "{file}");
    }
    end(child);
}

#[test]
fn the_whole_cluster_can_be_the_machine() {
    let cluster = cluster!(2);
    let number = |words: &[&str]| -> u64 {
        let ran = ssi_tests::run({
            let mut ssi = cluster.ssi();
            ssi.args(words).env_remove("OMP_NUM_THREADS").stdin(Stdio::null());
            ssi
        });
        ran.out.trim().parse().unwrap_or_else(|_| panic!("{words:?}: {ran:?}"))
    };
    for script in [
        "nproc",
        "grep -c ^processor /proc/cpuinfo",
        "grep -c '^cpu[0-9]' /proc/stat",
        "free | awk '/^Mem/ {print $2}'",
        "sh -c \"awk '/^MemTotal/ {print \\$2}' /proc/meminfo\"",
    ] {
        let native = number(&["shell", "--", "bash", "-c", script]);
        assert_eq!(number(&["view", "--", "bash", "-c", script]), 2 * native, "{script}");
        assert_eq!(number(&["view", "--resources", "node", "--", "bash", "-c", script]), native, "{script}");
        let back = format!("ssi view --resources node -- {script}");
        if !script.contains('|') && !script.contains('\'') {
            assert_eq!(number(&["view", "--", "bash", "-c", &back]), native, "{back}");
        }
    }
    let top = "top -b -n 1 | grep -c 'Cpu(s)' && uptime && vmstat > /dev/null && lscpu > /dev/null";
    let shown = ssi_tests::run({
        let mut ssi = cluster.ssi();
        ssi.args(["view", "--", "bash", "-c", top]).stdin(Stdio::null());
        ssi
    });
    assert!(shown.code == 0 && shown.out.contains("load average"), "{shown:?}");
}

#[test]
fn a_stalled_node_hides_no_processes_of_the_others() {
    let cluster = cluster!(3, "--lease=3s", "--failure-timeout=30s");
    let (child, pid) = family(&cluster, 2, &["0", "0"]);
    // The shell runs already, and has not listed /proc yet, so its node has no earlier rows of node 3 to show.
    let mut command =
        cluster.command(1, &["sh", "-c", &format!("echo; read go; ps -e -o pid= | grep -cw {pid}")]);
    let mut shell = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(shell.stdout.take().unwrap()).lines().map(Result::unwrap);
    lines.next();
    ssi_tests::faults::signal(&cluster.process(3, "ssid"), rustix::process::Signal::STOP);
    drop(shell.stdin.take());
    assert_eq!(lines.next().unwrap(), "1");
    shell.wait().unwrap();
    end(child);
}
