//! Standard streams of remote commands: every byte arrives, and any loss is reported as a failure.

use ssi_tests::running::wait_count;
use ssi_tests::{Cluster, cluster, run, scaled};
use std::process::Stdio;

#[test]
fn input_of_many_windows_arrives_whole() {
    let cluster = cluster!(2);
    let file = cluster.dir.join("big");
    let bytes: Vec<u8> = (0..8u32 << 20).map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    std::fs::write(&file, &bytes).unwrap();
    for command in [&["onnode", "2", "cksum"][..], &["ssirun", "-n", "1", "-hosts", "node2", "cksum"]] {
        let mut ssi = cluster.command(1, command);
        ssi.stdin(Stdio::from(std::fs::File::open(&file).unwrap()));
        let there = run(ssi);
        let mut here = std::process::Command::new("cksum");
        here.stdin(Stdio::from(std::fs::File::open(&file).unwrap()));
        assert_eq!((there.code, there.out), (0, run(here).out), "{command:?}: {}", there.err);
    }
}

/// The client is killed as soon as the line has left the pipe, both with and without a writer that is still there.
#[test]
fn input_that_was_read_is_consumed_while_the_command_runs() {
    let cluster = cluster!(2);
    let killer = r#"import fcntl, os, subprocess, sys, termios, time
for has_writer in True, False:
    reader, writer = os.pipe()
    os.write(writer, b"1\n2\n")
    has_writer or os.close(writer)
    client = subprocess.Popen(sys.argv[1:] + ["sh", "-c", "read line; exec sleep 600"], stdin=reader)
    while fcntl.ioctl(reader, termios.FIONREAD, bytes(4))[0] == 4:
        time.sleep(0.01)
    client.kill()
    client.wait()
    print(os.read(reader, 9).decode(), end="")"#;
    let killer = crate::launch::file(&cluster, "killer.py", killer);
    for client in ["onnode 2", "ssi checkpoint --every 1h --node 2"] {
        assert_eq!(
            cluster.ok(1, &format!("cd /ssi; /usr/bin/python3 {killer} {client}")),
            "2\n2",
            "{client}"
        );
    }
}

#[test]
fn a_pipeline_over_three_nodes_is_one_pipeline() {
    let cluster = cluster!(3);
    let there = cluster.ok(1, "onnode 2 seq 1 200000 | onnode 3 md5sum");
    assert_eq!(there, cluster.ok(1, "seq 1 200000 | md5sum"));
}

/// The command's children also get the broken pipe, and a writer that ignores SIGPIPE gets an error.
#[test]
fn who_writes_to_a_reader_that_has_gone_ends_as_here() {
    let cluster = cluster!(2);
    for writer in ["yes", "sh -c 'yes; true'", "sh -c 'trap \"\" PIPE; yes 2> /dev/null'"] {
        let piped =
            cluster.sh(1, &format!("set -o pipefail; timeout 100 onnode 2 {writer} | head -1; echo $?"));
        assert!(piped.out.starts_with("y\n") && !piped.out.ends_with("\n124\n"), "{writer}: {piped:?}");
    }
    assert_eq!(cluster.sh(2, "pgrep -x yes").out, "");
    assert_eq!(cluster.ok(1, "printf '1\\n2\\n' | while read n; do onnode -n 2 echo $n; done"), "1\n2");
}

/// If unread input were consumed, a `while read` loop would end after its first remote command.
#[test]
fn what_a_command_does_not_read_is_there_for_the_next() {
    let cluster = cluster!(2);
    let lines = scaled("40", "200");
    let counted =
        format!("seq {lines} > $0; n=0; while read a; do onnode 2 true; n=$((n+1)); done < $0; echo $n");
    let list = cluster.dir.join("list");
    assert_eq!(cluster.ok(1, &format!("bash -c '{counted}' {}", list.display())), lines);
    std::fs::write(&list, "one\ntwo\nthree\nfour\n").unwrap();
    let list = list.display();
    for command in ["onnode 2", "ssirun -n 1 -hosts node2"] {
        for given in [format!("exec < {list};"), format!("cat {list} |")] {
            let each = format!("{given} while read line; do {command} echo $line; done");
            assert_eq!(cluster.ok(1, &each), "one\ntwo\nthree\nfour", "{each}");
        }
        let some =
            format!("({command} sh -c 'read a; read b; echo $b'; cat; {command} wc -c; wc -c) < {list}");
        assert_eq!(cluster.ok(1, &some), "two\nthree\nfour\n0\n0", "{command}");
        // More input than a pipe holds, of which some commands read one line.
        cluster.ok(1, &format!("seq 20000 > {list}.long"));
        for given in ["seq 20000 |".to_owned(), format!("exec < {list}.long;")] {
            let some = format!("{command} true; {command} sh -c 'read a; echo $a'; {command} true; wc -l");
            let long = format!("{given} {{ read a; {some}; }}");
            assert_eq!(cluster.ok(1, &long), "2\n19998", "{long}");
        }
    }
}

/// Commands that run the rest of their line on node 2. `ssi shell` has no shadow.
const REMOTE: [&str; 3] = ["onnode 2", "ssi shell --node 2 --", "ssirun -n 1 -hosts node2"];

/// Checks that commands which each read a part of one input, or none of it, leave exactly the rest.
fn check_input_is_consumed_as_read(cluster: &Cluster, prelude: &str) {
    let whole = cluster.ok(1, "seq 200000 | tee /ssi/numbers | cksum");
    let socket = "python3 -c 'import os, socket, sys
ours, theirs = socket.socketpair()
if os.fork() == 0:
    theirs.close(); ours.sendall(sys.stdin.buffer.read()); os._exit(0)
os.dup2(theirs.fileno(), 0); os.execvp(sys.argv[1], sys.argv[1:])'";
    for command in REMOTE {
        let parts = format!(
            "{prelude} for n in 1 5000 100000 0 300001; do {command} head -c $n; done; onall true; \
             {command} onnode 1 head -c 70000; cat"
        );
        for given in ["seq 200000 |".to_owned(), "< /ssi/numbers".into(), format!("seq 200000 | {socket}")] {
            let script = format!("{given} bash -c '{parts}' | cksum");
            assert_eq!(cluster.ok(1, &script), whole, "{script}");
        }
    }
}

#[test]
fn a_command_consumes_only_the_input_that_it_reads() {
    let cluster = cluster!(2);
    check_input_is_consumed_as_read(&cluster, "");
    // The commands run beside the loop that reads the list.
    let beside = "seq 5 > /ssi/list; while read n; do onnode 2 sh -c \"touch /ssi/$n; sleep 1000\" <&0 &> /dev/null & \
                  until [ -e /ssi/$n ]; do sleep 0.05; done; sleep 0.1; echo $n; done < /ssi/list | xargs; pkill -x sleep";
    assert_eq!(cluster.ok(1, beside), "1 2 3 4 5");
    // pv(1) enlarges its pipe like this.
    let enlarges = "python3 -c 'import fcntl, os; fcntl.fcntl(0, fcntl.F_SETPIPE_SZ, 1 << 20); os.execlp(\"cat\", \"cat\")'";
    for given in ["seq 200000 |", "< /ssi/numbers"] {
        assert_eq!(cluster.ok(1, &format!("{given} onnode 2 {enlarges} | wc -l")), "200000");
    }
}

/// Both workers have been sent the first task before either reads it.
#[test]
fn two_readers_of_the_same_bytes_are_an_error() {
    let cluster = cluster!(2);
    let worker = "until read -t 0; do sleep 0.05; done; touch $0; until [ -e a ] && [ -e b ]; do sleep 0.05; done; \
                  read task";
    cluster.ok(1, "seq 100 > /ssi/tasks");
    for command in REMOTE {
        for given in ["seq 100 |", "exec < /ssi/tasks;"] {
            let workers =
                format!("for w in a b; do {{ {command} bash -c '{worker}' $w; echo $?; }} <&0 & done; wait");
            let ran = cluster.sh(1, &format!("cd /ssi; rm -f a b; {given} {{ {workers}; }} | sort | xargs"));
            assert_eq!(ran.out, "0 1\n", "{command}, {given}: {ran:?}");
            assert!(ran.err.contains("another process has read the same bytes"), "{command}: {ran:?}");
        }
    }
}

/// The writer of a pipe that only the command can read is not held to the pace of round trips.
#[test]
fn a_sole_reader_reads_ahead() {
    let cluster = cluster!(2);
    let reader = "head -c 2000000 > /dev/null; until [ -e /ssi/written ]; do sleep 0.05; done; wc -c";
    let script = format!("{{ head -c 2300000 /dev/zero; touch /ssi/written; }} | onnode 2 sh -c '{reader}'");
    assert_eq!(cluster.ok(1, &script), "300000");
}

#[test]
fn input_that_cannot_be_put_back_is_reported() {
    let cluster = cluster!(2);
    let script = "mkfifo /ssi/p; onnode 2 sh -c 'exec 3<> /ssi/p; seq 9 >&3; touch /ssi/open; exec sleep 1000' & \
                  until [ -e /ssi/open ]; do sleep 0.05; done; onnode 2 sh -c 'read a; echo $a' < /ssi/p; kill $!";
    let ran = cluster.sh(1, script);
    assert!(ran.out == "1\n" && ran.err.contains("16 bytes of its input were read ahead"), "{ran:?}");
}

/// Checks that output arrives from children that write only after their commands have returned.
fn check_late_output_arrives(cluster: &Cluster, prelude: &str) {
    let child = "(until [ -e /ssi/returned ]; do sleep 0.05; done; echo late) & echo early; exit 3";
    for (command, lines) in [("onall", "2 early 2 late"), ("ssi shell --node 2 --", "1 early 1 late")] {
        let run = format!("{command} sh -c '{child}'; echo code$?; touch /ssi/returned");
        let script = format!("{prelude} rm -f /ssi/returned; {{ {run}; }} | sort | uniq -c | xargs");
        assert_eq!(cluster.ok(1, &script), format!("1 code3 {lines}"), "{command}");
    }
}

#[test]
fn commands_without_a_shadow_deliver_late_output() {
    let cluster = cluster!(2);
    check_late_output_arrives(&cluster, "");
    for command in ["onall", "ssi shell --node 2 --"] {
        // A child that holds only stderr does not keep the reader of stdout waiting.
        let quiet =
            format!("x=$({command} sh -c 'sleep 1031 > /dev/null & echo $!'); kill $x && echo it lives");
        assert_eq!(cluster.ok(1, &quiet), "it lives");
        // The relay ends with its reader.
        cluster.ok(1, &format!("{command} sh -c 'sleep 1032 &' 2>&1 | true"));
        wait_count(&cluster, "(onall|ssi shell) .*", 0);
    }
}

#[test]
fn streams_and_jobs_are_right_with_minimum_bounds() {
    let cluster = cluster!(2);
    // The windows near these results are in the commands and the job agents, which inherit the variable.
    let prelude = &format!("export {}=1;", base::limits::MINIMUM_BOUNDS_VARIABLE);
    check_input_is_consumed_as_read(&cluster, prelude);
    check_late_output_arrives(&cluster, prelude);
    let sole = format!("{prelude} seq 200000 | onnode 2 cksum");
    assert_eq!(cluster.ok(1, &sole), cluster.ok(1, "seq 200000 | cksum"));
    let job = |ranks: &str| cluster.sh(1, &format!("{prelude} cd /ssi; ssirun -ppn 1 {ranks}"));
    assert_eq!(job("-o out.%r sh -c 'printf a; sleep 0.1; seq 20000'").code, 0);
    assert_eq!(
        cluster.ok(1, "cat /ssi/out.[01] | cksum"),
        cluster.ok(1, "for r in 0 1; do printf a; seq 20000; done | cksum")
    );
    // Output is whole, or the user is warned.
    let late = job("sh -c '(sleep 1; echo late) &'");
    assert!(late.out == "late\nlate\n" || late.err.contains("still holds the job's output"), "{late:?}");
    let split = job("sh -c 'for n in 1 2; do printf $PMI_RANK; sleep 0.3; done; echo'");
    let mut lines: Vec<_> = split.out.lines().collect();
    lines.sort_unstable();
    assert!(lines == ["00", "11"] || split.err.contains("a newline was inserted"), "{split:?}");
}

/// No data is forwarded for /dev/null, and its owner and mode stay unchanged.
#[test]
fn dev_null_is_that_of_the_commands_node() {
    let cluster = cluster!(2);
    let ends = "for n in 0 1 2; do end=$(readlink /proc/$$/fd/$n); echo $end >&3; done";
    let seen = |how: &str| {
        cluster.ok(1, &format!("onnode 2 sh -c 'exec 3> $0; {ends}' /ssi/seen.$$ {how}; cat /ssi/seen.$$"))
    };
    assert_eq!(seen("< /dev/null > /dev/null 2>&1"), "/dev/null\n/dev/null\n/dev/null");
    assert_eq!(
        seen("< /dev/null 2> /dev/null").replace(char::is_numeric, ""),
        "/dev/null\npipe:[]\n/dev/null"
    );
    assert_eq!(cluster.ok(1, "onnode 2 sh -c 'echo lost; exit 3' > /dev/null; echo $?"), "3");
    if rustix::process::geteuid().is_root() {
        cluster.ok(1, "setpriv --reuid 61003 --clear-groups onnode 2 true < /dev/null > /dev/null 2>&1");
    }
    assert_eq!(cluster.ok(2, "stat -c %u:%a /dev/null"), cluster.ok(1, "stat -c %u:%a /dev/null"));
    assert!(cluster.ok(2, "stat -c %a /dev/null").ends_with("666"));
}

/// A command that does not read its input is not affected.
#[test]
fn input_that_cannot_be_read_is_an_error_where_it_is_read() {
    let cluster = cluster!(2);
    assert_eq!(cluster.ok(1, "onnode 2 true < /; onnode 2 sh -c 'cd /dev/fd/0 && pwd -P' < /etc"), "/");
    let read = cluster.sh(1, "onnode 2 md5sum < /tmp");
    assert!(read.code == 1 && read.err.contains("Is a directory"), "{read:?}");
    // Reading address 0 of /proc/PID/mem fails.
    let failed = cluster.sh(1, "onnode 2 cat < /proc/$$/mem");
    assert!(failed.code == 1 && failed.err.contains("cannot read the input of node 2"), "{failed:?}");
}

#[test]
fn who_ignores_broken_pipes_does_so_there_too() {
    let cluster = cluster!(2);
    for set in ["trap '' PIPE", "true"] {
        let ignored =
            |command: &str| cluster.ok(1, &format!("{set}; {command} grep SigIgn /proc/self/status"));
        assert_eq!(ignored("onnode 2"), ignored(""), "{set}");
        assert_eq!(ignored("onnode 1"), ignored(""), "{set}");
        assert_eq!(ignored("fastnode > /dev/null; onnode 2 onnode 1"), ignored(""), "{set}");
    }
}

/// After su(1), a user is often in a directory that they cannot enter.
#[test]
fn a_directory_that_its_user_cannot_enter_keeps_no_command_from_starting() {
    let cluster = cluster!(2);
    if !rustix::process::geteuid().is_root() {
        println!("skipped: other users need root");
        return;
    }
    let closed = "cd $(mktemp -d); setpriv --reuid 61003 --clear-groups onnode 2 sh -c 'id -u; ls; touch x'; rmdir $PWD";
    let ran = cluster.sh(1, closed);
    assert!(ran.out == "61003\n" && ran.err.matches("Permission denied").count() == 2, "{ran:?}");
}

/// As with a local pipe, background children can keep writing after the command has exited.
#[test]
fn what_a_command_has_left_behind_is_heard_to_its_end() {
    let cluster = cluster!(2);
    let late = "x=$(onnode 2 sh -c '(sleep 1.2; echo late) & echo early; exit 3'); echo $? $x";
    assert_eq!(cluster.ok(1, late), "3 early late");
    // A child that does not hold the pipe blocks no reader, and the command's exit is reported at once.
    let quiet = "x=$(onnode 2 sh -c 'sleep 1000 > /dev/null & echo $!'); kill $x && echo it lives";
    assert_eq!(cluster.ok(1, quiet), "it lives");
    let told = "onnode 2 sh -c 'sleep 1000 & echo $!' > $0; kill $(cat $0) && echo it lives";
    assert_eq!(
        cluster.ok(1, &format!("bash -c '{}' /dev/shm/left.$$", told.replace('\'', "'\\''"))),
        "it lives"
    );
}

#[test]
fn a_command_whose_output_cannot_be_written_has_failed() {
    let cluster = cluster!(2);
    let full = cluster.sh(1, "onnode 2 echo lost > /dev/full");
    assert_eq!(full.code, 1);
    assert!(full.err.contains("No space left"), "{}", full.err);
}

#[test]
fn output_that_cannot_be_written_is_told_by_those_with_many_commands_too() {
    let cluster = cluster!(2);
    for command in ["onall cat /etc/passwd", "ssirun -n 2 cat /etc/passwd"] {
        let full = cluster.sh(1, &format!("{command} > /dev/full"));
        assert!(full.code == 1 && full.err.contains("No space left"), "{command}: {full:?}");
    }
}

#[test]
fn what_sigqueue_sends_along_arrives_on_another_node() {
    let cluster = cluster!(2);
    if cluster.sh(1, "python3 --version").code != 0 {
        println!("skipped: no python3");
        return;
    }
    let script = r#"
wait=$(mktemp)
cat > $wait <<'P'
import ctypes, signal, os
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
print(os.getpid(), flush=True)
info = (ctypes.c_int * 32)()
mask = (ctypes.c_ulong * 16)(1 << (signal.SIGUSR1 - 1))
ctypes.CDLL(None).sigwaitinfo(mask, info)
print("value", info[6])
P
exec 3< <(onnode 2 python3 $wait)
read -u 3 pid
python3 -c "import ctypes; print(ctypes.CDLL(None).sigqueue($pid, 10, ctypes.c_void_p(1234)))"
read -u 3 value; echo $value; rm $wait
"#;
    assert_eq!(cluster.ok(1, script), "0\nvalue 1234");
}

#[test]
fn who_closes_his_output_and_goes_on_does_not_keep_its_reader_waiting() {
    let cluster = cluster!(2);
    let script = "pid=$(mktemp); \
        { onnode 2 sh -c 'exec >&-; exec sleep 1000' & echo $! > $pid; } | cat; \
        kill $(cat $pid) && rm $pid && echo read to the end";
    assert_eq!(cluster.ok(1, script), "read to the end");
}

/// The extra writer stands for another task of that node, which holds a copy of the pipe while it starts.
#[test]
fn a_nested_command_does_not_read_ahead_whoever_else_holds_its_pipe() {
    let cluster = cluster!(3);
    let nested =
        "exec 3>/run/ssi/localproc/$$/fd/0; sleep 600 <&- >&- 2>&- & exec onnode 3 head -c 200000 3>&-";
    let script = format!("head -c 900000 /dev/zero | {{ onnode 2 bash -c '{nested}' | wc -c; wc -c; }}");
    assert_eq!(cluster.ok(1, &script), "200000\n700000");
}
