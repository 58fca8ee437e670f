//! What FUSE alone costs: libfuse's `passthrough_ll`. It ends with the cluster's namespaces.

use super::client::ClientMount;
use crate::Error;
use ssi_tests::Cluster;

/// From Debian's libfuse3-dev.
const SOURCE: &str = "/usr/share/doc/libfuse3-dev/examples/passthrough_ll.c";

/// The daemon keeps a descriptor for each file that it has seen, so a process creates no more than this in one phase, and each
/// round gets new mounts.
pub const FILES_MAX: u64 = 3_000;

/// Both clients use one mount, whose kernel caches everything.
pub fn start(cluster: &Cluster) -> Result<[ClientMount<'_>; 2], Error> {
    mount(cluster, "always", ["mount"; 2])
}

/// Each client has a mount of the same directory, so that it cannot use what the other's kernel has cached.
pub fn start_pair(cluster: &Cluster, round: usize) -> Result<[ClientMount<'_>; 2], Error> {
    mount(cluster, "auto", [&format!("one{round}"), &format!("other{round}")])
}

fn mount<'a>(cluster: &'a Cluster, cache: &str, names: [&str; 2]) -> Result<[ClientMount<'a>; 2], Error> {
    let (dir, built) = (cluster.dir.join("passthrough"), tempfile::tempdir_in("/tmp")?);
    let (at, program) = (dir.display(), built.path().join("passthrough_ll"));
    let program = program.display();
    cluster.inside_ok(
        None,
        &format!("mkdir -p {at}/store && gcc -O2 -I/usr/include/fuse3 -o {program} {SOURCE} -lfuse3"),
    );
    Ok(names.map(|name| {
        if !dir.join(name).exists() {
            let run = format!("{program} -o source={at}/store,cache={cache} {at}/{name}");
            cluster.inside_ok(None, &format!("mkdir {at}/{name} && ulimit -n $(ulimit -Hn) && {run}"));
        }
        ClientMount { enter: Box::new(|| cluster.inside(None)), mount: dir.join(name) }
    }))
}
