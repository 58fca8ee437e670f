//! Which servers start, and what is said about the others.

use super::{PLACE, await_that, start};
use crate::services::refused;
use serde_json::Value;

/// Adds DF_SYMBOLIC to the flags of a library, so that it calls its own functions, as after `-Bsymbolic-functions`.
const BIND_LOCALLY: &str = "import struct, sys; old, new = (struct.pack('QQ', 30, flags) for flags in (8, 10)); \
                            sys.stdout.buffer.write(sys.stdin.buffer.read().replace(old, new))";

#[test]
fn a_server_that_is_untested_or_bypasses_the_library_is_refused_with_the_reason() {
    let Some((cluster, _)) = start(1) else { return };
    let add = format!("ssi share add lab /ssi/lab {PLACE}");
    for (library, function) in
        [("ganesha/libganesha_nfsd.so.*.*", "fsal_test_access"), ("*/ganesha/libfsalvfs.so", "vfs_")]
    {
        cluster.ok(
            1,
            &format!(
                "set -e /usr/lib/{library}; /usr/bin/python3 -Sc \"{BIND_LOCALLY}\" < $1 > /ssi/{function}.so
                mount --bind /ssi/{function}.so $1"
            ),
        );
        refused(&cluster, &add, "cannot be replaced");
        await_that("the failure is listed", || {
            let listed: Value = serde_json::from_str(&cluster.ok(1, "ssi share list --json")).unwrap();
            listed[0]["state"] == "failing" && listed[0]["reason"].as_str().unwrap().contains(function)
        });
        await_that("the table has it", || cluster.ok(1, "ssi share list").contains("-Bsymbolic-functions"));
        cluster.ok(1, &format!("ssi share remove lab && umount /usr/lib/{library}"));
    }
    cluster.ok(
        1,
        "cd /ssi; echo 'echo NFS-Ganesha Release = V6.50' > other; chmod +x other
        mount --bind other /usr/bin/ganesha.nfsd",
    );
    refused(&cluster, &add, "versions 4.3 and 6.5");
}

#[test]
#[ignore = "long"]
fn a_server_starts_without_the_capability_to_raise_limits() {
    rustix::thread::remove_capability_from_bounding_set(rustix::thread::CapabilitySet::SYS_RESOURCE)
        .unwrap_or_else(|error| assert!(!rustix::process::geteuid().is_root(), "{error}"));
    let Some((_cluster, mut client)) = super::serve("touch f", 120) else { return };
    assert_eq!(client.ask("Mount('10.77.0.100:/lab').list('/')"), "f");
}
