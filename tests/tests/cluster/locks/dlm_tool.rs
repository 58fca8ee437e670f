//! Debian's unmodified `dlm_tool` in a node view.

use super::libraries;
use dlm::client::status;
use dlm::{Flags, Mode};
use ssi_tests::cluster;
use ssi_tests::lock_client::LockClient;

#[test]
fn debians_dlm_tool_dumps_the_locks_of_a_lockspace() {
    let cluster = cluster!(2);
    let unpacked = ssi_tests::unpacked("debian/usr");
    let Some(ours) = libraries(&cluster).filter(|_| unpacked.join("sbin/dlm_tool").exists()) else {
        return println!("skipped: Debian's dlm_tool is not there (cargo xtask setup gets it)");
    };
    if !rustix::process::geteuid().is_root() {
        return println!("skipped: the kernel's file is root's");
    }
    let mut program = LockClient::make(&cluster, 1, "films", 0o600);
    assert_eq!(program.lock("a reel", Mode::EX, Flags::NONE).status, status::OK);
    let path = format!("PATH=/run/ssi/bin:{}:/usr/bin:/bin", unpacked.join("sbin").display());
    let libraries =
        format!("LD_LIBRARY_PATH={}:{}", ours.display(), unpacked.join("lib/x86_64-linux-gnu").display());
    let dump = |node| cluster.on(node, &["env", &path, &libraries, "dlm_tool", "lockdump", "films"]);
    let ran = dump(1);
    assert!(ran.code == 0 && ran.out.contains("gr EX rq IV") && ran.out.contains("\"a reel\""), "{ran:?}");
    assert_eq!(dump(2).out, "", "it is held on node 1");
    assert!(!cluster.sh(1, "ls /sys/kernel/debug").out.contains("dlm"), "nobody else sees that");
}
