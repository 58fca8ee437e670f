//! MooseFS with its defaults, but for the number of copies and no trash. It runs in a local cluster's namespaces and ends with them.

use super::CLIENT_NODES;
use super::client::ClientMount;
use crate::Error;
use ssi_tests::Cluster;
use std::fs;

const MASTER: &str = "10.77.0.1";

/// Starts a master on node 1 and a chunk server on nodes 1 to 3, and mounts it on the client nodes.
pub fn start(cluster: &Cluster, copies: u32) -> Result<[ClientMount<'_>; 2], Error> {
    let home = |node, name: &str| cluster.node_dir(node).join(name);
    let daemon = |node, program: &str, settings: &str, files: &[(&str, &str)]| -> Result<(), Error> {
        let dir = home(node, program);
        fs::create_dir_all(dir.join("chunks"))?;
        let config = format!("WORKING_USER = root\nWORKING_GROUP = root\nDATA_PATH = @\n{settings}");
        for (name, text) in files.iter().chain(&[("config", config.as_str())]) {
            fs::write(dir.join(name), text.replace('@', &dir.to_string_lossy()))?;
        }
        cluster
            .inside_ok(Some(&cluster.network(node)), &format!("{program} -c {}/config start", dir.display()));
        Ok(())
    };
    let files = [("metadata.mfs", "MFSM NEW"), ("exports", "* / rw,alldirs,admin,maproot=0:0\n")];
    daemon(1, "mfsmaster", "EXPORTS_FILENAME = @/exports\n", &files)?;
    let settings = format!("MASTER_HOST = {MASTER}\nHDD_CONF_FILENAME = @/disks\n");
    (1..=3).try_for_each(|node| daemon(node, "mfschunkserver", &settings, &[("disks", "@/chunks\n")]))?;
    let clients = CLIENT_NODES.map(|node| {
        let (network, mount) = (cluster.network(node), home(node, "mfsmount"));
        cluster.inside_ok(Some(&network), &format!("mkdir {0} && mfsmount -H {MASTER} {0}", mount.display()));
        ClientMount { enter: Box::new(move || cluster.inside(Some(&network))), mount }
    });
    // The chunk servers take a moment to register; a file with three copies shows that all have.
    clients[0].shell(&format!(
        "mfssettrashtime 0 .; mfssetgoal 3 .
         for try in $(seq 100); do
             echo data > probe$try
             if mfsfileinfo probe$try | grep -q 'copy 3'; then exec mfssetgoal {copies} .; fi
             sleep 0.2
         done
         echo 'the chunk servers did not register' >&2; exit 1",
    ))?;
    Ok(clients)
}
