//! Kernels that lack a feature, and security modules that deny one. A seccomp filter around the product stands in for them.

use ssi_tests::{Cluster, cannot_run, run, ssi_binary};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use tempfile::TempDir;

/// A wrapper of `ssi` under which the system call `number` fails with `errno` if its second argument has a bit of `mask`.
fn ssi_without(number: i64, mask: u32, errno: i32) -> (TempDir, PathBuf) {
    let directory = tempfile::tempdir().unwrap();
    let wrapper = directory.path().join("ssi");
    // Another user may be unable to reach the build.
    let ssi = directory.path().join("copy/ssi");
    std::fs::create_dir(directory.path().join("copy")).unwrap();
    for name in ["ssi", "ssi-quick"] {
        std::fs::copy(ssi_binary().with_file_name(name), ssi.with_file_name(name)).unwrap();
    }
    let script = format!(
        r#"#!/usr/bin/python3
import ctypes, os, struct, sys
LOAD, EQUAL, HAS_BIT, RETURN = 0x20, 0x15, 0x45, 0x06
program = [(LOAD, 0, 0, 0), (EQUAL, 0, 3, {number}), (LOAD, 0, 0, 24), (HAS_BIT, 0, 1, {mask}),
           (RETURN, 0, 0, 0x50000 | {errno}), (RETURN, 0, 0, 0x7fff0000)]
code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in program))
libc = ctypes.CDLL(None)
if os.geteuid():
    libc.prctl(38, *map(ctypes.c_long, (1, 0, 0, 0)))
assert libc.prctl(22, ctypes.c_long(2), struct.pack("HP", len(program), ctypes.addressof(code))) == 0
os.execv({ssi:?}, ["ssi"] + sys.argv[1:])
"#
    );
    std::fs::write(&wrapper, script).unwrap();
    for path in [directory.path(), &wrapper] {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
    }
    (directory, wrapper)
}

#[test]
fn without_the_killable_wait_calls_that_could_run_twice_are_refused_and_the_rest_works() {
    if let Some(why) = cannot_run() {
        return println!("{why}");
    }
    let (_directory, wrapper) = ssi_without(libc::SYS_seccomp, 1 << 5, libc::EINVAL);
    let cluster = Cluster::start_of(&wrapper, 2, &[]);
    assert!(cluster.sh(1, "ssi doctor").out.contains("lacks SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV"));
    let program = r#"
import ctypes, errno, os, signal, struct, subprocess
libc = ctypes.CDLL(None, use_errno=True)
outcome = lambda result: errno.errorcode[ctypes.get_errno()] if result == -1 else "ok"
remote = subprocess.Popen(["onnode", "2", "sh", "-c", "sleep 60 & echo $!; wait"], stdout=subprocess.PIPE)
pid, message = int(remote.stdout.readline()), struct.pack("q", 1) + b"x"
print(outcome(libc.msgsnd(2 << 23, message, 1, 0)), outcome(libc.kill(pid, signal.SIGRTMIN)), outcome(libc.kill(pid, 15)))
remote.wait()
signal.signal(signal.SIGALRM, lambda *_: None), signal.siginterrupt(signal.SIGALRM, False)
signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)
print({outcome(libc.semget(key, 1, 0o3600)) for key in range(1, 201)}, outcome(libc.msgsnd(libc.msgget(0, 0o600), message, 1, 0)))
signal.setitimer(signal.ITIMER_REAL, 0)"#;
    let ran = cluster.on(1, &["/usr/bin/python3", "-c", program]);
    assert_eq!(ran.out.trim(), "ENOSYS ENOSYS ok\n{'ok'} ok", "{}", ran.err);
    assert_eq!(
        cluster.ok(1, "ssirun -n 2 -ppn 1 hostname | sort > /ssi/names; onnode 2 cat /ssi/names"),
        "node1\nnode2"
    );
}

#[test]
fn the_doctor_notices_user_namespaces_in_which_nothing_may_be_mounted() {
    let namespaces = |ssi: PathBuf| {
        let mut doctor = Command::new("setpriv");
        if rustix::process::geteuid().is_root() {
            doctor.args(["--reuid=65534", "--regid=65534", "--clear-groups"]);
        }
        doctor.arg(ssi).arg("doctor").env_remove("SSI_DIR");
        let out = run(doctor).out;
        out.lines().find(|line| line.contains(" namespaces ")).unwrap_or_default().to_owned()
    };
    if !namespaces(ssi_binary()).starts_with("ok") {
        return println!("skipped: an ordinary user cannot run ssi in a user namespace here");
    }
    let (_directory, wrapper) = ssi_without(libc::SYS_mount, u32::MAX, libc::EACCES);
    let line = namespaces(wrapper);
    assert!(line.starts_with("FAILED") && line.contains("Permission denied"), "{line}");
}
