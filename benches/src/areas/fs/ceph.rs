//! CephFS through ceph-fuse, with two copies of the data and three of the metadata. It runs in a local cluster's namespaces and ends
//! with them. No manager is started: the benchmark needs none.

use super::CLIENT_NODES;
use super::client::ClientMount;
use crate::Error;
use ssi_tests::{Cluster, ssi_binary};

const FSID: &str = "7d1f0c52-5a0e-4c57-9d0b-3f6a1e8b2c44";
const MONITOR: &str = "[v2:10.77.0.1:3300]";

/// Starts a monitor, a metadata server and three OSDs on node 1, and mounts them on the client nodes.
pub fn start(cluster: &Cluster) -> Result<[ClientMount<'_>; 2], Error> {
    let tree = ssi_binary().ancestors().nth(2).map(|target| target.join("ceph")).filter(|tree| tree.exists());
    let (tree, dir) =
        (tree.ok_or("no Ceph; `cargo xtask bench fs --only ceph` unpacks it")?, cluster.dir.join("ceph"));
    let (tree, at) = (tree.display(), dir.display());
    std::fs::create_dir(&dir)?;
    let configuration = format!(
        "[global]
         fsid = {FSID}
         mon_host = {MONITOR}
         public_network = 10.77.0.0/24
         mon_data = {at}/mon
         osd_data = {at}/osd$id
         mds_data = {at}
         crash_dir = {at}
         run_dir = {at}
         log_file = {at}/$name.log
         mon_cluster_log_file = {at}/cluster.log
         auth_cluster_required = none
         auth_service_required = none
         auth_client_required = none
         osd_crush_chooseleaf_type = 0
         osd_pool_default_size = 2
         bluestore_block_size = 2G
         bluestore_debug_enforce_settings = ssd\n"
    );
    std::fs::write(dir.join("ceph.conf"), configuration)?;
    let libraries = format!("lib/{}-linux-gnu", std::env::consts::ARCH);
    let libraries =
        format!("LD_LIBRARY_PATH={tree}/{libraries}:{tree}/usr/{libraries}:{tree}/usr/{libraries}/ceph");
    // Ceph's programs look for their plug-ins in /usr.
    let overlay = format!("mount -t overlay none -o lowerdir={tree}/usr:/usr /usr");
    cluster.inside_ok(
        Some(&cluster.network(1)),
        &format!(
            "unshare -m sh -ec '{overlay}; cd {at}; export {libraries} CEPH_CONF={at}/ceph.conf
             monmaptool --create --fsid {FSID} --addv a \"{MONITOR}\" map
             ceph-mon -i a --mkfs --monmap map; ceph-mon -i a
             for osd in 0 1 2; do
                 uuid=$(cat /proc/sys/kernel/random/uuid); mkdir osd$osd; ceph osd new $uuid $osd
                 ceph-osd -i $osd --mkfs --osd-uuid $uuid --no-mon-config; ceph-osd -i $osd
             done
             ceph osd pool create data 32; ceph osd pool create meta 16; ceph osd pool set meta size 3
             ceph fs new bench meta data; ceph-mds -i a
             until ceph mds stat | grep -q up:active; do sleep 1; done' >{at}/start.log 2>&1 || ! cat {at}/start.log >&2"
        ),
    );
    Ok(CLIENT_NODES.map(|node| {
        let (network, mount) = (cluster.network(node), dir.join(format!("mount{node}")));
        let fuse = format!("{libraries} {tree}/usr/bin/ceph-fuse -c {at}/ceph.conf");
        cluster.inside_ok(
            Some(&network),
            &format!("mkdir {0} && {fuse} {0} >{0}.log 2>&1 || ! cat {0}.log >&2", mount.display()),
        );
        ClientMount { enter: Box::new(move || cluster.inside(Some(&network))), mount }
    }))
}
