//! Which nodes hold the metadata, and what a member fetches after an absence.

use super::stores::{halt, on_host};
use super::{PATIENCE, data_log, leader};
use ssi_tests::{Cluster, cluster, wait_until};

const FULL_COPY: &str = "fetching a copy of the metadata";

/// Files of 30 KiB are stored with their inodes.
fn add_metadata(cluster: &Cluster, node: u32, name: &str, mib: u32) {
    cluster.ok(
        node,
        &format!(
            "mkdir /ssi/{name}; cd /ssi/{name}; head -c {mib}M /dev/urandom | split -a 4 -b 30K; sync ."
        ),
    );
}

fn members(cluster: &Cluster, asked: u32) -> String {
    cluster.ok(asked, "ssi fs status | awk '$1 + 0 > 0 && $2 != \"-\" { print $1 }' | xargs")
}

fn await_health(cluster: &Cluster, node: u32) {
    wait_until("the node is back", 2 * PATIENCE, || cluster.sh(node, "ssi fs status --wait").code == 0);
}

/// Makes `node` the only member, and reads all files from its copy.
fn sums_from(cluster: &Cluster, node: u32) -> String {
    cluster.ok(node, &format!("ssi fs config --metadata-copies 1 --metadata-nodes {node}"));
    wait_until("it holds the metadata alone", PATIENCE, || members(cluster, node) == node.to_string());
    cluster.ok(node, "cat /ssi/*/* | cksum")
}

#[test]
fn a_member_keeps_its_place_and_fetches_only_what_it_missed() {
    let cluster = cluster!(4);
    cluster.ok(1, "ssi fs status --wait");
    let stays = leader(&cluster, 1);
    let away = stays % 3 + 1;
    let (copies, networks) = (data_log(&cluster, away).matches(FULL_COPY).count(), halt(&cluster, &[away]));
    cluster.wait_state(stays, away, "DOWN", PATIENCE);
    add_metadata(&cluster, stays, "missed", 24);
    assert_eq!(members(&cluster, stays), "1 2 3");
    cluster.start_node(&networks[0]);
    await_health(&cluster, away);
    let log = data_log(&cluster, away);
    assert!(log.contains("changes that it missed") && log.matches(FULL_COPY).count() == copies, "{log}");
    assert_eq!(members(&cluster, stays), "1 2 3");
    assert_eq!(cluster.ok(stays, "cat /ssi/*/* | cksum"), sums_from(&cluster, away));
}

#[test]
fn a_member_without_an_archive_to_read_copies_all_and_is_replaced_after_the_delay() {
    let cluster = cluster!(4);
    cluster.ok(1, "ssi fs status --wait");
    let stays = leader(&cluster, 1);
    let networks = halt(&cluster, &[stays % 3 + 1]);
    let copies = data_log(&cluster, stays % 3 + 1).matches(FULL_COPY).count();
    add_metadata(&cluster, stays, "missed", 24);
    on_host(&cluster, "rm -r node?/mdt/archive/*/*");
    cluster.start_node(&networks[0]);
    await_health(&cluster, stays % 3 + 1);
    let log = data_log(&cluster, stays % 3 + 1);
    assert!(log.matches(FULL_COPY).count() > copies, "{log}");

    let gone = (stays + 1) % 3 + 1;
    cluster.ok(stays, "ssi fs config --rebuild-delay 1");
    halt(&cluster, &[gone]);
    wait_until("node 4 takes its place", 2 * PATIENCE, || {
        let members = members(&cluster, stays);
        members.contains('4') && !members.contains(&gone.to_string())
    });
    assert_eq!(cluster.ok(stays, "cat /ssi/*/* | cksum"), sums_from(&cluster, 4));
}
