//! The on-disk format of the batch queue.

use super::{assert_contains, show, submit, wait_for};
use crate::files::stores::{await_up, halt, on_host};
use crate::launch::{TIMEOUT, fails};
use ssi_tests::faults::NetworkNamespace;
use ssi_tests::{Cluster, cluster, quoted, wait_until};

/// Halts all nodes and installs NAME.tar.gz, a stored queue of an earlier release with the jobs that NAME.sh submits.
fn install_fixture(cluster: &Cluster, name: &str) -> Vec<NetworkNamespace> {
    let networks = halt(cluster, &[1, 2, 3]);
    on_host(
        cluster,
        &format!("tar xzf {}/tests/cluster/batch/{name}.tar.gz", quoted(env!("CARGO_MANIFEST_DIR"))),
    );
    networks
}

#[test]
fn new_operations_wait_until_every_voter_has_reported_its_version() {
    let cluster = cluster!(3);
    let networks = install_fixture(&cluster, "format2");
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
    install_fixture(&cluster, "format2").iter().for_each(|network| cluster.start_node(network));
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

#[test]
fn a_queue_of_release_0_2_opens_whole() {
    let cluster = cluster!(3, "--cpus", "2");
    let networks = install_fixture(&cluster, "release-0.2");
    networks[..2].iter().for_each(|network| cluster.start_node(network));
    wait_for(&cluster, "1", "completed");
    wait_until("node 1 runs commands", TIMEOUT, || cluster.sh(1, "ssi jobs").code == 0);
    fails(&cluster, "echo true | ssi job submit -r y -", 1, &["node 3", "upgraded"]);
    fails(&cluster, "ssi job config --confine on", 1, &["node 3", "upgraded"]);
    cluster.start_node(&networks[2]);
    await_up(&cluster);
    wait_until("a new setting is accepted", TIMEOUT, || {
        cluster.sh(1, "ssi job config --confine on").code == 0
    });

    assert_eq!(show(&cluster, "1")["exit_code"], 7);
    assert_eq!(cluster.ok(1, "ssi jobs --all | grep -c 'cancelled.*filler'"), "36");
    assert_contains(&cluster.ok(1, "ssi job config"), &["kill-delay: 33 s"]);
    assert_contains(&cluster.ok(1, "ssi job limit"), &[" 5 "]);
    cluster.ok(1, "ssi job release 2");
    wait_for(&cluster, "43", "completed");
    let note = match ssi_tests::has_cgroups(&["memory"]) {
        true => "",
        false => {
            "=>> PBS: the job's memory was reserved but not limited; that needs the memory cgroup, and a size for \
             every chunk\n"
        }
    };
    assert_eq!(
        cluster.ok(1, "cat /ssi/early /ssi/subjob.* /ssi/late"),
        format!("2.ssi early red 2 60\n{note}1\n3\n5\n43.ssi")
    );
}
