//! A move changes no file's contents.

use super::{Script, can_move, compile_source, start_state};
use crate::launch::file;
use ssi_tests::{Cluster, cluster};

/// Writes a header, waits for input, and seeks back to complete the header.
const ARCHIVER: &str = "/usr/bin/python3 -c 'import os; os.write(1, b\"count=? record\"); os.write(2, b\"%d\\n\" % os.getpid()); \
                        os.read(0, 1); os.lseek(1, 6, 0); os.write(1, b\"1\")'";

#[test]
fn a_seekable_standard_stream_still_seeks() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    for (parent, file) in
        [("", "/ssi/own"), ("", "/dev/shm/local"), ("timeout --foreground 600", "/ssi/shared")]
    {
        let mut script =
            Script::start(&cluster, 1, &format!("cd /; {parent} {ARCHIVER} 2>&1 >{file}; cat {file}; echo"));
        cluster.ok(1, &format!("migrate {} 2", script.line()));
        assert_eq!(script.finish(), "count=1 record");
    }

    let rewind = "import os, signal; signal.pthread_sigmask(0, [10]); os.read(0, 2); print(os.getpid(), flush=True); signal.sigwait([10]); \
                  print(os.lseek(0, 0, 1), os.pread(0, 4, 0).decode())";
    cluster.ok(1, "echo word >/ssi/input");
    let input = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&input, "word").unwrap();
    for input in ["/ssi/input", input.path().to_str().unwrap()] {
        let script =
            Script::start(&cluster, 1, &format!("cd /; /usr/bin/python3 -c '{rewind}' <{input}; true"));
        cluster.ok(1, &format!("migrate {0} 2 && kill -USR1 {0}", script.line()));
        assert_eq!(script.line(), "2 word");
    }
}

#[test]
fn a_directory_or_file_that_another_node_renamed_is_not_deleted() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(3);
    cluster.ok(1, "mkdir -p /ssi/runs/a /ssi/done/2024 /ssi/logs");
    let work = "echo $$; read line; echo one >&5; echo two >&6; echo three >result; pwd -P";
    let mut script =
        Script::start(&cluster, 1, &format!("cd /ssi/runs/a; sh -c '{work}' 5>out 6>/ssi/logs/log; true"));
    let pid = script.line();
    cluster.ok(3, "cd /ssi; mv runs/a done/2024/b; mkdir runs/a; mv logs/log logs/log.1");
    cluster.ok(3, &format!("migrate {pid} 2"));
    assert_eq!(script.finish(), "/ssi/done/2024/b");
    assert_eq!(cluster.ok(3, "cd /ssi/done/2024/b; cat out /ssi/logs/log.1 result"), "one\ntwo\nthree");

    let script = Script::start(&cluster, 1, "cd /ssi/runs/a; sh -c 'echo $$; read line'; true");
    let pid = script.line();
    let refused = cluster.sh(3, &format!("rmdir /ssi/runs/a; migrate {pid} 2"));
    assert!(refused.err.contains("its working directory was deleted"), "{refused:?}");
}

#[test]
fn the_cluster_filesystem_keeps_its_device_number_or_the_move_is_refused() {
    let Some(dir) = compile_source("device", &[]) else { return };
    let cluster = cluster!(3);
    let (mut script, pid) = start_state(&cluster, &dir, "", "");
    for node in [2, 3, 1, 3].into_iter().cycle().take(ssi_tests::scaled(4, 100)) {
        cluster.ok(1, &format!("migrate {pid} {node}"));
        assert_eq!(script.node(), node);
    }
    let Some(dir) = compile_source("device", &["-static"]) else { return };
    let (_script, pid) = start_state(&cluster, &dir, "", "");
    let refused = cluster.sh(1, &format!("migrate {pid} 2"));
    assert!(refused.code == 1 && refused.err.contains("the directory /ssi open"), "{refused:?}");
}

#[test]
fn a_moved_reader_leaves_the_rest_of_a_pipe_to_the_next_or_is_refused() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(3);
    let reader = crate::launch::file(
        &cluster,
        "reader",
        "#!/usr/bin/python3
import fcntl, os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
for size in sys.argv[1:]:
    os.write(2, b'%d\\n' % os.getpid())
    signal.sigwait([signal.SIGUSR1])
    left = int(size)
    while left:
        left -= os.write(1, os.read(0, min(left, 3000)))
    fcntl.fcntl(0, fcntl.F_SETPIPE_SZ, 1 << 16)
os.close(0)
",
    );
    let sum = cluster.ok(1, "seq 1000000 | cksum");
    // The long run sends enough data for the streams' flow-control windows to grow.
    for (route, sizes) in
        [(&[2, 3, 2][..], ssi_tests::scaled("5000 90000 7", "5000 4500000 7")), (&[2, 1], "300000 10")]
    {
        let pipeline = format!("cd /; exec 2>&1; seq 1000000 | {{ {reader} {sizes}; cat; }} | cksum");
        let script = Script::start(&cluster, 1, &pipeline);
        for node in route {
            cluster.ok(1, &format!("migrate {0} {node} && kill -USR1 {0}", script.line()));
        }
        assert_eq!(script.line(), sum, "{route:?}");
    }

    // The shell competes for the input: it reads bytes that are already being forwarded to the migrated process.
    let rival =
        format!("{{ {reader} 4 <&0 4<&- & read go <&4; read line; kill -USR1 $!; wait $!; echo $?; }}");
    let mut script =
        Script::start(&cluster, 1, &format!("cd /; exec 2>&1 4<&0; seq 100000 | {rival} | tail -n 1"));
    let pid = script.line();
    cluster.ok(1, &format!("migrate {pid} 2"));
    cluster.ok(2, &format!("/usr/bin/python3 -c 'import os, select; select.select([os.open(\"/run/ssi/localproc/{pid}/fd/0\", os.O_NONBLOCK)], [], [])'"));
    script.send("go");
    assert!(script.line().contains("another process has read the same bytes"));
    assert_eq!(script.line(), "1");

    let script = Script::start(&cluster, 1, &format!("cd /; sleep 1000 <&0 & {reader} 1 2>&1; true"));
    let refused = cluster.sh(1, &format!("migrate {} 2", script.line()));
    assert!(refused.code == 1 && refused.err.contains("can read too"), "{refused:?}");
}

/// Prints its pid to descriptor 3, and then runs each line of its input and confirms it there.
const OBEDIENT: &str = r#"bash -c 'echo $$ >&3; while read -r line; do eval "$line"; echo $? >&3; done'"#;

#[test]
fn a_process_and_its_shell_write_their_common_output_in_turn() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(3);
    // The shell writes a line whenever it is signalled.
    let shell =
        format!("trap 'echo shell; echo $? >&3' USR1; {OBEDIENT} <&0 & until wait; do :; done; echo end");
    for file in ["/ssi/out", "/dev/shm/out"] {
        let command = format!("cd /; exec 3>&1; {{ {shell}; }} >{file} 2>&1; xargs <{file}");
        let mut script = Script::start(&cluster, 1, &command);
        let pid = script.line();
        for node in [2, 3, 1, 2] {
            cluster.ok(1, &format!("migrate {pid} {node}"));
            script.send("uname -n; kill -USR1 $PPID");
            assert_eq!([script.line(), script.line()], ["0", "0"]);
            script.send("echo error >&2");
            assert_eq!(script.line(), "0");
        }
        assert_eq!(
            script.finish(),
            "node2 shell error node3 shell error node1 shell error node2 shell error end"
        );
    }
}

/// Prints its pid to descriptor 3, and then the value or the error of each line of its input.
const EVALUATOR: &str = r#"#!/usr/bin/python3
import errno, fcntl, os, sys
os.write(3, b'%d\n' % os.getpid())
names = {**vars(os), **vars(fcntl)}
for line in sys.stdin:
    try: value = eval(line, names)
    except OSError as error: value = errno.errorcode[error.errno]
    os.write(3, b'%a\n' % (value,))
"#;

/// Starts the evaluator with `file` as its output. Its shell writes `S` there at SIGUSR1 and `end` last, and prints the file.
fn start_evaluator(cluster: &Cluster, file: &str) -> (Script, String) {
    let program = crate::launch::file(cluster, "evaluator", EVALUATOR);
    let shell = format!(
        "trap 'printf S; echo written >&3' USR1; printf head; {program} <&0 & until wait; do :; done; printf end"
    );
    let command = format!("cd /; exec 3>&1; : >{file}; {{ {shell}; }} 1<>{file}; tr '\\0' 0 <{file}; echo");
    let script = Script::start(cluster, 1, &command);
    let pid = script.line();
    (script, pid)
}

#[track_caller]
fn evaluate(script: &mut Script, line: &str) -> String {
    script.send(line);
    script.line()
}

#[track_caller]
fn let_the_shell_write(script: &mut Script) {
    script.send("kill(getppid(), 10)");
    let mut lines = [script.line(), script.line()];
    lines.sort();
    assert_eq!(lines, ["None", "written"]);
}

#[test]
fn a_process_and_its_shell_have_one_offset_in_their_common_output() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(3);
    for file in ["/ssi/out", "/dev/shm/out"] {
        let (mut script, pid) = start_evaluator(&cluster, file);
        for (node, start) in [2, 3, 1, 2].into_iter().zip((4..).step_by(5)) {
            cluster.ok(1, &format!("migrate {pid} {node}"));
            let_the_shell_write(&mut script);
            assert_eq!(
                evaluate(&mut script, "lseek(1, 0, SEEK_CUR), write(1, b'abc'), lseek(1, -3, SEEK_END)"),
                format!("({}, 3, {})", start + 1, start + 1)
            );
            assert_eq!(evaluate(&mut script, "read(1, 1), write(1, b'B')"), "(b'a', 1)");
            assert_eq!(evaluate(&mut script, "lseek(1, -99, SEEK_CUR)"), "'EINVAL'");
            assert_eq!(evaluate(&mut script, "lseek(0, 0, SEEK_CUR)"), "'ESPIPE'");
            // No write follows this seek.
            assert_eq!(evaluate(&mut script, "lseek(1, 2, SEEK_CUR)"), (start + 5).to_string());
        }
        assert_eq!(evaluate(&mut script, "pwrite(1, b'x', 0)"), "'ESPIPE'");
        // A program that it starts cannot seek, so dd writes the zeros.
        let sparse = "system('dd if=/dev/zero bs=2 count=1 conv=sparse status=none')";
        assert_eq!(evaluate(&mut script, sparse), "0");
        assert_eq!(script.finish(), format!("head{}00end", "SaBc0".repeat(4)));
    }
}

#[test]
fn the_append_flag_of_a_common_output_holds_for_the_process_and_its_shell() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(3);
    let (mut script, pid) = start_evaluator(&cluster, "/ssi/out");
    cluster.ok(1, &format!("migrate {pid} 2"));
    let append = "lseek(1, 0, SEEK_SET), fcntl(1, F_SETFL, O_APPEND), write(1, b'a'), lseek(1, 0, SEEK_CUR)";
    assert_eq!(evaluate(&mut script, append), "(0, 0, 1, 5)");
    assert_eq!(evaluate(&mut script, "lseek(1, 0, SEEK_SET)"), "0");
    let_the_shell_write(&mut script);

    // A second open has an offset and flags of its own, also after a further move.
    assert_eq!(evaluate(&mut script, "lseek(own := open('/dev/stdout', O_RDWR), 1, SEEK_SET)"), "1");
    cluster.ok(1, &format!("migrate {pid} 3"));
    assert_eq!(evaluate(&mut script, "write(own, b'E'), close(own), write(1, b'b')"), "(1, None, 1)");

    assert_eq!(evaluate(&mut script, "fcntl(1, F_SETFL, 0), lseek(1, 0, SEEK_SET)"), "(0, 0)");
    cluster.ok(1, &format!("migrate {pid} 1"));
    assert_eq!(evaluate(&mut script, "write(1, b'H'), lseek(1, 0, SEEK_END)"), "(1, 7)");
    assert_eq!(script.finish(), "HEadaSbend");
}

#[test]
fn a_sync_reaches_the_disk_of_the_home_and_of_an_export() {
    if !can_move()
        || !std::path::Path::new("/dev/loop-control").exists()
        || !rustix::process::geteuid().is_root()
    {
        return;
    }
    let cluster = cluster!(2);
    let dir = cluster.dir.display();
    let disk = "truncate -s 16M disk; /sbin/mkfs.ext4 -q disk; mount -o loop disk /mnt; ssi export add 1:/mnt /exported";
    cluster.ok(1, &format!("set -e; cd {dir}; {disk}"));
    // A copy of the image has what a power cut would leave.
    let stored = |name: &str| {
        let replay = "cp disk copy; /sbin/e2fsck -fy copy >/dev/null";
        cluster.ok(1, &format!("cd {dir}; {replay}; /sbin/debugfs -R 'cat {name}' copy"))
    };
    let mut script = Script::start(&cluster, 1, &format!("cd /; {OBEDIENT} 3>&1; true"));
    cluster.ok(1, &format!("migrate {} 2", script.line()));
    for (name, sync) in [("one", "sync -f ."), ("all", "sync")] {
        assert_eq!(evaluate(&mut script, &format!("cd /mnt; echo home >home-{name}; {sync}")), "0");
        assert_eq!(stored(&format!("home-{name}")), "home");
        cluster.ok(2, &format!("cd /exported; echo export >export-{name}; {sync}"));
        assert_eq!(stored(&format!("export-{name}")), "export");
    }
    cluster.ok(2, "sync -f /cluster /cluster/node1/dev/null; echo | sync -f /dev/stdin");
}

#[test]
fn two_writers_of_one_output_can_both_move_after_their_shell_has_closed_it() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(3);
    let writer =
        r#"perl -e '$SIG{USR1} = sub { syswrite STDOUT, "$$ "; exit }; syswrite STDERR, "$$\n"; sleep'"#;
    let start = format!(
        "cd /; exec 2>&1; {{ {writer} & {writer} & }} >/ssi/out; echo closed; wait; xargs -n1 </ssi/out | sort | xargs"
    );
    let script = Script::start(&cluster, 1, &start);
    let mut lines = [(); 3].map(|()| script.line());
    lines.sort();
    let [one, other, _] = lines;
    cluster.ok(1, &format!("migrate {one} 2 && migrate {other} 3 && kill -USR1 {one} {other}"));
    assert_eq!(script.line(), format!("{one} {other}"));
}

#[test]
fn a_file_that_is_opened_after_a_move_is_on_the_disk_of_the_home() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(3);
    // Each node has a disk of its own at /mnt, and another at /var/scratch.
    let disks =
        "mount -t tmpfs -o mode=755 none /mnt; mkdir -m 777 /mnt/all; mount -t tmpfs -o mode=755 none /var";
    cluster.ok(1, &format!("onall sh -ec '{disks}; mkdir -m 1777 /var/tmp /var/scratch'"));
    let mut script = Script::start(&cluster, 1, &format!("cd /; {OBEDIENT} 3>&1; true"));
    let pid = script.line();
    for node in [2, 3, 1] {
        cluster.ok(1, &format!("migrate {pid} {node}"));
        script.send("uname -n | tee -a /mnt/all/out >>/var/scratch/out");
        assert_eq!(script.line(), "0");
    }
    assert_eq!(
        cluster.ok(1, "cat /mnt/all/out /var/scratch/out | xargs"),
        "node2 node3 node1 node2 node3 node1"
    );
    assert_eq!(cluster.ok(2, "find /mnt /var -type f; onnode 3 find /mnt /var -type f"), "");

    let warned = cluster.sh(1, &format!("onnode 2 rmdir /var/scratch; migrate {pid} 2"));
    assert!(warned.code == 0 && warned.err.contains("it cannot use /var/scratch of node 1"), "{warned:?}");
}

#[test]
fn files_that_a_process_keeps_making_and_removing_do_not_prevent_its_moves() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    let program = "import os, time
print(os.getpid(), flush=True)
while True:
    with open('/ssi/journal', 'w'):
        time.sleep(0.005)
    os.unlink('/ssi/journal')";
    let program = file(&cluster, "journal.py", program);
    let script = Script::start(&cluster, 1, &format!("cd /; /usr/bin/python3 {program}"));
    let pid = script.line();
    for node in [2, 1].repeat(ssi_tests::scaled(3, 50)) {
        assert_eq!(cluster.ok(1, &format!("migrate {pid} {node} && where_pid {pid}")), node.to_string());
    }
}
