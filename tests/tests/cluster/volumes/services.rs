//! `ssi service add --volume`.

use super::{LIMIT, listed, with_volume};
use crate::services::{await_state, pid, refused};
use rustix::process::Signal;
use ssi_tests::faults::signal;
use ssi_tests::{Cluster, wait_until};

/// Adds the service `s` on node 2, whose program is on the volume and notes each start there.
fn add(cluster: &Cluster, point: &str) {
    let program = r"#!/bin/sh\nuname -n >> starts; sync starts; touch /run/started; exec sleep 999\n";
    cluster.ok(
        1,
        &format!("ssi volume mount v {point} && printf '{program}' > {point}/run && chmod +x {point}/run"),
    );
    let options =
        format!("--nodes 2,1 --volume v:{point} --directory {point} --check 'test -e /run/started'");
    cluster.ok(1, &format!("ssi volume unmount v && ssi service add s {options} -- ./run"));
}

#[test]
fn a_volume_moves_with_its_service_and_belongs_to_it_alone() {
    let (cluster, point) = with_volume!(2);
    add(&cluster, &point);
    for (options, message) in [
        (format!("w:{point}"), "there is no volume w"),
        (format!("v:{point}"), "s and t cannot both have volume v"),
        (format!("v:{point} --replicas 2"), "cannot be combined"),
        (format!("v:{point} --volume w:{point}/"), "repeats"),
        ("v:relative".into(), "an absolute directory"),
    ] {
        refused(&cluster, &format!("ssi service add t --volume {options} -- true"), message);
    }
    refused(&cluster, "ssi volume unmount v --force", "mounted for service s");
    cluster.ok(1, "ssi service move s 1");
    assert_eq!(cluster.ok(1, &format!("cat {point}/starts")), "node2\nnode1");
    assert_eq!(cluster.ok(2, &format!("ls -A {point}")), "");
    cluster.ok(1, "ssi service stop s");
    wait_until("it is free", LIMIT, || listed(&cluster)["state"] == "free");
    refused(&cluster, "ssi volume remove v --force", "service s needs volume v");
}

#[test]
#[ignore = "long"]
fn it_outlives_the_daemons_and_follows_the_service_off_a_dead_node() {
    let (cluster, point) = with_volume!(3);
    add(&cluster, &point);
    let first = pid(&cluster, "s");
    signal(&[cluster.process(2, "ssid"), cluster.process(2, "ssid-data")].concat(), Signal::KILL);
    wait_until("it can be written", LIMIT, || {
        cluster.sh(2, &format!("touch {point}/file && sync -f {point}")).code == 0
    });
    assert_eq!(pid(&cluster, "s"), first);
    cluster.kill_node(2);
    await_state(&cluster, 3, "s", "running", &[1]);
    assert_eq!(cluster.ok(1, &format!("cat {point}/starts {point}/file")), "node2\nnode1");
}

#[test]
#[ignore = "long"]
fn a_service_does_not_start_without_its_volume() {
    let (cluster, point) = with_volume!(1);
    cluster.ok(1, "ssi volume attach v");
    let add = format!("ssi service add s --volume v:{point} -- sh -c 'touch {point}/file; exec sleep 999'");
    refused(&cluster, &add, "volume v is in use on node1");
    cluster.ok(1, "ssi volume detach v");
    await_state(&cluster, 1, "s", "running", &[1]);
    cluster.ok(
        1,
        &format!(
            "until [ -e {point}/file ] && umount {point}; do sleep 0.1; done; kill {}",
            pid(&cluster, "s")
        ),
    );
    wait_until("it fails", LIMIT, || {
        cluster.ok(1, "ssi service list").contains("volume v has been unmounted")
    });
    assert_eq!(cluster.ok(1, &format!("ls -A {point}")), "");
    cluster.ok(1, &format!("ssi service restart s && mountpoint {point}"));
}
