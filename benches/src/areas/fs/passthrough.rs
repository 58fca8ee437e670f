//! What FUSE alone costs: libfuse's `passthrough_ll` with `cache=always`, over tmpfs. It ends with the cluster's namespaces.

use super::client::ClientMount;
use crate::Error;
use ssi_tests::Cluster;

/// From Debian's libfuse3-dev.
const SOURCE: &str = "/usr/share/doc/libfuse3-dev/examples/passthrough_ll.c";

/// Mounts the passthrough filesystem. Both clients use that one mount.
pub fn start(cluster: &Cluster) -> Result<[ClientMount<'_>; 2], Error> {
    let (dir, built) = (cluster.dir.join("passthrough"), tempfile::tempdir_in("/tmp")?);
    let (at, program) = (dir.display(), built.path().join("passthrough_ll"));
    let program = program.display();
    cluster.inside_ok(
        None,
        &format!(
            "set -e; mkdir -p {at}/store {at}/mount; gcc -O2 -I/usr/include/fuse3 -o {program} {SOURCE} -lfuse3
             ulimit -n $(ulimit -Hn); {program} -o source={at}/store,cache=always {at}/mount"
        ),
    );
    Ok([(); 2].map(|()| ClientMount { enter: Box::new(|| cluster.inside(None)), mount: dir.join("mount") }))
}
