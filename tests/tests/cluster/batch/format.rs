//! The on-disk format of the batch queue.

use super::{show, submit, wait_for};
use crate::files::stores::{await_up, halt, on_host};
use crate::launch::{TIMEOUT, fails};
use ssi_tests::faults::NetworkNamespace;
use ssi_tests::{Cluster, cluster, wait_until};

/// Halts all nodes and installs format2.tar.gz, a stored queue of release 0.1 with the jobs that format2.sh submits.
fn install_fixture(cluster: &Cluster) -> Vec<NetworkNamespace> {
    let networks = halt(cluster, &[1, 2, 3]);
    on_host(cluster, concat!("tar xzf ", env!("CARGO_MANIFEST_DIR"), "/tests/cluster/batch/format2.tar.gz"));
    networks
}

#[test]
fn new_operations_wait_until_every_voter_has_reported_its_version() {
    let cluster = cluster!(3);
    let networks = install_fixture(&cluster);
    networks[..2].iter().for_each(|network| cluster.start_node(network));
    wait_for(&cluster, "1", "queued");
    wait_until("node 1 runs commands", TIMEOUT, || cluster.sh(1, "ssi jobs").code == 0);
    fails(&cluster, "echo true | ssi job submit -J 1-2 -", 1, &["node 3", "upgraded"]);
    fails(&cluster, "ssi job hold 1", 1, &["node 3", "upgraded"]);
    assert_eq!(submit(&cluster, "", "true"), "39.ssi");
    cluster.start_node(&networks[2]);
    wait_until("a hold is accepted", TIMEOUT, || cluster.sh(1, "ssi job hold 1").code == 0);
}

#[test]
fn a_queue_of_format_2_opens_whole() {
    let cluster = cluster!(3);
    install_fixture(&cluster).iter().for_each(|network| cluster.start_node(network));
    await_up(&cluster);

    assert_eq!(wait_for(&cluster, "1", "queued")["reason"], "waiting for Maui");
    assert_eq!(cluster.ok(1, "ssi jobs --all | grep -c 'cancelled.*filler'"), "36");
    assert_eq!(show(&cluster, "37")["message"], "cancelled by ssi job kill");
    let dependent = submit(&cluster, "-W depend=afterok:1:38,afternotok:2", "true");
    assert_eq!(dependent, "39.ssi");
    cluster.ok(1, "ssi wikid --release");
    wait_for(&cluster, &dependent, "completed");
    assert_eq!(cluster.ok(1, "cat /ssi/early /ssi/late"), "1.ssi early red 2 60\n38.ssi");
}
