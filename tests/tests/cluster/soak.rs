//! Short runs of the soak in `tests/soak`, which has its own cluster and checks it against a model.

use crate::files::history::first_seed;
use ssi_tests::{cannot_run, scaled, ssi_binary};
use std::path::Path;
use std::process::Command;

const SOAK: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/soak");
/// All faults but the power cut.
const OTHER_FAULTS: &str = "kill-data-daemon,kill-ssid,kill-node,hang-disk,fill-disk,fill-disks,drain,\
     troubled-drain,add-copies,passing-snapshot";

/// Returns its output, unless it cannot run here.
fn soak(store: &str, seconds: u32, without: &str) -> Option<String> {
    let has_disks = rustix::process::geteuid().is_root() && Path::new("/dev/loop-control").exists();
    if let Some(why) = cannot_run().or((!has_disks).then(|| "skipped: needs root and loop devices".into())) {
        println!("{why}");
        return None;
    }
    let mut soak = Command::new("python3");
    soak.args(["-B", SOAK]).arg(ssi_binary()).args(["--store", store, "--without", without]);
    // The soak limits each of its own waits.
    let ran =
        soak.args([format!("--seconds={seconds}"), format!("--seed={}", first_seed())]).output().unwrap();
    let said = String::from_utf8_lossy(&[ran.stdout, ran.stderr].concat()).into_owned();
    assert!(ran.status.success() && said.contains("soak ok"), "{said}");
    Some(said)
}

/// With no time, the soak makes one round.
#[test]
fn a_power_cut_of_all_nodes_keeps_synced_data_snapshots_and_usage() {
    for store in scaled(&["ext4"][..], &["ext4", "xfs"]) {
        let Some(said) = soak(store, scaled(0, 180), OTHER_FAULTS) else { return };
        assert!(said.contains("round 1 (power-cut)"), "{said}");
    }
}

#[test]
fn all_features_together_give_the_results_of_the_model_on_xfs() {
    soak("xfs", scaled(60, 900), "");
}
