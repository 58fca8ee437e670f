//! One pid space: unmodified programs, seen and signalled from every node, and what they inherit.

use ssi_tests::{cluster, wait_until};
use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;
use std::time::Duration;

const WAIT_LIMIT: Duration = Duration::from_secs(20);

#[test]
fn exit_codes_and_deaths_come_back_exactly() {
    let cluster = cluster!(2);
    for (script, code) in [("exit 0", 0), ("exit 7", 7), ("kill -TERM $$", 143), ("kill -KILL $$", 137)] {
        assert_eq!(cluster.on(1, &["onnode", "2", "sh", "-c", script]).code, code, "{script}");
    }
    let unknown = cluster.on(1, &["onnode", "2", "no-such-command"]);
    assert_eq!(unknown.code, 127);
    assert!(unknown.err.contains("no-such-command") && unknown.err.contains("node 2"), "{}", unknown.err);
    let not_executable = cluster.on(1, &["onnode", "2", "/etc/passwd"]);
    assert_eq!(not_executable.code, 126, "{}", not_executable.err);
}

#[test]
fn a_command_can_signal_itself_as_soon_as_it_runs() {
    let cluster = cluster!(2);
    // A task on node 2 with a pid of node 1 can make a system call before the daemon there has been notified of its start.
    let script =
        "for i in $(seq 40); do onnode 2 sh -c 'kill -USR1 $$'; echo $?; done 2>/dev/null | sort | uniq -c";
    assert_eq!(cluster.ok(1, script).split_whitespace().collect::<Vec<_>>(), ["40", "138"]);
}

#[test]
fn a_parent_is_told_when_the_node_of_its_child_dies() {
    let cluster = cluster!(3);
    let script = r#"
import os, signal
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGCHLD})
pid = os.fork()
if pid == 0:
    os.execvp("onnode", ["onnode", "3", "sh", "-c", "echo runs; exec sleep 1000"])
told = signal.sigwaitinfo({signal.SIGCHLD})
print(told.si_pid == pid, told.si_code, told.si_status, os.waitpid(pid, 0)[1])"#;
    let mut command = cluster.command(1, &["/usr/bin/python3", "-c", script]);
    let mut parent = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let mut lines = BufReader::new(parent.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert_eq!(lines.next().unwrap(), "runs");
    cluster.kill_node(3);
    // The parent sees its child on the dead node as having exited (CLD_EXITED, 1) with code 255.
    assert_eq!(lines.next().unwrap(), format!("True 1 255 {}", 255 << 8));
    parent.wait().unwrap();
}

#[test]
fn who_outlives_the_node_of_his_parent_belongs_to_init() {
    let cluster = cluster!(3);
    let script = "onnode 3 sh -c 'setsid nohup onnode 2 sleep 1044 > /dev/null 2>&1 & sleep 1000'";
    let mut parent = cluster.command(1, &["bash", "-c", script]).stdin(Stdio::null()).spawn().unwrap();
    let born_by = || cluster.sh(2, "ps -o ppid= -p $(pgrep -fx 'sleep 1044')").out.trim().to_owned();
    wait_until("it runs", WAIT_LIMIT, || !["", "1"].contains(&born_by().as_str()));
    cluster.kill_node(3);
    wait_until("init is its parent", WAIT_LIMIT, || born_by() == "1");
    parent.wait().unwrap();
}

#[test]
fn the_core_dump_bit_comes_back() {
    if rustix::process::getrlimit(rustix::process::Resource::Core).maximum.is_some() {
        return println!("skipped: core dumps have a hard limit");
    }
    let cluster = cluster!(2);
    let out = cluster.ok(
        1,
        r#"d=$(mktemp -d); trap "rm -r $d" EXIT; cd $d; ulimit -c unlimited
        /usr/bin/python3 - <<'E'
import os, signal
def status(limit):
    pid = os.fork()
    if pid == 0:
        os.execvp("onnode", ["onnode", "2", "sh", "-c", f"cd $(mktemp -d -p .); ulimit -c {limit}; kill -SEGV $$"])
    status = os.waitpid(pid, 0)[1]
    return os.WTERMSIG(status), os.WCOREDUMP(status)
print(status("unlimited"), status("0"))
E"#,
    );
    assert_eq!(out, "(11, True) (11, False)");
}

#[test]
fn a_command_inherits_what_its_caller_has() {
    let cluster = cluster!(2);
    let script = "pwd; umask; echo $COLOUR; ulimit -n; id -u; hostname";
    let out = cluster
        .ok(1, &format!("cd /usr; umask 027; export COLOUR=green; ulimit -n 321; onnode 2 sh -c '{script}'"));
    assert_eq!(out, "/usr\n0027\ngreen\n321\n0\nnode2");
    let how = "sh -c 'uname -m; ionice; chrt -p 0 | cut -d: -f2; cat /proc/self/personality'";
    for run in ["", "setarch i686 -R ionice -c 3 chrt -b 0", "ionice -c 2 -n 6 chrt -r 3"] {
        if run.contains("chrt -r") && cluster.sh(1, "chrt -r 3 true").code != 0 {
            return println!("skipped: this user may not use real-time scheduling");
        }
        assert_eq!(
            cluster.ok(1, &format!("{run} onnode 2 {how}")),
            cluster.ok(1, &format!("{run} {how}")),
            "{run}"
        );
    }
}

#[test]
fn a_command_runs_as_its_caller() {
    let cluster = cluster!(2);
    if !rustix::process::geteuid().is_root() {
        println!("skipped: other users need root");
        return;
    }
    let out = cluster.ok(1, "setpriv --reuid 1234 --regid 2345 --groups 77,88 onnode 2 id");
    assert!(
        out.contains("uid=1234") && out.contains("gid=2345") && out.contains("77") && out.contains("88"),
        "{out}"
    );
}

#[test]
fn pipes_carry_every_byte_both_ways() {
    let cluster = cluster!(2);
    let sum = "head -c 3000000 /dev/urandom > data; sha256sum < data; onnode 2 cat < data | sha256sum";
    let out = cluster.ok(1, &format!("cd $(mktemp -d); {sum}; rm data; rmdir $PWD"));
    let sums: Vec<&str> = out.lines().collect();
    assert_eq!(sums.len(), 2);
    assert_eq!(sums[0], sums[1]);
    assert_eq!(cluster.on(1, &["onnode", "2", "sh", "-c", "echo out; echo err >&2"]).err, "err\n");
    let merged = cluster.ok(1, "onnode 2 sh -c 'for i in 1 2 3; do echo out$i; echo err$i >&2; done' 2>&1");
    assert_eq!(merged, "out1\nerr1\nout2\nerr2\nout3\nerr3");
}

#[test]
fn an_interactive_command_has_a_terminal_of_the_right_size() {
    let cluster = cluster!(2);
    let session = r#"stty rows 33 cols 99; onnode 2 sh -c 'tty; stty size; test -t 0 && echo terminal'"#;
    let out =
        cluster.ok(1, &format!("script -qec \"{}\" /dev/null </dev/null", session.replace('"', "\\\"")));
    assert!(out.contains("/dev/pts/") && out.contains("33 99") && out.contains("terminal"), "{out}");
}

#[test]
fn a_foreign_kill_has_the_errno_of_a_local_one() {
    let cluster = cluster!(2);
    let mut command = cluster.command(2, &["bash", "-c", "echo $$; exec sleep 100"]);
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let pid = BufReader::new(child.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    let kill = |who: &str, target: &str, signal: i32| {
        let program = format!(
            "import os\ntry:\n os.kill({target}, {signal}); print(0)\nexcept OSError as e: print(e.errno)"
        );
        cluster.ok(1, &format!("{who} /usr/bin/python3 -c '{program}'"))
    };
    assert_eq!(kill("", &pid, 0), "0");
    let free: u32 = pid.parse::<u32>().unwrap() + 5_000;
    assert_eq!(kill("", &free.to_string(), 0), "3", "ESRCH");
    assert_eq!(kill("", &pid, 99), "22", "EINVAL");
    if rustix::process::geteuid().is_root() {
        assert_eq!(kill("setpriv --reuid 1234 --clear-groups", &pid, 15), "1", "EPERM");
    } else {
        println!("skipped: EPERM needs another user, and that needs root");
    }
    assert_eq!(kill("", &pid, 15), "0");
    use std::os::unix::process::ExitStatusExt;
    assert_eq!(child.wait().unwrap().signal(), Some(15));
}

#[test]
fn every_node_sees_every_process_once_under_one_pid() {
    let cluster = cluster!(3);
    let mut children = Vec::new();
    let mut pids = Vec::new();
    for k in 1..=3 {
        let mut command = cluster.command(k, &["bash", "-c", "echo $$; exec -a marker-process sleep 100"]);
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let pid = BufReader::new(child.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        pids.push(pid.parse::<u32>().unwrap());
        children.push(child);
    }
    for asked in 1..=3 {
        wait_until("ps shows all three", WAIT_LIMIT, || {
            let out =
                cluster.ok(asked, "ps -eo pid,args | grep '[m]arker-process' | awk '{print $1}' | sort -n");
            let seen: Vec<u32> = out.lines().map(|line| line.parse().unwrap()).collect();
            seen == pids
        });
        for (k, pid) in (1..=3).zip(&pids) {
            assert_eq!(cluster.ok(asked, &format!("where_pid {pid}")), k.to_string());
        }
    }
    let pid = pids[0];
    assert_eq!(cluster.ok(3, "pgrep -f '^marker-process'").lines().count(), 3);
    assert!(cluster.ok(2, &format!("tr '\\0' ' ' < /proc/{pid}/cmdline")).contains("marker-process"));
    assert_eq!(cluster.ok(1, "localview pgrep -fc '^marker-process'"), "1");
    cluster.ok(3, &format!("kill {} {} {}", pids[0], pids[1], pids[2]));
    for mut child in children {
        child.wait().unwrap();
    }
}

#[test]
fn usual_programs_work_in_the_view() {
    let cluster = cluster!(2);
    for script in [
        "ps -ef >/dev/null && ps aux >/dev/null",
        "top -b -n 1 | grep -q Tasks",
        "free | grep -q Mem",
        "uptime",
        "cat <(echo substitution) | grep -q substitution",
        "readlink /proc/self/exe | grep -q readlink",
        "grep -q Name /proc/self/status",
        "test -e /proc/$$/fd/0",
        "cat /proc/meminfo /proc/cpuinfo /proc/mounts >/dev/null",
        "test $(cat /proc/sys/kernel/hostname) = node1",
        "test $(sysctl -n kernel.hostname) = node1 && test -n \"$(find /proc/sys -name osrelease)\"",
        "test $(stat -c %Y /proc/$$/status) -gt $(stat -c %Y /etc/passwd)",
    ] {
        cluster.ok(1, script);
    }
}

#[test]
fn onall_runs_everywhere_and_tells_the_worst_exit_code() {
    let cluster = cluster!(3);
    let mut names: Vec<String> = cluster.ok(1, "onall hostname").lines().map(str::to_owned).collect();
    names.sort();
    assert_eq!(names, ["node1", "node2", "node3"]);
    assert_eq!(cluster.sh(2, "onall sh -c 'test $(hostname) = node3 && exit 4; exit 0'").code, 4);
    assert!(cluster.ok(1, "onall -l hostname").contains("node2: node2"));
}

#[test]
fn wrong_input_is_told_clearly() {
    let cluster = cluster!(2);
    let nobody = cluster.sh(1, "onnode 9 true");
    assert_ne!(nobody.code, 0);
    assert!(nobody.err.contains('9') && nobody.err.contains("nodes 1-2"), "{}", nobody.err);
    let missing = cluster.sh(1, "cd /; onnode 2 sh -c 'cd /nowhere' ; mkdir /tmp/gone.$$; cd /tmp/gone.$$; rmdir /tmp/gone.$$; onnode 2 true");
    assert_ne!(missing.code, 0);
    assert_eq!(cluster.sh(1, "where_pid 999999").code, 1);
    assert_ne!(cluster.sh(1, "onnode").code, 0);
    assert_ne!(cluster.sh(1, "ssi frobnicate").code, 0);
}

#[test]
fn no_process_is_left_when_the_command_that_started_it_is_killed() {
    let cluster = cluster!(2);
    let mut command = cluster.command(1, &["onnode", "2", "sh", "-c", "echo $$; exec sleep 1000"]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let pid = BufReader::new(child.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    let _ = child.stdin.take().unwrap().write_all(b"x");
    child.kill().unwrap();
    child.wait().unwrap();
    wait_until("the command is gone", WAIT_LIMIT, || cluster.sh(2, &format!("kill -0 {pid}")).code != 0);
}

#[test]
fn a_node_whose_home_region_is_full_takes_spare_pids_that_all_nodes_know() {
    let cluster = cluster!(3, "--pid-region", "512");
    // The children stay until the shell exits, which it does at the end of its input.
    let script = "n=0; while [ $n -lt 900 ]; do sleep 1000 >/dev/null & echo $!; n=$((n+1)); done; echo done; cat; kill $(jobs -p)";
    let mut command = cluster.command(2, &["bash", "-c", script]);
    let mut shell = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(shell.stdout.take().unwrap()).lines().map(Result::unwrap);
    let mut pids: Vec<u32> =
        lines.take_while(|line| line != "done").map(|line| line.parse().unwrap()).collect();
    pids.sort_unstable();
    pids.dedup();
    assert_eq!(pids.len(), 900, "none twice");
    let spare: Vec<u32> = pids.iter().copied().filter(|pid| *pid >= 4_193_280).collect();
    println!(
        "{} of 900 in the spare block, {} node-local",
        spare.len(),
        pids.iter().filter(|pid| **pid < 512).count()
    );
    // On a busy machine forks may fill the node-local region (300 to 511) before the block is granted; the rest must use the
    // block.
    assert!(spare.len() > 150, "home holds 512, the node-local region at most 212: {}", spare.len());
    assert!(
        pids.iter().all(|pid| *pid < 512 || (1_024..1_536).contains(pid) || *pid >= 4_193_280),
        "nobody else's"
    );
    // The cluster table shows the block's owner on every node.
    let table: serde_json::Value = serde_json::from_str(&cluster.ok(3, "ssi nodes --json")).unwrap();
    let row = table["nodes"].as_array().unwrap().iter().find(|row| row["id"] == 2).unwrap();
    assert_eq!(row["pid_blocks"][0], serde_json::json!([4_193_280, 4_194_303]));
    // Spare pids are visible and can be signalled remotely and locally, also after their node's ssid restarts.
    let (first, second, third) = (spare[0], spare[1], spare[2]);
    assert_eq!(cluster.ok(1, &format!("kill -0 {first} && ps -o comm= -p {first}")), "sleep");
    cluster.ok(1, &format!("kill -KILL {first}"));
    cluster.ok(2, &format!("kill -KILL {second}"));
    cluster.process(2, "ssid").into_iter().for_each(ssi_tests::kill);
    wait_until("node 2 is asked again", WAIT_LIMIT, || {
        cluster.sh(3, &format!("kill -KILL {third}")).code == 0
    });
    for pid in [first, second, third] {
        wait_until("it has ended everywhere", WAIT_LIMIT, || {
            [1, 2, 3].iter().all(|node| {
                cluster
                    .sh(
                        *node,
                        &format!("kill -0 {pid} 2>/dev/null && ! grep -q 'State:.Z' /proc/{pid}/status"),
                    )
                    .code
                    != 0
            })
        });
    }
    drop(shell.stdin.take());
    shell.wait().unwrap();
}

/// Opens /proc/PID, has the pid reused by another process, and prints the results of signalling through the old descriptor and a
/// new one.
const REUSE: &str = r#"
import os, signal, subprocess, sys
place, pid = sys.argv[1], int(sys.argv[2])
again = """
import os, signal, sys
pid = int(sys.argv[1])
os.kill(pid, 9)
while os.path.exists(f'/run/ssi/localproc/{pid}'): pass
child = 0
while child != pid:
    open('/run/ssi/localproc/sys/kernel/ns_last_pid', 'w').write(str(pid - 1))
    child = os.fork()
    if child == 0: signal.pause()
    if child != pid: os.kill(child, 9), os.waitpid(child, 0)
print(flush=True)
sys.stdin.read()
os.kill(child, 9)
"""
def attempt(call, success):
    try: call(); return success
    except OSError as error: return error.strerror
def use(directory):
    sent = attempt(lambda: signal.pidfd_send_signal(directory, 0), "sent")
    return sent + "/" + attempt(lambda: os.open("stat", os.O_RDONLY, dir_fd=directory), "read")
opened = os.open(f"/proc/{pid}", os.O_RDONLY | os.O_DIRECTORY)
before = use(opened)
def readers():
    def below(name): return os.open(f"/proc/{pid}/{name}", os.O_RDONLY)
    def read(name, directory): return os.read(os.open(name, os.O_RDONLY, dir_fd=directory), 9)
    def names(directory): return os.listdir(directory) or os.stat("0", dir_fd=directory)
    top, tasks, task, fds = map(below, [".", "task", f"task/{pid}", "fd"])
    return [lambda: read("comm", top), lambda: read(f"{pid}/comm", tasks), lambda: read("comm", task),
            lambda: os.readlink("exe", dir_fd=top), lambda: os.readlink("1", dir_fd=fds), lambda: names(tasks), lambda: names(fds),
            *(lambda file=below(name): os.pread(file, 9, 0) for name in ["stat", "comm", f"task/{pid}/stat", "fdinfo/1"])]
def succeed(calls): return [attempt(call, True) is True for call in calls]
old = readers()
# A listing fills the caches of the kernel and of the daemon.
os.listdir("/proc")
assert all(found := succeed(old)), found
other = subprocess.Popen(["onnode", place, "/usr/bin/python3", "-c", again, str(pid)], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
other.stdout.readline()
assert not any(found := succeed(old)), found
assert all(found := succeed(readers())), found
assert not any(found := succeed(old)), found
# The descriptor itself names the process, also in a child that has inherited it and has opened the new directory.
if os.fork(): os.wait()
else: print(before, use(opened), use(os.open(f"/proc/{pid}", os.O_RDONLY | os.O_DIRECTORY)), use(opened), sep=", ")
"#;

#[test]
fn a_descriptor_in_proc_never_reaches_a_later_process_with_the_pid() {
    let cluster = cluster!(2);
    if !rustix::process::geteuid().is_root() {
        return println!("skipped: only root chooses the next number");
    }
    for node in ["1", "2"] {
        let pid = cluster.ok(node.parse().unwrap(), "sleep 1000 > /dev/null & echo $!");
        let ran = cluster.on(1, &["/usr/bin/python3", "-c", REUSE, node, &pid]);
        let live_then_stale = "sent/read, No such process/Stale file handle";
        assert_eq!(ran.out.trim(), [live_then_stale; 2].join(", "), "on node {node}: {}", ran.err);
    }
}

#[test]
fn no_call_finds_the_next_pids_of_another_node() {
    let script = r#"
import os, resource, subprocess
calls = os.getpgid, os.getsid, os.sched_getaffinity, lambda pid: os.getpriority(0, pid), lambda pid: resource.prlimit(pid, 0)
last = int(subprocess.check_output(["onnode", "2", "sh", "-c", "true & wait; echo $!"]))
for pid, call in enumerate(calls, last + 1):
    try: print(call(pid), end=" ")
    except ProcessLookupError: print("ESRCH", end=" ")
"#;
    let ran = cluster!(2).on(1, &["/usr/bin/python3", "-c", script]);
    assert_eq!(ran.out.trim(), ["ESRCH"; 5].join(" "), "{}", ran.err);
}
