//! A signal to a shadow reaches the remote process that it stands for, subject to the sender's permissions.

use ssi_tests::{cluster, wait_until};
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

const WAIT_LIMIT: Duration = Duration::from_secs(30);

#[test]
fn what_a_killed_process_has_started_lives_on() {
    let cluster = cluster!(2);
    let script = "onnode 2 sh -c 'sleep 1000 & wait' < /dev/null > /dev/null 2>&1 & echo $!";
    let pid = cluster.ok(1, script);
    let child = || cluster.sh(2, "pgrep -fx 'sleep 1000'").out;
    wait_until("it has a child", WAIT_LIMIT, || !child().is_empty());
    cluster.ok(1, &format!("kill -KILL {pid}"));
    wait_until("it has ended", WAIT_LIMIT, || cluster.sh(2, &format!("kill -0 {pid}")).code != 0);
    assert!(!child().is_empty());
    cluster.ok(1, &format!("kill {}", child().trim()));
}

#[test]
fn a_process_that_has_become_another_users_lives_on() {
    if !rustix::process::geteuid().is_root() {
        return println!("skipped: there is one user here");
    }
    let cluster = cluster!(2);
    let directory = tempfile::tempdir().unwrap();
    std::fs::set_permissions(directory.path(), Permissions::from_mode(0o755)).unwrap();
    let sudo = directory.path().join("sudo");
    std::fs::copy("/usr/bin/python3", &sudo).unwrap();
    std::fs::set_permissions(&sudo, Permissions::from_mode(0o4755)).unwrap();
    let become_root = "import os; os.setresuid(0, 0, 0); os.execvp('sleep', ['sleep', '1000'])";
    let user = "setpriv --reuid 4242 --regid 4242 --clear-groups";
    let pid = cluster.ok(
        1,
        &format!(
            "cd /; {user} onnode 2 {} -c \"{become_root}\" < /dev/null > /dev/null 2>&1 & echo $!",
            sudo.display()
        ),
    );
    let runs =
        || cluster.sh(2, &format!("ps -o uid=,comm= -p {pid}")).out.split_whitespace().eq(["0", "sleep"]);
    wait_until("it is root's", WAIT_LIMIT, runs);
    cluster.ok(1, &format!("{user} kill -KILL {pid}"));
    let ask = |who: &str| cluster.sh(1, &format!("{who} env kill -0 {pid}"));
    wait_until("its number is borne again", WAIT_LIMIT, || ask("").code == 0);
    assert!(runs() && ask(user).err.contains("not permitted"), "{:?}", ask(user));
    cluster.ok(1, &format!("kill -KILL {pid}"));
    wait_until("root has killed it", WAIT_LIMIT, || !runs());
}

/// Even signals that the kernel may also raise for the shadow itself are forwarded, if a process sent them.
#[test]
fn what_a_process_sends_reaches_the_command() {
    let cluster = cluster!(2);
    for signal in ["PIPE", "TTIN", "WINCH"] {
        let caught = format!(
            "onnode 2 bash -c 'trap \"echo caught; exit 7\" {signal}; echo ready; while :; do sleep 0.05; done' > $0 & \
             until grep -q ready $0; do sleep 0.05; done; kill -{signal} $!; wait $!; echo $? $(cat $0); rm $0"
        );
        assert_eq!(
            cluster.on(1, &["bash", "-c", &caught, "/dev/shm/caught"]).out,
            "7 ready caught\n",
            "{signal}"
        );
    }
    // Signal at different moments of the start-up, of both `ssi-quick` and the full `ssi`.
    let early = "for i in $(seq 0 10 190); do for onnode in onnode 'onnode -n'; do $onnode 2 sleep 1045 & \
                 for ((j = i * i / 10; j > 0; j--)); do :; done; kill -PIPE $!; wait $!; echo $?; done; done | sort -u";
    assert_eq!(cluster.ok(1, early), "141");
    // Only the command must stop. From a terminal these signals would stop the whole group, including this script.
    for signal in ["TTIN", "TTOU"] {
        let stopped = format!(
            "onnode 2 sleep 1045 & kill -{signal} $!; until grep -q '^State:.T' /proc/$!/status; do sleep 0.05; done; \
             kill -KILL $!; wait $!; echo $?"
        );
        assert_eq!(cluster.ok(1, &stopped), "137", "{signal}");
    }
}

/// timeout(1) sends all signals twice, to the command and to its group.
#[test]
fn a_signal_while_a_command_ends_changes_nothing() {
    let cluster = cluster!(2);
    // Two signals that would merge on one machine may both be delivered here. The command triggers timeout(1)'s alarm itself,
    // once its handler is installed.
    let ends = "onnode 2 perl -e '$SIG{TERM} = sub { $SIG{TERM} = IGNORE; syswrite STDOUT, \"saved\"; exit 7 }; \
                kill ALRM => getppid; sleep 60'";
    // Until timeout(1) has returned from fork, an alarm makes it exit without signalling anybody.
    let once_waited_for = "sh -c 'until grep -q ^State:.S /proc/$PPID/status; do :; done; exec \"$@\"' sh";
    let all = format!(
        "for i in $(seq 25); do echo $(timeout --preserve-status 50 {once_waited_for} {ends}; echo $?); done | sort | uniq -c"
    );
    assert_eq!(cluster.ok(1, &all).split_whitespace().collect::<Vec<_>>(), ["25", "saved7"]);
}

/// A remote command keeps both real and effective ids, so it can drop privileges.
#[test]
fn a_program_can_give_up_what_it_was_lent() {
    if !rustix::process::geteuid().is_root() {
        return println!("skipped: there is one user here");
    }
    let cluster = cluster!(2);
    let ids = "perl -e 'print \"$< $> $( $)\"'";
    let lent = |command: &str| {
        cluster.ok(1, &format!("perl -e '$( = 61004; $< = 61003; exec @ARGV' {command} {ids}"))
    };
    assert_eq!(lent("onnode 2"), lent(""));
    assert!(lent("onnode 2").starts_with("61003 0 61004"));
}

#[test]
fn who_has_waited_for_a_command_that_was_killed_finds_it_gone() {
    let cluster = cluster!(2);
    let gone = "for i in $(seq 20); do onnode 2 sleep 9 & until grep -q sleep /proc/$!/comm; do :; done; \
                kill -9 $!; wait $!; [ -d /proc/$! ] && echo still there; done 2> /dev/null";
    assert_eq!(cluster.sh(1, gone).out, "");
}

#[test]
fn a_command_can_come_back_to_its_first_node() {
    let cluster = cluster!(2);
    assert_eq!(cluster.ok(1, "for i in $(seq 30); do onnode 2 onnode 1 true || echo failed; done"), "");
}
