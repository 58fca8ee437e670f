//! What `ssi lvm` and `ssi gfs2` refuse. `cargo xtask test-shared-disk` tests them at work.

use serde_json::Value;
use ssi_tests::cluster;

#[test]
fn nothing_is_enabled_without_fencing() {
    let cluster = cluster!(2);
    let ran = cluster.sh(2, "ssi gfs2 enable");
    assert!(ran.code == 1 && ran.err.contains("the voter node1 cannot fence this node"), "{ran:?}");
    for feature in ["lvm", "gfs2"] {
        let ran = cluster.sh(1, &format!("ssi {feature} enable"));
        let reasons = ["no fencing agent", "[[fence]]", "a machine of its own"];
        assert!(ran.code == 1 && reasons.iter().all(|reason| ran.err.contains(reason)), "{ran:?}");
        let status = cluster.ok(1, &format!("ssi {feature} status --json && ssi {feature} disable"));
        assert_eq!(serde_json::from_str::<Value>(&status).unwrap()["state"], "disabled");
    }
    let ran = cluster.sh(1, "ssi gfs2 confirm-off node9");
    assert!(ran.code == 1 && ran.err.contains("no node \"node9\""), "{ran:?}");
    let findings: Vec<Value> = serde_json::from_str(&cluster.sh(1, "ssi doctor --json").out).unwrap();
    let found = findings.iter().find(|found| found["check"] == "gfs2").unwrap();
    assert!(found["status"] == "ok" && found["detail"].to_string().contains("no fencing agent"), "{found}");
}
