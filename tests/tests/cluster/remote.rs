//! libssi's functions about processes, by C programs in a real cluster: rexec, rfork, where_pid, migrate.

use ssi_tests::running::wait_state;
use ssi_tests::terminal::{INTERRUPT, SUSPEND, Terminal};
use ssi_tests::{Cluster, cluster};
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

/// A directory with the compiled program and libssi; `None`, with the reason printed, if there is no compiler.
fn program(name: &str) -> Option<tempfile::TempDir> {
    programs(&[name])
}

fn programs(names: &[&str]) -> Option<tempfile::TempDir> {
    if Command::new("gcc").arg("--version").output().is_err() {
        println!("skipped: gcc is not there");
        return None;
    }
    let dir = tempfile::Builder::new().prefix("ssi-remote").tempdir().unwrap();
    // Other users run these programs too.
    std::fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();
    let library = ssi_tests::libssi();
    for name in ["libssi.so", "libssi.so.1"] {
        std::fs::copy(&library, dir.path().join(name)).unwrap();
    }
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    for name in names {
        let mut gcc = Command::new("gcc");
        gcc.args(["-Wall", "-Wextra", "-Werror", "-pthread", "-I"]).arg(here.join("../capi/libssi/include"));
        gcc.arg(here.join(format!("tests/cluster/remote/{name}.c"))).arg("-o").arg(dir.path().join(name));
        gcc.arg("-L").arg(dir.path()).arg("-Wl,-rpath,$ORIGIN").args(["-lssi", "-lm"]);
        let made = gcc.output().unwrap();
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    }
    Some(dir)
}

fn lines(cluster: &Cluster, dir: &tempfile::TempDir, script: &str) -> Vec<String> {
    let out = cluster.ok(1, &format!("cd {}; {script}", dir.path().display()));
    out.lines().map(str::to_owned).collect()
}

#[test]
fn rexec_keeps_the_pid_and_everything_that_exec_keeps() {
    let Some(dir) = program("rexec") else { return };
    let cluster = cluster!(2);
    let run = |script: &str| lines(&cluster, &dir, script);
    let same = run(r#"sh -c 'echo $$; exec ./rexec 2 /bin/sh sh -c "echo \$\$; hostname; exit 7"'; echo $?"#);
    assert!(same[0] == same[1] && same[2..] == ["node2", "7"], "{same:?}");
    assert_eq!(run("./rexec 2 /bin/sleep sleep 1000 & kill $!; wait $!; echo $?"), ["143"]);
    assert_eq!(
        run("./rexec 2 /bin/bash -odd -c 'echo $0' 2>&1 | tail -1; ./rexec 1 /bin/hostname x"),
        ["-odd", "node1"]
    );
    assert_eq!(
        run("./rexec -2 /bin/hostname x; ./rexec -2 /bin/sleep sleep 1000 & kill $!; wait $!; echo $?"),
        ["node2", "143"]
    );
    assert_eq!(
        run("./rexec -99 /bin/true true; ./rexec -2 no-such-program x 2>/dev/null; echo $?"),
        ["errno 22", "127"]
    );
    assert_eq!(run("./rexec 99 /bin/true true; ./rexec 2 '' true; true"), ["errno 22", "errno 2"]);
    // Edge cases: closed standard descriptors, and a caller whose real and effective users differ.
    let closed = "./rexec 2 /bin/hostname x <&-; ./rexec 2 /bin/sh sh -c 'hostname >&2' 2>&1 >&-";
    assert_eq!(run(closed), ["node2", "node2"]);
    if rustix::process::geteuid().is_root() {
        let half = "import os, ctypes as c\nos.seteuid(61003)\nwords = lambda *w: (c.c_char_p * (len(w) + 1))(*w)\n\
                    c.CDLL('./libssi.so.1').ssi_rexec(c.c_long(2), b'/usr/bin/id', words(b'id', b'-u'), words())";
        assert_eq!(run(&format!("/usr/bin/python3 -c \"{half}\"")), ["61003"]);
    }
    let file = r#"printf 'one\ntwo\n' >/ssi/f; exec 5</ssi/f 6>>/ssi/g; read -u 5 line; ./rexec 2 /bin/sh sh -c 'cat <&5; hostname >&6'; cat /ssi/g"#;
    assert_eq!(run(file), ["two", "node2"]);
    // Blocked signals stay blocked.
    let blocked = "import os, signal\nsignal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR2])\n\
                   os.execv('./rexec', ['rexec', '2', '/bin/grep', 'grep', 'SigBlk', '/proc/self/status'])";
    assert_eq!(run(&format!("/usr/bin/python3 -c \"{blocked}\"")), ["SigBlk:\t0000000000000800"]);
}

/// A failed rexec(3) returns like execve(2), with the same errors.
#[test]
fn a_program_that_cannot_go_elsewhere_by_rexec_goes_on_as_it_was() {
    let Some(dir) = programs(&["refused", "rexec"]) else { return };
    let cluster = cluster!(2);
    let run = |script: &str| lines(&cluster, &dir, script);
    let as_before = "files +0, caught 5 of 5, mask kept, at its parent's end Terminated, free";
    let refused = [
        "no-such-program: No such file or directory",
        "/etc/passwd: Permission denied",
        "/etc: Permission denied",
        "/etc/passwd/x: Not a directory",
        "/bin/no: No such file or directory",
        as_before,
    ];
    let long = "import os, ctypes as c\nlib = c.CDLL('./libssi.so.1', use_errno=True)\nwords = lambda *w: (c.c_char_p * (len(w) + 1))(*w)\n\
                for path, word in (b'/bin/true', b'x' * 140000), (b'x' * 5000, b'x'):\n    lib.ssi_rexec(c.c_long(2), path, words(word), words())\n\
                \x20   print(os.strerror(c.get_errno()))";
    let told = run(&format!("/usr/bin/python3 -c \"{long}\""));
    assert_eq!(told, ["Argument list too long", "File name too long"]);
    // Retry after a failure, as a PATH search does.
    let again = "import os, ctypes as c\nlib = c.CDLL('./libssi.so.1', use_errno=True)\nwords = lambda *w: (c.c_char_p * (len(w) + 1))(*w)\n\
                 for path in b'/etc/passwd', b'/bin/true':\n    lib.ssi_rexec(c.c_long(2), path, words(b'x'), words())\n\
                 print(os.strerror(c.get_errno()))";
    let script = dir.path().join("again.py");
    std::fs::write(&script, again).unwrap();
    assert!(run("for i in $(seq 30); do /usr/bin/python3 again.py; done").is_empty());
    assert_eq!(run("./refused 2 no-such-program /etc/passwd /etc /etc/passwd/x /bin/no"), refused);
    // Nothing leaks with a cluster file or a terminal open either.
    assert_eq!(run("exec 5>/ssi/f; ./refused 2 a b c d e | tail -1"), [as_before]);
    let mut shell = Terminal::bash(&cluster, 1);
    shell.run(&format!("cd {}", dir.path().display()));
    assert!(shell.run("./refused 2 a b c d e | tail -1").0.contains(as_before));
    // An error that only the remote exec finds ends the process, with a shell's exit code.
    let late =
        "printf '#!/no/interpreter\\n' >/ssi/late; chmod +x /ssi/late; ./rexec 2 /ssi/late x 2>&1; echo $?";
    let told = run(late);
    assert!(told[0].contains("No such file or directory") && told[1] == "127", "{told:?}");
    shell.hang_up();
}

#[test]
fn a_program_that_has_gone_elsewhere_by_rexec_is_still_a_job_of_its_shell() {
    let Some(dir) = program("rexec") else { return };
    let cluster = cluster!(2);
    let mut shell = Terminal::bash(&cluster, 1);
    shell.run(&format!("cd {}", dir.path().display()));
    shell.line("./rexec 2 /bin/sleep sleep 1030");
    wait_state(&cluster, "sleep 1030", "S");
    shell.keys(SUSPEND);
    assert_eq!(shell.prompt().1, 148, "128 + SIGTSTP");
    wait_state(&cluster, "sleep 1030", "T");
    shell.line("fg");
    // Once the command resumes, it has the terminal.
    wait_state(&cluster, "sleep 1030", "S");
    shell.keys(INTERRUPT);
    assert_eq!(shell.prompt().1, 130, "128 + SIGINT");
    shell.hang_up();
}

#[test]
fn the_monotonic_clock_does_not_jump_back_in_the_child_of_rfork() {
    let Some(dir) = program("where").filter(|_| cfg!(target_arch = "x86_64")) else { return };
    let cluster = cluster!(2);
    let program = "import ctypes as c, os, time\nbefore = time.monotonic()\n\
                   if c.CDLL('./libssi.so.1').rfork(c.c_long(2)): os.wait()\n\
                   else: print(os.uname().nodename, 0 <= time.monotonic() - before < 600)";
    let script = format!("unshare --time --fork --monotonic 86400 /usr/bin/python3 -c \"{program}\"");
    assert_eq!(lines(&cluster, &dir, &script), ["node2 True"]);
}

#[test]
fn where_processes_run_is_told_to_programs() {
    let Some(dir) = program("where") else { return };
    let cluster = cluster!(2);
    let out = lines(
        &cluster,
        &dir,
        "onnode 2 sleep 1000 & until [ \"$(where_pid $!)\" = 2 ]; do :; done; ./where $!; kill $!",
    );
    assert_eq!(out, ["1 2 2 gone 1 moved 3"]);
}

#[test]
fn a_process_that_has_migrated_can_rfork() {
    let Some(dir) = programs(&[]).filter(|_| cfg!(target_arch = "x86_64")) else { return };
    let cluster = cluster!(3);
    let script = "import ctypes as c, os\n\
                  ssi = c.CDLL('./libssi.so.1')\n\
                  assert ssi.migrate(c.c_long(2)) == 0\n\
                  if ssi.rfork(c.c_long(3)): os.wait()\n\
                  print(os.uname().nodename, flush=True)";
    assert_eq!(lines(&cluster, &dir, &format!("/usr/bin/python3 -c \"{script}\"; true")), ["node3", "node2"]);
}

#[test]
fn rfork_copies_the_process_to_another_node() {
    let Some(dir) = program("rfork") else { return };
    if cfg!(not(target_arch = "x86_64")) {
        return println!("skipped: processes are copied on x86_64 only");
    }
    let cluster = cluster!(2);
    for (what, code) in [("plain", 42), ("signal", 10), ("family", 42)] {
        let told = lines(&cluster, &dir, &format!("./rfork {what} 2"));
        let pid = told[0].split(' ').nth(1).unwrap().to_owned();
        let expected = [format!("child {pid} on node2: 0"), format!("parent: {pid} ended with {code}")];
        assert_eq!(told, expected, "{what}");
    }
    assert_eq!(lines(&cluster, &dir, "./rfork plain 1 | grep -c -e 'node1: 0' -e 'with 42'"), ["2"]);
    for (what, node, errno) in [("threads", 2, 95), ("shared", 2, 95), ("plain", 9, 22)] {
        let told = lines(&cluster, &dir, &format!("./rfork {what} {node} || true"));
        assert_eq!(told, [format!("errno {errno}, children 0")], "{what}");
    }
}

#[test]
fn children_of_rfork_are_children_like_any_other() {
    let Some(dir) = programs(&["kin", "rexec"]) else { return };
    if cfg!(not(target_arch = "x86_64")) {
        return println!("skipped: processes are copied on x86_64 only");
    }
    let cluster = cluster!(2);
    let root = rustix::process::geteuid().is_root();
    let users = ["", "setpriv --reuid 61003 --regid 61003 --clear-groups"];
    for user in &users[..if root { 2 } else { 1 }] {
        for node in [1, 2] {
            assert_eq!(
                lines(&cluster, &dir, &format!("{user} ./kin {node} 2>&1")),
                ["done"],
                "{user} {node}"
            );
        }
        let id = lines(&cluster, &dir, &format!("{user} ./rexec 2 /usr/bin/id id; {user} id"));
        assert!(id.len() == 2 && id[0] == id[1], "{id:?}");
    }
}

#[test]
fn pages_that_the_child_of_rfork_discards_come_back_from_their_file() {
    let Some(dir) = programs(&[]).filter(|_| cfg!(target_arch = "x86_64")) else { return };
    let cluster = cluster!(3);
    let program = "import ctypes as c, mmap, os, resource
ssi, page = c.CDLL('./libssi.so.1'), mmap.PAGESIZE
with open('/ssi/letters', 'w+b') as file:
    file.write(b'a' * page + b'b' * page + b'c' * page)
    file.flush()
    own, hidden = [mmap.mmap(file.fileno(), 0, mmap.MAP_PRIVATE) for _ in range(2)]
    shared = mmap.mmap(file.fileno(), 0, mmap.MAP_SHARED, mmap.PROT_READ)
    ssi.mmap.restype = c.c_void_p
    beyond_end = c.c_void_p(ssi.mmap(None, 4 * page, 1, mmap.MAP_PRIVATE, file.fileno(), 0) + 3 * page)
os.unlink(file.name)
address = c.c_void_p(c.addressof(c.c_char.from_buffer(hidden)))
resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, 1 << 20))
for node in [2, 3]:
    own[0] = own[2 * page] = ord('X')
    ssi.mprotect(address, 3 * page, 0)
    child = ssi.rfork(c.c_long(node))
    assert child >= 0
    if child:
        os._exit(os.wait()[1] != 0)
    ssi.mprotect(address, 3 * page, mmap.PROT_READ)
    assert ssi.write(1, beyond_end, 1) == -1
    before = own[::page]
    [each.madvise(mmap.MADV_DONTNEED) for each in (own, hidden, shared)]
    after = [each[::page].decode() for each in (own, hidden, shared)]
    print(os.uname().nodename, *after, before.decode(), flush=True)";
    let program = crate::launch::file(&cluster, "discard.py", program);
    let told = lines(&cluster, &dir, &format!("/usr/bin/python3 {program}"));
    assert_eq!(told, ["node2 abc abc abc XbX", "node3 abc abc abc XbX"]);
}
