//! `--every`: commands, jobs and services that go on from their checkpoints.

use super::{Script, WAIT_LIMIT, can_move};
use ssi_tests::{Cluster, cluster, wait_until};

/// Counts until /ssi/end exists. Its lines show a repeat, a gap, or a new start.
const COUNTER: &str =
    r#"perl -e '$| = 1; until (-e "/ssi/end") { print ++$i, " $$\n"; select undef, undef, undef, .02 }'"#;

/// Waits until a checkpoint has been both taken and committed.
fn await_checkpoint(cluster: &Cluster) {
    let header = || cluster.sh(1, "od -N 64 /ssi/*.checkpoint").out;
    for _ in 0..2 {
        let before = header();
        wait_until("a checkpoint is committed", WAIT_LIMIT, || header() != before);
    }
}

/// The node of the only process with this name.
fn node_of(cluster: &Cluster, name: &str) -> u32 {
    let find = || (1..=3).find(|node| !cluster.process(*node, name).is_empty());
    wait_until("it runs", WAIT_LIMIT, || find().is_some());
    find().unwrap()
}

fn crash(cluster: &Cluster, node: u32) {
    interrupt(cluster, node, || cluster.kill_node(node));
}

/// Ends a node, and starts it again once it is DOWN.
fn interrupt(cluster: &Cluster, node: u32, end: impl FnOnce()) {
    wait_until("all files have their copies", WAIT_LIMIT, || {
        cluster.sh(1, &format!("ssi node ok-to-stop {node}")).code == 0
    });
    let network = cluster.network(node);
    end();
    wait_until("its supervisor has ended", WAIT_LIMIT, || cluster.process(node, "ssi-keeper").is_empty());
    cluster.wait_state(1, node, "DOWN", WAIT_LIMIT);
    cluster.start_node(&network);
    cluster.wait_state(1, node, "UP", WAIT_LIMIT);
}

#[track_caller]
fn assert_counted(cluster: &Cluster, file: &str, pid: &str) {
    let text = cluster.ok(1, &format!("cat {file}"));
    assert!(
        !text.is_empty() && (1..).zip(text.lines()).all(|(number, line)| line == format!("{number} {pid}")),
        "{text}"
    );
}

#[test]
fn a_filter_neither_loses_nor_repeats_a_line_when_it_is_restarted() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    for every in ["1h", "200ms"] {
        let command = format!(
            "cd /ssi; ssi checkpoint --every {every} cat -n; echo status $? $(ls | grep -c checkpoint)"
        );
        let mut filter = Script::start(&cluster, 1, &command);
        for number in 1..=5 {
            filter.send(&format!("line {number}"));
            assert_eq!(filter.line().trim(), format!("{number}\tline {number}"));
            match number {
                1 if every != "1h" => await_checkpoint(&cluster),
                2 | 4 => drop(cluster.ok(1, "pkill -9 -x ssi-checkpoint")),
                _ => {}
            }
        }
        assert_eq!(filter.finish(), "status 0 0");
    }
}

#[test]
fn a_restart_keeps_what_others_wrote_to_the_same_output() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(1);
    let feed = "echo a; until [ -s log ]; do sleep .02; done; echo b >&3; pkill -9 -x ssi-checkpoint; echo c";
    cluster.ok(1, &format!("cd /ssi; exec >log 3>&1; ({feed}) | ssi checkpoint --every 1h cat"));
    assert_eq!(cluster.ok(1, "xargs </ssi/log"), "a b c");
}

#[test]
fn a_command_can_exit_while_a_checkpoint_waits_for_its_output() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(1);
    let writer = r#"perl -e 'alarm 1; syswrite STDOUT, "x" x 4096 while 1'"#;
    let reader = "head -c 1; while pgrep -x perl; do sleep .1; done; cat";
    let script = format!(
        "cd /ssi; (ssi checkpoint --every 300ms {writer}; echo $? >code) | ({reader}) >/dev/null; cat code"
    );
    assert_eq!(cluster.ok(1, &script), "142");
}

#[test]
fn checkpoints_do_not_prolong_a_timeout() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(1);
    // poll(2) for a second.
    let ran = cluster.sh(
        1,
        "cd /ssi; ssi checkpoint --every 100ms perl -e '$x = 1 x 5e6; exit 3 + syscall 7, 0, 0, 1000'",
    );
    assert!(ran.code == 3 && !ran.err.contains("warning"), "{ran:?}");
}

#[test]
#[ignore = "long"]
fn zstd_loses_its_node_twice_and_its_output_is_exact() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(3);
    let zstd = "zstd -T2 -9 -B512K";
    let feed = "while read part; do seq ${part}00000 ${part}99999; echo fed >&3; done";
    let command =
        format!("cd /ssi; exec 3>&1; {feed} | ssi checkpoint --every 2s {zstd} >out.zst; echo status $?");
    let mut script = Script::start(&cluster, 1, &command);
    for part in 1..=9 {
        script.send(&part.to_string());
        assert_eq!(script.line(), "fed");
        match part {
            2 | 6 => await_checkpoint(&cluster),
            4 | 8 => crash(&cluster, node_of(&cluster, "zstd")),
            _ => {}
        }
    }
    assert_eq!(script.finish(), "status 0");
    cluster.ok(1, &format!("seq 100000 999999 | {zstd} | cmp - /ssi/out.zst"));
}

#[test]
#[ignore = "long"]
fn a_job_goes_on_from_its_checkpoint_when_its_node_is_back() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(3);
    let submit = "ssi job submit --every 500ms -z -W block=true -l nodes=node2 -o out";
    let job = Script::start(&cluster, 1, &format!("cd /ssi; {submit} -- {COUNTER}; echo status $?"));
    assert_eq!(node_of(&cluster, "perl"), 2);
    await_checkpoint(&cluster);
    let pid = cluster.ok(1, "pgrep -x perl");
    crash(&cluster, 2);
    await_checkpoint(&cluster);
    interrupt(&cluster, 2, || assert!(cluster.ssi_on(2).args(["node", "stop"]).status().unwrap().success()));
    await_checkpoint(&cluster);
    cluster.ok(1, "touch /ssi/end");
    assert_eq!(job.line(), "status 0");
    assert_counted(&cluster, "/ssi/out", &pid);
    assert!(!cluster.ok(1, "ls -A /ssi").contains("checkpoint"));
}

#[test]
#[ignore = "long"]
fn a_service_keeps_its_state_through_a_move_and_the_loss_of_its_node() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(3);
    let add = "ssi service add count --nodes 2,3 --every 500ms --directory /ssi";
    cluster.ok(1, &format!("{add} -- sh -c 'exec \"$@\" >out' sh {COUNTER}"));
    assert_eq!(node_of(&cluster, "perl"), 2);
    let pid = cluster.ok(1, "pgrep -x perl");
    cluster.ok(1, "ssi service move count 3");
    await_checkpoint(&cluster);
    crash(&cluster, 3);
    await_checkpoint(&cluster);
    assert_eq!(cluster.ok(1, &format!("where_pid {pid}; ssi service stop count >&2")), "2");
    assert_counted(&cluster, "/ssi/out", &pid);
}

#[test]
#[ignore = "long"]
fn the_end_of_a_killed_job_is_reported_soon() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(1);
    let submit = "ssi job submit --every 1h -z -W block=true -- sh -c 'kill -9 $$'";
    assert_eq!(cluster.sh(1, &format!("cd /ssi; timeout 50 {submit}")).code, 137);
}

#[test]
fn output_is_whole_or_the_command_fails() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(1);
    let full = cluster.sh(1, "cd /ssi; ssi checkpoint --every 1h echo text >/dev/full");
    assert!(full.code == 1 && full.err.contains("No space left"), "{full:?}");
    assert_eq!(cluster.ok(1, "cd /ssi; ulimit -f 100; ssi checkpoint --every 1h seq 99999 | wc -l"), "99999");
    let shorter = r#"perl -e '$| = 1; print "\0\n"; mkdir "once" or exit; print "more\n"; sleep'"#;
    let script =
        Script::start(&cluster, 1, &format!("cd /ssi; ssi checkpoint --every 1h {shorter}; echo status $?"));
    assert_eq!([script.line(), script.line()], ["\0", "more"]);
    cluster.ok(1, "pkill -9 -x ssi-checkpoint");
    assert_eq!(script.line(), "status 1");
}

#[test]
fn unread_input_stays_and_late_output_arrives() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(1);
    let lines = "seq 4 | while read a; do ssi checkpoint --every 1h sh -c 'read b; echo $0-$b' $a; done";
    assert_eq!(cluster.ok(1, &format!("cd /ssi; {lines}")), "1-2\n3-4");
    for bytes in [5_000, 200_000] {
        let shared = format!("seq 99999 | {{ ssi checkpoint --every 1h head -c {bytes}; cat; }} | cksum");
        assert_eq!(cluster.ok(1, &format!("cd /ssi; {shared}")), cluster.ok(1, "seq 99999 | cksum"));
    }
    let late = "ssi checkpoint --every 1h bash -c 'exec > >(tac); exec cat'";
    assert_eq!(
        cluster.ok(1, &format!("cd /ssi; seq 99999 | {late} | tac | cksum")),
        cluster.ok(1, "seq 99999 | cksum")
    );
}

#[test]
#[ignore = "long"]
fn packets_arrive_whole_and_input_that_is_lost_is_reported() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    let packets = "perl -MSocket -e 'socketpair A, B, AF_UNIX, SOCK_SEQPACKET, 0; \
                   fork or do { close A; send B, 1 x 100000, 0 for 1..9; exit }; open STDIN, \"<&A\"; exec @ARGV'";
    for prefix in ["onnode 2", "ssi checkpoint --every 1h"] {
        assert_eq!(cluster.ok(1, &format!("cd /ssi; {packets} {prefix} wc -c")), "900000", "{prefix}");
    }
    // The node that opens a FIFO first keeps it, so node 1 cannot peek at this one.
    let writer =
        "mkfifo f; onnode 2 sh -c 'exec 3<>f; seq 20 >&3; mkdir full; until [ -e end ]; do sleep .1; done' &";
    let reader =
        "until [ -e full ]; do sleep .1; done; ssi checkpoint --every 1h head -c 4 <f 2>&1; mkdir end; wait";
    let said = cluster.ok(1, &format!("cd /ssi; {writer} {reader}"));
    assert!(said.contains("47 bytes of its input were read ahead and are lost"), "{said}");
}

#[test]
#[ignore = "long"]
fn a_signal_ends_a_command_whose_reader_is_stuck() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(1);
    let writer = r#"perl -e 'syswrite STDOUT, "x" x 100000; mkdir "written"; sleep'"#;
    let start = format!("cd /ssi; ssi checkpoint --every 1h {writer} > >(exec sleep 999) &");
    let script = Script::start(
        &cluster,
        1,
        &format!("{start} until [ -e written ]; do sleep .1; done; kill $!; wait $!; echo $?"),
    );
    assert_eq!(script.line(), "143");
}

#[test]
#[ignore = "long"]
fn a_service_that_cannot_go_on_says_how_to_start_afresh() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(1);
    let add = "ssi service add idle --every 200ms --directory /ssi -- sh -c 'exec sleep 999 <in'";
    cluster.ok(1, &format!("echo a >/ssi/in; {add}"));
    wait_until("it runs", WAIT_LIMIT, || !cluster.process(1, "sleep").is_empty());
    await_checkpoint(&cluster);
    assert!(cluster.ok(1, "ssi service logs idle").contains("has no checkpoint; the service starts afresh"));
    cluster.ok(1, "ssi service stop idle; echo b >>/ssi/in; ssi service start idle --no-wait");
    wait_until("it names the remedy", WAIT_LIMIT, || {
        cluster.sh(1, "ssi service logs idle").out.contains("remove the checkpoint")
    });
    cluster.ok(1, "ssi service stop idle; rm /ssi/*.checkpoint; ssi service start idle --no-wait");
    wait_until("it runs", WAIT_LIMIT, || !cluster.process(1, "sleep").is_empty());
}

#[test]
fn an_automatic_restart_says_that_appended_records_may_repeat() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(1);
    let mut script =
        Script::start(&cluster, 1, "cd /ssi; ssi checkpoint --every 200ms cat 2>&1; echo status $?");
    await_checkpoint(&cluster);
    cluster.ok(1, "pkill -9 -x ssi-checkpoint");
    let greeting = script.line();
    assert!(
        greeting.contains("last checkpoint") && greeting.contains("appended to files since then may repeat"),
        "{greeting}"
    );
    assert_eq!(script.finish(), "status 0");
}

#[test]
fn a_second_job_continues_a_script_that_has_ended_with_the_first() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    // Perl keeps its script open for the DATA, and reads most of that only at the end.
    let source = format!(
        "#!/usr/bin/perl\nmkdir 'once' or die; select undef, undef, undef, .02 until -e 'end';\n\
         $sum += $_ while <DATA>; mkdir \"sum$sum\";\n__DATA__\n{}",
        "1\n".repeat(20_000)
    );
    let job = crate::launch::file(&cluster, "job.pl", &source);
    let submit = "cd /ssi; ssi job submit -d . -j oe";
    let id = cluster.ok(1, &format!("{submit} --every 200ms -l nodes=node1 -o first {job}"));
    wait_until("it runs", WAIT_LIMIT, || cluster.sh(1, "test -d /ssi/once").code == 0);
    await_checkpoint(&cluster);
    cluster.ok(1, &format!("ssi job kill {id}"));
    wait_until("its script is gone", WAIT_LIMIT, || {
        cluster.sh(1, "ls /run/ssi/admin/spool/*/script").code != 0
    });
    let second = "-z -W block=true -l nodes=node2 -o second -- ssi restart job*.checkpoint";
    assert_eq!(
        cluster.ok(1, &format!("touch /ssi/end; {submit} {second} || cat second; echo sum*")),
        "sum20000"
    );
}

#[test]
fn a_second_job_with_the_same_output_files_continues_them() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    let source = "#!/usr/bin/perl\n$| = 1; print qq(first\\n); mkdir 'once' or die;\n\
                  select undef, undef, undef, .02 until -e 'end'; print qq(second\\n);";
    let job = crate::launch::file(&cluster, "job.pl", source);
    let submit = "cd /ssi; ssi job submit -d . -o out -e err";
    let id = cluster.ok(1, &format!("echo old >/ssi/out; {submit} --every 200ms {job}"));
    wait_until("it runs", WAIT_LIMIT, || cluster.sh(1, "test -d /ssi/once").code == 0);
    await_checkpoint(&cluster);
    cluster.ok(1, &format!("ssi job kill {id}"));
    let second = format!("-z -W block=true,depend=afterany:{id} -- ssi restart --every 1s job*.checkpoint");
    wait_until("its script is gone", WAIT_LIMIT, || {
        cluster.sh(1, "onall sh -c 'ls /run/ssi/admin/spool/*/script'").out.is_empty()
    });
    let continued = format!("touch /ssi/end; {submit} {second} || cat err; cat out");
    assert_eq!(cluster.ok(1, &continued), "first\nsecond");
}
