//! Unmodified programs across two nodes.

use crate::services::programs::{libraries, postgres_bin};
use ssi_tests::cluster;
use ssi_tests::terminal::Terminal;

#[test]
fn tmux_attaches_resizes_and_detaches() {
    let cluster = cluster!(2);
    let tmux = "TERM=xterm LC_ALL=C.UTF-8 tmux -f /dev/null -S /ssi/tmux";
    cluster.ok(2, &format!("{tmux} new -d -s work 'PS1=inner sh'"));
    assert!(cluster.ok(1, &format!("{tmux} ls")).starts_with("work: 1 windows"));
    let mut terminal = Terminal::bash(&cluster, 1);
    terminal.line(&format!("modes=$(stty -g); {tmux} attach && test $modes = $(stty -g)"));
    terminal.shows("inner");
    terminal.resize(31, 97);
    terminal.line("until stty size | grep 97; do sleep 0.05; done; echo on-$(hostname)");
    terminal.shows("on-node2");
    terminal.keys("\u{2}d");
    terminal.shows("[detached");
    assert_eq!(terminal.prompt().1, 0);
    assert_eq!(terminal.run(&format!("{tmux} kill-server")).1, 0);
    cluster.ok(1, &format!("until {tmux} ls 2>&1 | grep 'no server running'; do sleep 0.05; done"));
}

#[test]
fn tmux_uses_passed_pipes_and_fails_with_a_file() {
    let cluster = cluster!(2);
    let tmux = "LC_ALL=C.UTF-8 tmux -f /dev/null -S /ssi/tmux";
    cluster.ok(2, &format!("{tmux} new -d -s work sh"));
    let commands = "echo ls; until grep -qs ^work: /ssi/out; do sleep 0.05; done";
    let output = cluster.ok(1, &format!("({commands}) | {tmux} -C attach | tee /ssi/out"));
    // The server writes to the pipe itself, so a notification can follow the client's last line.
    assert!(output.lines().any(|line| line == "%exit"), "{output}");
    assert_eq!(cluster.ok(1, &format!("echo unread | ({tmux} has; cat)")), "unread");
    assert_eq!(cluster.sh(1, &format!("echo ls | {tmux} -C attach > /ssi/out")).code, 1);
}

#[test]
fn ssh_agent_keeps_a_key_from_another_node() {
    let cluster = cluster!(2);
    cluster.ok(1, "ssh-keygen -q -t ed25519 -N '' -C mine -f /ssi/key");
    let listed = cluster.ok(1, "ssh-agent -a /ssi/agent sh -c 'onnode 2 ssh-add -q /ssi/key && ssh-add -l'");
    assert!(listed.ends_with("mine (ED25519)"), "{listed}");
}

#[test]
#[ignore = "long"]
fn postgresql_authenticates_the_peer() {
    let Some(bin) = postgres_bin() else { return println!("skipped: needs root and PostgreSQL") };
    let cluster = cluster!(2);
    let run = |user| {
        format!("cd /; {} setpriv --reuid {user} --regid nogroup --clear-groups {bin}", libraries(&bin))
    };
    cluster.ok(2, &format!("chmod 777 /ssi; {}/initdb --no-sync -A peer -D /dev/shm/pg", run("nobody")));
    cluster.ok(
        2,
        &format!("{}/pg_ctl start -D /dev/shm/pg -l /dev/shm/log -o '-k /ssi -h \"\"'", run("nobody")),
    );
    let query = |user| format!("{}/psql -h /ssi -U nobody -Atc 'select 6 * 7' postgres", run(user));
    assert_eq!(cluster.ok(1, &query("nobody")), "42");
    let refused = cluster.sh(1, &query("daemon"));
    assert!(refused.err.contains("Peer authentication failed"), "{refused:?}");
}

#[test]
fn a_fakeroot_session_extends_to_another_node() {
    let cluster = cluster!(2);
    let steps = "mknod null c 1 3; onnode 2 chown 5 null; stat -c %u null; onnode 2 find null -type c";
    assert_eq!(cluster.ok(1, &format!("cd /ssi; ssi view --ipc fakeroot-sysv sh -c '{steps}'")), "5\nnull");
    assert_eq!(cluster.ok(2, "stat -c %F /ssi/null"), "regular empty file");
}
