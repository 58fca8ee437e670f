//! Signals, clean-up, output and failures.

use super::{OTHER_USER, TIMEOUT, fails, file, finish, jobs, start};
use ssi_tests::running::{wait_count, wait_state};
use ssi_tests::{cluster, kill, wait_until};
use std::io::{BufRead, BufReader, Read};

#[test]
fn a_job_is_seen_and_controlled_from_any_node() {
    let cluster = cluster!(3);
    let rank = file(
        &cluster,
        "rank",
        "trap '' USR1 USR2; sleep 1202 & trap 'echo 1' USR1; trap 'echo 2' USR2; echo 0; while :; do wait; done",
    );
    let mut job = start(&cluster, 1, &format!("ssirun -ppn 1 {rank}"));
    let mut lines = BufReader::new(job.stdout.take().unwrap()).lines().map(Result::unwrap);
    let mut three = || lines.by_ref().take(3).collect::<String>();
    assert_eq!(three(), "000");
    cluster.process(1, "ssid").into_iter().for_each(kill);
    wait_until("the job has registered again", TIMEOUT, || jobs(&cluster, 3).len() == 1);
    let listed = jobs(&cluster, 3).remove(0);
    assert!(
        listed["ranks"] == 3 && listed["nodes"][2]["name"] == "node3" && listed["nodes"][2]["ranks"] == "2",
        "{listed}"
    );
    let id = &listed["id"];
    for k in [1, 2] {
        assert_eq!(cluster.ok(k, "pstree -p $(pgrep -x ssirun) | grep -c sleep"), "3");
    }
    if rustix::process::geteuid().is_root() {
        assert_eq!(cluster.ok(2, &format!("{OTHER_USER} ssi jobs --json")), "[]");
        fails(&cluster, &format!("{OTHER_USER} ssi job kill {id}"), 1, &["no job"]);
    }
    cluster.ok(2, "kill -USR1 $(pgrep -x ssirun)");
    assert_eq!(three(), "111");
    cluster.ok(2, &format!("ssi job signal {id} USR2"));
    assert_eq!(three(), "222");
    cluster.ok(1, "kill -TSTP $(pgrep -x ssirun)");
    wait_state(&cluster, "sleep 1202", "T");
    assert!(cluster.ok(3, &format!("ssi job show {id}")).contains("suspended"));
    cluster.ok(3, &format!("ssi job kill {id}"));
    wait_count(&cluster, "sleep 1202", 0);
    // `ssi shell` has stopped along with its command.
    ssi_tests::faults::signal(&[job.id() as i32], rustix::process::Signal::CONT);
    assert_eq!(finish(job).code, 143);
}

#[test]
fn an_aborted_job_leaves_no_descendant() {
    let cluster = cluster!(2);
    let escapes = "(trap \"\" TERM; setsid sleep 1203 &)";
    for (victim, background, code) in [
        ("-TERM $(pgrep -x ssirun)", escapes, 143),
        ("-KILL $(pgrep -x ssirun)", escapes, 137),
        ("-KILL $(pgrep -nx ssi-job-agent)", "(sleep 1203 &)", 255),
    ] {
        let job = start(&cluster, 1, &format!("ssirun -ppn 1 sh -c '{background}; sleep 1203; :'"));
        wait_count(&cluster, "sleep 1203", 4);
        cluster.ok(1, &format!("kill {victim}"));
        assert_eq!(finish(job).code, code, "{victim}");
        wait_count(&cluster, "sleep 1203", 0);
    }
}

#[test]
fn output_is_prompt_and_complete() {
    let cluster = cluster!(2);
    assert_eq!(cluster.ok(1, "ssirun -n 2 bash -c 'exec > >(sleep 1; cat); echo late'"), "late\nlate");
    let go = cluster.dir.join("go").display().to_string();
    let mut job =
        start(&cluster, 1, &format!("mkfifo {go}; ssirun sh -c 'printf size?; sleep 1204' : cat {go}"));
    let mut shown = [0; 5];
    job.stdout.as_mut().unwrap().read_exact(&mut shown).unwrap();
    assert_eq!(&shown, b"size?");
    std::fs::write(go, "two\n").unwrap();
    job.stdout.as_mut().unwrap().read_exact(&mut shown).unwrap();
    assert_eq!(&shown, b"\ntwo\n", "a prompt does not hold other ranks up");
    cluster.ok(1, "kill $(pgrep -x ssirun)");
    finish(job);

    // The test never reads this job's output, so its ranks must block.
    let flood = start(&cluster, 1, "ssirun -n 4 yes 1205");
    wait_count(&cluster, "yes 1205", 4);
    wait_until("the ranks are held back", TIMEOUT, || {
        cluster.ok(1, "ps -C yes -o state= | xargs") == "S S S S"
    });
    let heaps = cluster.ok(
        1,
        "for p in $(pgrep -x 'ssirun|ssi-job-agent'); do awk '/RssAnon/ {print $2}' /proc/$p/status; done",
    );
    assert!(heaps.lines().all(|kib| kib.parse::<u32>().unwrap() < 8_192), "{heaps}");
    cluster.ok(2, &format!("ssi job kill {}", jobs(&cluster, 2)[0]["id"]));
    wait_count(&cluster, "yes 1205", 0);
    assert_eq!(finish(flood).code, 143);
}

#[test]
fn failures_name_rank_node_and_cause() {
    let cluster = cluster!(3);
    assert_eq!(cluster.ok(1, "ulimit -l 16; ssirun -H node2 sh -c 'ulimit -l'"), cluster.ok(2, "ulimit -Hl"));
    fails(&cluster, "ssirun --timeout 0.2 -n 3 sleep 100", 124, &["time limit"]);
    fails(
        &cluster,
        "ssirun sleep 100 : -H node2 bash -c 'cat /dev/urandom >&$PMI_FD'",
        1,
        &["rank 1 on node2", "PMI"],
    );
    // Each node has its own /dev/shm, so this working directory does not exist on node 2.
    fails(
        &cluster,
        "mkdir /dev/shm/d; cd /dev/shm/d; ssirun -H 1,2 sleep 100",
        255,
        &["rank 1: node2: chdir /dev/shm/d"],
    );
    let source = file(&cluster, "empty.c", "int main(void) { return 0; }");
    let build = format!(
        "cc -shared -o /dev/shm/libone.so {source} && cc -o {source}.out {source} -Wl,--no-as-needed /dev/shm/libone.so"
    );
    fails(&cluster, &format!("{build} && ssirun -H 1,2 {source}.out"), 127, &["rank 1: node2", "libone.so"]);

    // With its ssid stopped, node 3 receives the start request but never carries it out.
    ssi_tests::faults::signal(&cluster.process(3, "ssid"), rustix::process::Signal::STOP);
    let mut job = start(&cluster, 1, "ssirun -H 1:1,3:2 sh -c 'echo; sleep 100'");
    let has_begun = job.stdout.as_mut().unwrap().read(&mut [0]).unwrap() == 1;
    cluster.kill_node(3);
    let lost = finish(job);
    assert!(
        lost.code == if has_begun { 255 } else { 1 }
            && lost.err.lines().count() == 1
            && lost.err.contains("node3"),
        "{lost:?}"
    );
}

#[test]
fn a_signal_for_rsh_ends_only_the_parent_of_its_command() {
    let cluster = cluster!(2);
    assert_eq!(
        cluster.ok(1, "ssi rsh -T -a -x -o BatchMode=yes -oForwardX11=no $(id -un)@node2 uname -n"),
        "node2"
    );
    for refused in ["-l nobody", "-o SetEnv=A=1", "-o ForwardX11=yes", "-L 1:node1:2"] {
        assert_eq!(cluster.sh(1, &format!("ssi rsh {refused} node2 true")).code, 2, "{refused}");
    }
    assert_eq!(cluster.ok(1, "echo in | ssi rsh node2 'hostname; cat; exit 3'; echo $?"), "node2\nin\n3");
    let watcher = "trap 'echo signalled >> seen' TERM HUP; : > seen; while kill -0 $PPID; do sleep 0.05; done; echo orphaned >> seen";
    let script = format!(
        "cd {}; ssi rsh node2 \"$(cat {})\" >/dev/null 2>&1 &\n\
         until [ -e seen ]; do sleep 0.05; done; kill $!; wait $!; echo $?\n\
         until [ -s seen ]; do sleep 0.05; done; cat seen",
        cluster.dir.display(),
        file(&cluster, "watcher", watcher)
    );
    assert_eq!(cluster.ok(1, &script), "143\norphaned");
}

#[test]
fn a_container_that_binds_proc_can_read_it() {
    let cluster = cluster!(2);
    let enter = "mkdir -p root/usr root/proc; for top in bin lib lib64; do ln -sfn usr/$top root/$top; done
        mount --rbind /usr root/usr; mount --rbind /proc root/proc
        chroot root /bin/sh -c 'head -qc 8 /proc/self/comm /proc/meminfo; cat /proc/$$/comm /proc/$$/task/$$/comm; :'";
    let line = format!(
        "cd {}; ssirun -H node2 unshare -rm sh -e {}",
        cluster.dir.display(),
        file(&cluster, "enter", enter)
    );
    assert_eq!(cluster.ok(1, &line), "head\nMemTotalsh\nsh");

    let program = cluster.dir.join("python").display().to_string();
    let leave = "import ctypes, os, time; time.sleep(0.5); ctypes.CDLL(None).unshare(0x20000); print(os.readlink('/proc/self/exe'))";
    assert_eq!(
        cluster.ok(1, &format!("cp /usr/bin/python3 {program}; localview {program} -c \"{leave}\"")),
        program
    );
}

#[test]
fn a_limit_that_leaves_no_descriptor_for_mpi_is_named() {
    let cluster = cluster!(1);
    let ran = cluster.sh(1, "ulimit -n 40; ssirun true");
    assert!(ran.code == 255 && ran.err.contains("raise `ulimit -Hn`"), "{ran:?}");
    assert_eq!(cluster.ok(1, "ulimit -Sn 40; ssirun sh -c 'ulimit -n'"), "40");
}
