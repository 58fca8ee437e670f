//! POSIX file semantics between programs on different nodes. `history.rs` tests concurrent operations.

use super::python::Python;
use super::{PATIENCE, is_root, restart_daemon};
use ssi_tests::{cluster, scaled, wait_until};

#[test]
fn a_listing_has_a_replaced_name_once_and_ends_whatever_is_created() {
    let cluster = cluster!(2);
    cluster.ok(1, "mkdir /ssi/d; cd /ssi/d; for i in $(seq 600); do : > a-name-that-fills-a-page-of-the-listing-soon-$i; done");
    let program = r#"
import os, subprocess
os.chdir("/ssi/d")
names = []
for entry in os.scandir():
    names.append(entry.name)
    if len(names) == 1:
        subprocess.run(["onnode", "2", "sh", "-c", f": > new; mv new {entry.name}"], check=True)
    else:
        os.rename(entry.name, "away")
        os.rename("away", entry.name)
    assert len(names) <= 600
print(len(set(names)), len(os.listdir()))
"#;
    let ran = cluster.on(1, &["python3", "-c", program]);
    assert_eq!(ran.out, "600 600\n", "{ran:?}");
}

#[test]
fn the_working_directory_follows_a_rename_on_another_node() {
    let cluster = cluster!(2);
    cluster.ok(1, "mkdir -p /ssi/a/run/below /ssi/b");
    let mut python = Python::on(&cluster, 2, "f");
    python.eval("os.chdir('/ssi/a/run/below')");
    cluster.ok(1, "mv /ssi/a/run /ssi/b/moved");
    wait_until("getcwd has the new path", PATIENCE, || {
        python.eval("os.readlink('/proc/self/cwd')").contains("/b/")
    });
    assert_eq!(
        python.eval("os.getcwd() == '/ssi/b/moved/below', os.listdir('../..') == ['moved']"),
        "(True, True)"
    );
}

#[test]
fn what_is_open_stays_usable_after_its_removal() {
    let cluster = cluster!(2);
    let mut python = Python::on(&cluster, 2, "f");
    for remover in [1, 2] {
        cluster.ok(remover, "cd /ssi; mkfifo -m 640 pipe; mkdir directory");
        python.eval("(pipe := os.open('/ssi/pipe', os.O_RDWR)), (directory := os.open('/ssi/directory', os.O_RDONLY))");
        cluster.ok(remover, "cd /ssi; rm pipe; rmdir directory");
        assert_eq!(
            python.eval("[(s.st_nlink, s.st_mode >> 12) for s in map(os.fstat, (pipe, directory))]"),
            "[(0, 1), (0, 4)]"
        );
        let used = "os.write(pipe, b'x'), len(os.read(pipe, 9)), os.fchmod(pipe, 0o600), os.fstat(pipe).st_mode & 0o777, os.listdir(directory)";
        assert_eq!(python.eval(used), "(1, 1, None, 384, [])");
    }
}

#[test]
fn a_program_is_busy_for_writers_on_other_nodes_and_the_other_way_round() {
    let cluster = cluster!(2);
    cluster.ok(1, "cp /bin/cat /ssi/program");
    let mut python = Python::on(&cluster, 2, "f");
    python.eval("(child := __import__('subprocess').Popen('/ssi/program', stdin=-1))");
    for write in ["echo >> /ssi/program", "python3 -c 'import os; os.truncate(\"/ssi/program\", 0)'"] {
        assert!(cluster.sh(1, write).err.contains("Text file busy"), "{write}");
    }
    python.eval("child.communicate()");
    cluster.ok(1, "cp /bin/true /ssi/program");
    python.eval("(writer := os.open('/ssi/program', os.O_WRONLY))");
    assert!(cluster.sh(1, "/ssi/program").err.contains("Text file busy"));
    python.eval("os.close(writer)");
    cluster.ok(1, "/ssi/program");
}

#[test]
#[ignore = "long"]
fn a_name_that_all_nodes_keep_creating_and_removing_is_never_stale() {
    let cluster = cluster!(4, "--lease=5s", "--failure-timeout=20s");
    let program = r#"
import contextlib, os
for _ in range(300):
    open("/ssi/f", "a").close()
    for use in [os.stat, lambda name: open(name).close(), os.unlink]:
        with contextlib.suppress(FileNotFoundError):
            use("/ssi/f")
print(end="x")
"#;
    for _ in 0..10 {
        assert_eq!(cluster.ok(1, &format!("ssirun -ppn 2 python3 -c '{program}' | tr -dc x")), "xxxxxxxx");
    }
}

#[test]
fn users_on_several_nodes_may_be_the_first_to_enter_the_root() {
    if !is_root() {
        return println!("skipped: it needs root, to act as other users");
    }
    for _ in 0..scaled(1, 20) {
        let cluster = cluster!(4);
        let create = "setpriv --reuid 4001 --regid 4001 --clear-groups sh -c 'echo x >> /ssi/f'";
        let script = format!("chmod 1777 /ssi; ssirun -ppn 1 {create}; wc -l < /ssi/f");
        assert_eq!(cluster.ok(1, &script), "4");
    }
}

#[test]
fn changes_clear_set_group_id_and_capabilities_as_ext4_does() {
    if !is_root() {
        return println!("skipped: it needs root, to act as other users");
    }
    let cluster = cluster!(2);
    let acl = "python3 -c 'import os, struct; os.setxattr(\"f\", \"system.posix_acl_access\", struct.pack(\"<I\" + \"HHi\" * 3, 2, 1, 6, -1, 4, 6, -1, 32, 6, -1))'";
    for change in ["echo >> f", "truncate -s 9 f", "fallocate -l 9 f", acl] {
        for (groups, mode) in [("--groups 5", "2666"), ("--clear-groups", "666")] {
            std::fs::write(cluster.dir.join("change"), change).unwrap();
            let script = format!(
                "cd /ssi; rm -f f; : > f; chown 4001:5 f; chmod 2666 f; setpriv --reuid 4001 --regid 4001 {groups} sh < {}/change; onnode 2 stat -c %a f",
                cluster.dir.display()
            );
            assert_eq!(cluster.ok(1, &script), mode, "{change} with {groups}");
        }
    }
    let mut python = Python::on(&cluster, 2, "program");
    python.eval("os.setxattr(f, 'security.capability', bytes([1, 0, 0, 2, 0, 32] + [0] * 14)), os.setxattr(f, 'user.a/b', b'')");
    cluster.ok(1, "echo >> /ssi/program");
    assert_eq!(python.eval("os.listxattr(f) == ['user.a/b']"), "True");
}

#[test]
fn a_directory_is_an_upper_layer_and_its_file_handles_last() {
    if !is_root() {
        return println!("skipped: overlay mounts and file handles need root");
    }
    let cluster = cluster!(2);
    let mount =
        "cd /ssi; mount -t overlay -o lowerdir=low,upperdir=up,workdir=work overlay merged; cd merged";
    cluster.ok(1, "cd /ssi; mkdir -p low/d up work merged; echo a > low/a; : > low/b; : > low/d/c");
    if cluster.sh(1, "grep -qw overlay /proc/filesystems").code == 0 {
        cluster.ok(1, &format!("unshare -m sh -ec '{mount}; echo more >> a; rm b; mv d/c c'"));
        assert_eq!(
            cluster.ok(2, &format!("unshare -m sh -ec '{mount}; find . -type f | sort; cat a'")),
            "./a\n./c\na\nmore"
        );
    }
    // Node 2's kernel has never seen the file.
    let libc = "import ctypes, os, sys; c = ctypes.CDLL(None, use_errno=True); top = os.open('/ssi', 0)";
    let name = format!(
        "{libc}; h = ctypes.create_string_buffer(bytes([128]), 136); c.name_to_handle_at(top, b'lasting', h, ctypes.byref(ctypes.c_int()), 0); print(h.raw.hex())"
    );
    let open = format!(
        "{libc}; f = c.open_by_handle_at(top, bytes.fromhex(sys.argv[1]), 0); print(os.read(f, 4).decode() if f >= 0 else ctypes.get_errno())"
    );
    cluster.ok(1, "echo data > /ssi/lasting");
    let handle = cluster.on(1, &["python3", "-c", &name]).out;
    cluster.ok(1, "mv /ssi/lasting /ssi/low/moved");
    assert_eq!(cluster.on(2, &["python3", "-c", &open, handle.trim()]).out, "data\n");
    cluster.ok(1, "rm /ssi/low/moved");
    wait_until("the handle of a removed file is stale", PATIENCE, || {
        cluster.on(1, &["python3", "-c", &open, handle.trim()]).out == format!("{}\n", libc::ESTALE)
    });
}

#[test]
fn a_reader_that_follows_a_growing_file_sees_no_zeros() {
    let cluster = cluster!(3);
    cluster.ok(1, "ssi fs setstripe -c 3 -S 64K /ssi/f");
    let program = r#"
import os, subprocess, sys
file = os.open("/ssi/f", os.O_RDONLY)
write = f"import os; f = os.open('/ssi/f', os.O_WRONLY); [os.write(f, b'x' * 300000) for _ in range({sys.argv[1]})]"
writer = subprocess.Popen(["onnode", "2", "python3", "-c", write])
while writer.poll() is None:
    assert b"\0" not in os.pread(file, 300000, max(0, os.fstat(file).st_size - 300000))
print(os.fstat(file).st_size // 300000)
"#;
    let writes = scaled(40, 1_000).to_string();
    let ran = cluster.on(1, &["python3", "-c", program, &writes]);
    assert_eq!(ran.out.trim(), writes, "{ran:?}");
}

#[test]
fn a_truncation_gets_its_turn_among_appenders_and_leaves_no_zeros() {
    let cluster = cluster!(3);
    cluster.ok(1, "ssi fs setstripe -c 3 -S 64K /ssi/log");
    let program = r#"
import os, subprocess, time
append = "import os; f = os.open('/ssi/log', os.O_WRONLY | os.O_APPEND)\nwhile os.write(f, b'x' * 20000): pass"
appenders = [subprocess.Popen(["onnode", node, "python3", "-c", append]) for node in "23"]
file = os.open("/ssi/log", os.O_RDWR)
for _ in range(8):
    while os.fstat(file).st_size < 300000:
        time.sleep(0.01)
    assert b"\0" not in os.pread(file, 1000000, 0)
    os.ftruncate(file, 0)
for appender in appenders:
    appender.terminate()
"#;
    let ran = cluster.on(1, &["python3", "-c", program]);
    assert_eq!(ran.code, 0, "{ran:?}");
}

#[test]
fn removed_inodes_that_a_program_holds_outlast_the_daemon() {
    let cluster = cluster!(2);
    cluster.ok(1, "cd /ssi; mkfifo -m 640 fifo; mkdir -m 750 cwd");
    let mut python = Python::on(&cluster, 2, "file");
    python.eval("os.write(f, b'four'), (p := os.open('/ssi/file', os.O_PATH)), os.close(f)");
    python.eval("(fifo := opened('fifo')), os.chdir('/ssi/cwd')");
    cluster.ok(1, "cd /ssi; rm -r fifo cwd file");
    assert_eq!(python.eval("os.fstat(p).st_size"), "4");
    restart_daemon(&cluster, 2, "ssid-data");
    let modes = "[f'{stat.st_mode:o} {stat.st_nlink}' for stat in (os.fstat(fifo), os.stat('.'))]";
    assert_eq!(python.eval(modes), "['10640 0', '40750 0']");
    assert_eq!(python.eval("os.fstat(p).st_size"), "4");
}

#[test]
fn a_small_file_has_holes_too() {
    let cluster = cluster!(1);
    let mut python = Python::on(&cluster, 1, "f");
    python.eval("os.pwrite(f, b'a', 8192), os.pwrite(f, b'b', 16384)");
    let seeks = |whence| format!("[os.lseek(f, at, os.{whence}) for at in (0, 8200, 12288, 16384)]");
    assert_eq!(python.eval(&seeks("SEEK_DATA")), "[8192, 8200, 16384, 16384]");
    assert_eq!(python.eval(&seeks("SEEK_HOLE")), "[0, 12288, 12288, 16385]");
}

#[test]
fn a_truncation_waits_for_the_append_of_a_killed_daemon() {
    use rustix::process::Signal;
    use ssi_tests::faults::signal;
    let cluster = cluster!(3, "--failure-timeout", "60s");
    super::keep_one_copy(&cluster);
    cluster.ok(1, "ssi fs setstripe -c 3 -S 64K -i 1 /ssi/log; yes | head -c 256K > /ssi/log; sync /ssi/log");
    let (mut truncator, mut appender) = (Python::on(&cluster, 1, "log"), Python::on(&cluster, 2, "log"));
    appender.eval("fcntl(f, F_SETFL, os.O_APPEND)");
    truncator.eval("os.pread(f, 1, 0)");
    appender.eval("os.write(f, b'x' * 10)");
    // Pause the third stripe's server, so that the server that handles the append waits for that stripe's size.
    let (third, requests) = (cluster.process(3, "ssid-data"), super::counter(&cluster, 1, "requests"));
    signal(&third, Signal::STOP);
    appender.start("os.write(f, b'x' * 200000)");
    wait_until("the append has arrived", PATIENCE, || super::counter(&cluster, 1, "requests") > requests);
    restart_daemon(&cluster, 2, "ssid-data");
    truncator.start("os.ftruncate(f, 0)");
    // Wait until the restarted daemon has released the lock that it inherited from its predecessor.
    ssi_tests::sleep_for(std::time::Duration::from_secs(4));
    signal(&third, Signal::CONT);
    assert_eq!([truncator.result(), appender.result()], ["ok", "200000"]);
    assert_eq!(cluster.ok(1, "tr -d x < /ssi/log | wc -c"), "0");
}

#[test]
fn a_directory_that_another_node_has_just_moved_can_be_renamed_from_there() {
    check_renames_of_moved_directories(&cluster!(2));
}

pub fn check_renames_of_moved_directories(cluster: &ssi_tests::Cluster) {
    cluster.ok(1, "cd /ssi; mkdir -p todo/job done results");
    let [mut here, mut there] = [1, 2].map(|node| Python::on(cluster, node, "unused"));
    // The open descriptor keeps the directory in this kernel's tree.
    here.eval("os.open('/ssi/todo/job', 0), (done := os.open('/ssi/done', 0))");
    for rename in ["'/ssi/done/job', '/ssi/results/job'", "'job', '/ssi/results/job', src_dir_fd=done"] {
        for _ in 0..scaled(3, 50) {
            there.ok("os.rename('/ssi/todo/job', '/ssi/done/job')");
            here.ok(&format!("os.rename({rename})"));
            here.ok("os.rename('/ssi/results/job', '/ssi/todo/job')");
        }
    }
}

#[test]
fn a_moved_directory_can_replace_another_below_parents_that_have_moved_too() {
    let cluster = cluster!(2);
    let [mut here, mut there] = [1, 2].map(|node| Python::on(&cluster, node, "unused"));
    here.eval("os.makedirs('/ssi/new/todo/job'), os.mkdir('/ssi/new/done')");
    here.eval("(job := os.open('/ssi/new/todo/job', 0))");
    here.eval("[os.rename(f'/ssi/new/{name}', f'/ssi/{name}') for name in ('todo', 'done')]");
    for _ in 0..scaled(3, 50) {
        there.eval("os.rename('/ssi/todo/job', '/ssi/done/job'), os.mkdir('/ssi/todo/job')");
        here.ok("os.rename('/ssi/done/job', '/ssi/todo/job')");
        assert_eq!(here.eval("os.path.samestat(os.fstat(job), os.stat('/ssi/todo/job'))"), "True");
        assert_eq!(there.eval("os.listdir('/ssi/done')"), "[]");
    }
}

#[test]
fn a_write_clears_the_set_id_bit_that_another_node_has_just_set() {
    if !is_root() {
        return println!("skipped: it needs root, to act as other users");
    }
    let cluster = cluster!(2);
    let [mut owner, mut writer] = [1, 2].map(|node| Python::on(&cluster, node, "f"));
    writer.eval("os.setuid(4001), os.write(f, bytes(100000))");
    for _ in 0..5 {
        writer.eval("os.pwrite(f, b'x', 99000)");
        owner.ok("os.fchmod(f, 0o4666)");
        writer.eval("os.pwrite(f, b'x', 99000)");
        assert_eq!(owner.eval("oct(os.fstat(f).st_mode)"), "0o100666");
    }
}

#[test]
fn tail_follows_the_output_of_another_node() {
    let cluster = cluster!(2);
    let script = "cd /ssi; echo 1 > log; coproc tail -s 0.05 -f log; read -u ${COPROC[0]} line
        for n in 2 3; do onnode 2 sh -c \"echo $n >> log\"; read -u ${COPROC[0]} line; echo $line; done; kill $COPROC_PID";
    assert_eq!(cluster.ok(1, script), "2\n3");
}

/// A file gets a second name and loses it again, while children ask for its attributes. Prints how many links failed.
const LINKS_BESIDE_STATS: &str = r#"
import ctypes, os, sys
os.mkdir("/ssi/other"); os.chdir("/ssi"); file = os.open("a", os.O_RDONLY | os.O_CREAT)
children, failed, FORCE_SYNC = [], 0, 0x2000
for _ in range(2):
    children.append(os.fork())
    while children[-1] == 0: ctypes.pythonapi.statx(-100, b"a", FORCE_SYNC, 0x7ff, ctypes.create_string_buffer(256))
try:
    for number in range(int(sys.argv[1])):
        try: os.link("a", "other/b")
        except FileNotFoundError: failed += 1; os.stat("a"); continue
        if number % 2: os.close(os.open("other/new", os.O_CREAT)); os.rename("other/new", "other/b")
        os.unlink("other/b")
finally:
    for child in children: os.kill(child, 9); os.wait()
print(failed, os.fstat(file).st_nlink)
"#;

#[test]
fn a_file_can_be_linked_just_after_another_of_its_names_was_removed() {
    let ran = cluster!(1).on(1, &["python3", "-c", LINKS_BESIDE_STATS, ssi_tests::scaled("600", "6000")]);
    assert_eq!(ran.out, "0 1\n", "{ran:?}");
}

#[test]
fn renames_over_hard_links_are_not_taken_for_another_nodes_renames() {
    let cluster = cluster!(1);
    let program = r#"
import os, random, tempfile
def outcome(call, *names):
    try: call(*names)
    except OSError as error: return error.errno
def play(directory, steps):
    os.chdir(directory)
    results = [outcome(getattr(os, call), *names) for call, *names in steps]
    return results, {name: os.stat(name).st_nlink for name in os.listdir()}
known = "mknod d,link d a,mknod b,rename a c,link c a,rename b a,link a b,rename c b,rename a d"
steps, choose = [step.split() for step in known.split(",")], random.Random(1).choice
for call, count in (choose([("mknod", 1), ("unlink", 1)] + 2 * [("link", 2), ("rename", 2)]) for _ in range(600)):
    steps.append([call] + [choose("abcd") for _ in range(count)])
with tempfile.TemporaryDirectory() as local:
    print(play("/ssi", steps) == play(local, steps))"#;
    assert_eq!(cluster.ok(1, &format!("/usr/bin/python3 -c '{program}'")), "True");
}
