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
