//! `ssi checkpoint PID FILE` and `ssi restart`.

use super::{Script, can_move, compile, compile_source, start_state};
use ssi_tests::{Cluster, cluster};

const USER: &str = "setpriv --reuid 61028 --regid 61028 --clear-groups";
/// Prints its pid, and then runs each line of its input.
const SHELL: &str = r#"bash -c 'echo $$; while read -r line; do eval "$line"; echo "status $?"; done'"#;

fn start_shell(cluster: &Cluster, prefix: &str, first: &str) -> (Script, String) {
    let mut shell = Script::start(cluster, 1, &format!("cd /ssi; {prefix} {SHELL}; echo ended"));
    let pid = shell.line();
    run(&mut shell, first);
    (shell, pid)
}

#[track_caller]
fn run(shell: &mut Script, line: &str) {
    shell.send(line);
    assert_eq!(shell.line(), "status 0", "{line}");
}

#[track_caller]
fn assert_fails(cluster: &Cluster, command: &str, code: i32, reason: &str) {
    let ran = cluster.sh(2, &format!("cd /ssi; {command}"));
    assert!(ran.code == code && ran.err.contains(reason), "{command}: {ran:?}");
}

#[test]
fn a_process_is_restarted_with_all_its_state_and_can_move_on() {
    let Some(dir) = compile(&["-DRESTARTED"]) else { return };
    let cluster = cluster!(2);
    let user = if rustix::process::geteuid().is_root() { USER } else { "" };
    let (mut script, pid) = start_state(&cluster, &dir, user, "6 /ssi");
    let warnings = cluster.ok(2, &format!("{user} ssi checkpoint {pid} /ssi/image 2>&1 && chmod 600 /ssi/*"));
    assert!(user.is_empty() || warnings.contains("a restart could not open /ssi/log"), "{warnings}");
    assert_eq!((script.node(), script.finish()), (1, "status 7".into()));
    let restart = format!("cd /; {user} ssi restart --roll-back /ssi/image; echo status $?");
    let mut script = Script::start(&cluster, 2, &restart);
    assert_eq!((script.node(), cluster.ok(1, &format!("where_pid {pid}"))), (2, "2".into()));
    for node in [1, 2] {
        cluster.ok(1, &format!("migrate {pid} {node}"));
        assert_eq!(script.node(), node);
    }
    cluster.ok(1, &format!("{user} ssi checkpoint {pid} /ssi/image --kill"));
    assert_eq!(script.line(), "status 137");
    let mut script = Script::start(&cluster, 1, &restart);
    assert_eq!((script.node(), script.finish()), (1, "status 7".into()));
    super::assert_ran_once(&cluster, "/ssi/log");
}

#[test]
fn the_monotonic_clock_goes_on_from_the_checkpoint() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(1);
    let (shell, pid) = start_shell(&cluster, "", "true");
    cluster.ok(1, &format!("ssi checkpoint {pid} /ssi/image --kill"));
    drop(shell);
    // It is behind the machine's, by the time for which the process was saved.
    let is_behind = "grep -q ^monotonic.*- /proc/self/timens_offsets";
    assert_eq!(cluster.ok(1, &format!("cd /; echo '{is_behind}' | ssi restart /ssi/image")), "status 0");
}

/// The origin holds the pid for a moment after the process has ended on another node.
#[test]
#[ignore = "long"]
fn a_process_can_be_restarted_again_as_soon_as_it_has_ended() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    let (shell, pid) = start_shell(&cluster, "", "true");
    cluster.ok(1, &format!("ssi checkpoint {pid} /ssi/image --kill"));
    drop(shell);
    let restarts =
        "for node in $(yes '2 1' | head -n 30); do echo : | ssi restart /ssi/image --node $node; done";
    for _ in 0..5 {
        assert_eq!(cluster.ok(1, &format!("cd /; {restarts} 2>&1 | uniq -c | xargs")), "60 status 0");
    }
}

#[test]
fn the_objects_of_an_event_loop_are_saved_and_left_as_they_were() {
    let Some(dir) = compile_source("event_loop", &[]) else { return };
    let cluster = cluster!(2);
    let user = if rustix::process::geteuid().is_root() { USER } else { "" };
    let (mut script, pid) = start_state(&cluster, &dir, user, "");
    cluster.ok(1, &format!("{user} ssi checkpoint {pid} /ssi/image"));
    assert_eq!((script.node(), script.finish()), (1, "status 7".into()));
    assert_eq!(Script::start(&cluster, 2, &format!("cd /; {user} ssi restart /ssi/image")).node(), 2);
}

#[test]
fn a_restart_notices_changed_files_and_undoes_only_what_it_may() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    let open = "echo in >in; echo old >db; exec 3<in 4>out 5>>log 6<>db; echo 1 >&4; echo 1 >&5";
    let (mut shell, pid) = start_shell(&cluster, "", open);
    cluster.ok(1, &format!("cd /ssi; ssi checkpoint {pid} image; cp -p in in.kept"));
    run(&mut shell, "echo later >&4; echo later >&5; echo new >&6");
    assert_eq!(shell.finish(), "ended");
    let files = |command: &str| cluster.ok(2, &format!("cd /ssi; {command} && cat out log db | xargs"));
    assert_fails(&cluster, "ssi restart image", 125, "/ssi/db has changed (--roll-back");
    assert_fails(
        &cluster,
        "echo IN >in; ssi restart --roll-back image",
        125,
        "the input /ssi/in has changed",
    );
    let rewrite = "touch -r in.kept in; ssi restart --roll-back image";
    assert_fails(&cluster, rewrite, 125, "the input /ssi/in has changed");
    let replace = "mv in in.first; echo IN >in; touch -r in.kept in; ssi restart --roll-back image";
    assert_fails(&cluster, replace, 125, "the input /ssi/in has changed");
    assert_eq!(files("mv in.first in; cp -p in.kept in"), "1 later 1 later new");
    let restart = "echo 'echo 2 >&4; echo 2 >&5' | ssi restart >/dev/null image";
    assert_eq!(files(&format!("{restart} --force")), "1 2 1 later 2 new");
    assert_eq!(files(&format!("{restart} --roll-back")), "1 2 1 2 old");
    assert_fails(&cluster, "echo another run >out; ssi restart image", 125, "/ssi/out has changed");
}

#[test]
fn a_restart_warns_before_it_writes_over_later_changes() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(1);
    let (shell, pid) = start_shell(&cluster, "", "exec 4>table; truncate -s 9 table");
    cluster.ok(1, &format!("ssi checkpoint --kill {pid} /ssi/image"));
    assert_eq!(shell.line(), "ended");
    assert_eq!(cluster.ok(1, "ssi restart /ssi/image 2>&1"), "");
    let warning = cluster.ok(1, "echo other 1<>/ssi/table; ssi restart /ssi/image 2>&1");
    assert!(warning.contains("/ssi/table was written after the checkpoint"), "{warning}");
}

#[test]
fn a_failed_save_keeps_the_checkpoint_and_a_bad_restart_is_refused() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    let (mut shell, pid) = start_shell(&cluster, "", "printf -v big %1000000s; x=1");
    let save = format!("ssi checkpoint {pid} /ssi/image");
    let sizes =
        [(); 2].map(|()| cluster.ok(1, &format!("{save} && stat -c %s /ssi/image")).parse::<u64>().unwrap());
    assert!(sizes[0] > 1_000_000 && sizes[1] - sizes[0] < 100_000, "{sizes:?}");
    assert_fails(&cluster, "ssi restart image", 125, &format!("process {pid} exists, on node 1"));
    run(&mut shell, "x=2");
    assert_fails(
        &cluster,
        &format!("prlimit --fsize={} {save} --kill", sizes[1] + 5_000),
        1,
        "File too large",
    );
    assert_fails(
        &cluster,
        &format!("echo text >notes; ssi checkpoint {pid} notes"),
        1,
        "is not a checkpoint",
    );
    for (obstacle, reason) in [
        ("exec 7>/dev/shm/scratch", "descriptor 7 is a writable node-local file"),
        ("exec 7>lock; flock 7", "descriptor 7 is a locked file"),
        ("exec 7> >(cat)", "descriptor 7 is a pipe to another process"),
        ("true", "it has child processes"),
    ] {
        run(&mut shell, obstacle);
        assert_fails(&cluster, &format!("{save} --kill"), 1, reason);
    }
    assert_eq!(shell.finish(), "ended");
    for (damage, reason) in [
        ("cat notes >copy", "it is not a checkpoint"),
        ("truncate -s -1 copy", "it is truncated"),
        ("dd if=notes of=copy bs=1 seek=99999 conv=notrunc", "it is damaged"),
        ("chmod g+w copy", "others may have changed it"),
    ] {
        assert_fails(&cluster, &format!("cp image copy; {damage}; ssi restart copy"), 125, reason);
    }
    assert_eq!(
        cluster.ok(2, "echo 'echo $$ $x ${#big}; exit' | ssi restart /ssi/image"),
        format!("{pid} 1 1000000")
    );
}

#[test]
fn a_checkpoint_gives_no_rights() {
    if !can_move() || !rustix::process::geteuid().is_root() {
        return println!("skipped: it needs root, for a second user");
    }
    let cluster = cluster!(2);
    let (shell, pid) = start_shell(&cluster, "", "umask 077; echo text >secret; exec 3<secret");
    assert_fails(&cluster, &format!("{USER} ssi checkpoint {pid} image"), 1, "the right to trace it");
    assert_eq!(
        cluster.ok(1, &format!("cd /ssi; ssi checkpoint --kill {pid} image; stat -c %a image")),
        "600"
    );
    assert_eq!(shell.line(), "ended");
    assert_fails(&cluster, "chown 61028 image; ssi restart image", 125, "it belongs to user 61028");
    assert_fails(&cluster, &format!("{USER} ssi restart image"), 125, "/ssi/secret: Permission denied");
    let mut shell =
        Script::start(&cluster, 2, &format!("cd /ssi; chmod 644 secret; {USER} ssi restart image"));
    run(&mut shell, "read -u 3 word && [ $word = text ]");
    let fields =
        format!("grep -E '^(Uid|Gid|Groups|Cap[IPEA])' /proc/{pid}/status | cut -f 2- | xargs -n1 | sort -u");
    assert_eq!(cluster.ok(2, &fields), "0000000000000000\n61028");
    assert_fails(
        &cluster,
        &format!("ssi checkpoint {pid} second; ssi restart second"),
        125,
        "would run as root",
    );
}

#[test]
fn blocked_transfers_are_completed_after_a_save_a_move_and_a_restart() {
    let Some(dir) = compile_source("transfers", &[]) else { return };
    let cluster = cluster!(2);
    let (mut script, pid) = start_state(&cluster, &dir, "", "");
    cluster.ok(1, &format!("ssi checkpoint {pid} /ssi/image"));
    assert_eq!(script.node(), 1);
    for node in [2, 1] {
        cluster.ok(1, &format!("migrate {pid} {node}"));
        assert_eq!(script.node(), node);
    }
    assert_eq!(script.finish(), "status 7");
    assert_fails(&cluster, "ssi restart image </dev/null", 7, "");
}

/// No shadow holds its pid on the node that has allocated it, but a proxy.
#[test]
fn signals_reach_a_restarted_process_after_each_move() {
    if !super::can_move() {
        return;
    }
    let cluster = cluster!(3);
    let program = "import os, signal, time
signal.signal(signal.SIGUSR1, lambda *_: os.write(1, os.uname().nodename.encode() + b'\\n'))
print(os.getpid(), flush=True)
while True:
    if os.path.exists('/ssi/once'):
        os.unlink('/ssi/once')
        os.write(1, b'restarted\\n')
    time.sleep(0.02)";
    let program = crate::launch::file(&cluster, "answer.py", program);
    let first = Script::start(&cluster, 1, &format!("cd /; /usr/bin/python3 {program}; :"));
    let pid = first.line();
    cluster.ok(1, &format!("ssi checkpoint {pid} /ssi/image --kill && touch /ssi/once"));
    let script = Script::start(&cluster, 1, "cd /; ssi restart /ssi/image --node 1");
    assert_eq!(script.line(), "restarted");
    cluster.ok(1, &format!("migrate {pid} 2"));
    // The periodic review would take up to 10 s.
    ssi_tests::wait_until("its pid is reserved", std::time::Duration::from_secs(2), || {
        cluster.sh(1, &format!("kill -0 {pid}")).code == 0
    });
    for node in [3, 2].repeat(ssi_tests::scaled(2, 25)) {
        cluster.ok(1, &format!("migrate {pid} {node} && kill -USR1 {pid}"));
        assert_eq!(script.line(), format!("node{node}"));
    }
    cluster.ok(1, &format!("kill -KILL {pid}"));
    ssi_tests::wait_until("its pid is free", super::WAIT_LIMIT, || {
        cluster.sh(1, &format!("kill -0 {pid}")).code == 1
    });
}

#[test]
fn an_event_loop_that_waits_for_input_sees_the_end_of_dev_null() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(1);
    let program = "import os, select
loop = select.epoll(); loop.register(0, select.EPOLLIN); print(os.getpid(), flush=True)
loop.poll(); print(os.read(0, 9))";
    let script = Script::start(&cluster, 1, &format!("cd /; /usr/bin/python3 -c '{program}'; echo ended"));
    cluster.ok(1, &format!("ssi checkpoint {} /ssi/image --kill", script.line()));
    assert_eq!(script.line(), "ended");
    assert_eq!(cluster.ok(1, "ssi restart /ssi/image </dev/null"), "b''");
}
