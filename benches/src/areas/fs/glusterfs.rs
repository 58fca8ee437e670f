//! GlusterFS with its defaults and two copies. It runs in a local cluster's namespaces and ends with them.

use super::CLIENT_NODES;
use super::client::ClientMount;
use crate::Error;
use ssi_tests::Cluster;

const SERVER: &str = "10.77.0.1";

/// Starts one pair of bricks on node 1, and mounts it on the client nodes.
pub fn start(cluster: &Cluster) -> Result<[ClientMount<'_>; 2], Error> {
    let dir = cluster.dir.join("glusterfs");
    let at = dir.display();
    std::fs::create_dir(&dir)?;
    let management = format!(
        "volume management\ntype mgmt/glusterd\noption working-directory {at}/state\noption transport-type socket\nend-volume\n"
    );
    std::fs::write(dir.join("glusterd.vol"), management)?;
    // glusterd is glusterfsd under another name. Its own package would enable a service.
    cluster.inside_ok(
        Some(&cluster.network(1)),
        &format!(
            "unshare -m sh -ec 'cd {at}; ln -s $(command -v glusterfsd) glusterd
             for private in /run /var/log /var/lib; do mount -t tmpfs none $private; done
             mkdir /var/log/glusterfs; ./glusterd -f {at}/glusterd.vol
             gluster --mode=script volume create bench replica 2 {SERVER}:{at}/a {SERVER}:{at}/b force
             gluster --mode=script volume start bench'"
        ),
    );
    Ok(CLIENT_NODES.map(|node| {
        let (network, mount) = (cluster.network(node), dir.join(format!("mount{node}")));
        let script =
            format!("mkdir {0} && glusterfs -s {SERVER} --volfile-id bench -l {0}.log {0}", mount.display());
        cluster.inside_ok(Some(&network), &script);
        ClientMount { enter: Box::new(move || cluster.inside(Some(&network))), mount }
    }))
}
