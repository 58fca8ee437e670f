//! What the node's mount does for a server, and for nobody else.

use super::{PLACE, SERVICE, await_sessions, await_that, job_can_lock, serve, start};
use crate::files::durability::lose_a_write;
use crate::files::restart_daemon;
use crate::services::refused;

#[test]
fn each_writer_hears_of_a_loss_that_a_job_has_heard_of_first() {
    let Some((cluster, mut client)) = start(3) else { return };
    let mut job = lose_a_write(&cluster);
    cluster.ok(2, &format!("chmod 666 /ssi/f && ssi share add lab /ssi {PLACE} --nodes 2 --lease 120"));
    await_sessions(&cluster, &mut client);
    client.run("a, b, idle = map(Session, 'abc')\nfor each in a, b, idle: each.open('f', FOR_WRITING)");
    client.run("a.write('f', b'a'); b.write('f', b'b')");
    restart_daemon(&cluster, 2, "ssid-data");
    assert_eq!(job.eval("os.fsync(f)"), "EIO");
    assert_eq!(["a.commit('f')", "b.commit('f')"].map(|code| client.ask(code)), ["IO", "IO"]);
    assert_eq!(job.eval("os.fsync(f)"), "ok");
    assert_eq!(client.ask("a.write('f', b'a', is_stable=True)"), "IO");
    client.run("a.close('f'); b.close('f')");
    await_that("the file can be synced again", || client.ask("idle.commit('f')") == "None");
}

#[test]
fn only_the_locks_of_a_server_outlive_their_process_also_under_the_next_daemon() {
    let Some((cluster, mut client)) = serve("install -m 666 /dev/null f", 120) else { return };
    let register = "import fcntl; fcntl.ioctl(open('/ssi/lab/f'), 0x401053b0, bytes(16))";
    refused(&cluster, &format!("setpriv --reuid 1001 /usr/bin/python3 -Sc \"{register}\""), "not permitted");
    client.run("Session('early').lock('f', 0)");
    restart_daemon(&cluster, 1, "ssid-data");
    client.run("Session('late').lock('f', 1)");
    assert!(job_can_lock(&cluster, 2));
    cluster.ok(1, &format!("ssi service stop {SERVICE}"));
    assert_eq!([0, 1, 2].map(|byte| job_can_lock(&cluster, byte)), [false, false, true]);
}

#[test]
fn the_handle_of_what_a_job_has_removed_or_replaced_is_stale_unless_it_is_open() {
    let Some((cluster, mut client)) = start(2) else { return };
    cluster.ok(1, &format!("ssi share add lab /ssi/lab {PLACE} --nodes 1 --lease 120"));
    await_sessions(&cluster, &mut client);
    client.run("s, reader = Session('a'), Session('b')");
    for (node, trash) in [(1, "0s"), (2, "0s"), (1, "1d"), (2, "1d")] {
        let top = format!("{node}-{trash}");
        let job = |script: &str| cluster.ok(node, &format!("set -e; umask 0; cd /ssi/lab/{top}; {script}"));
        cluster.ok(node, &format!("ssi fs config --trash {trash}; mkdir -m 777 /ssi/lab/{top}"));
        job("echo old | tee replaced removed held read; mkdir directory; ln -s old link");
        client.run(&format!(
            "replaced, removed, held, read, directory, link = (s.handle('{top}/' + name) for name in \
             'replaced removed held read directory link'.split()); reader.open_handle(read, FOR_READING)"
        ));
        job("{ setsid -f sleep 1000 > /dev/null 2>&1 < /dev/null; } 3< held
            for name in replaced held read; do echo new > next; mv next $name; done
            rm removed link; rmdir directory; mkdir directory; touch removed directory/f; ln -s new link");
        for (code, expected) in [
            ("s.open_handle(replaced, FOR_WRITING)", "STALE"),
            ("s.set(replaced, valued(SIZE, 0, 0))", "STALE"),
            ("s.get(removed, MODE)", "STALE"),
            ("s.get(link, MODE)", "STALE"),
            ("s.call(directory, *lookups('f'))", "STALE"),
            ("s.open_handle(held, FOR_WRITING)", "STALE"),
            ("s.open_handle(read, FOR_READING)", "STALE"),
            ("reader.open_handle(read, FOR_WRITING)", "STALE"),
            ("reader.get(read, SIZE), reader.read(read, 3)", "(4, b'old')"),
        ] {
            assert_eq!(client.ask(code), expected, "{top}: {code}");
        }
        // The server's threads take turns, and none may remember a name from an earlier request.
        let after_lookup = format!("s.handle('{top}/held'); s.open_handle(held, FOR_WRITING)");
        (0..50).for_each(|_| assert_eq!(client.ask(&after_lookup), "STALE", "{top}"));
    }
}
