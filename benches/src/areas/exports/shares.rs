//! A share beside the same NFS server on a local disk, and its failover. The client is libnfs.

use crate::Error;
use crate::areas::cluster::cluster;
use crate::areas::services::REAL;
use crate::areas::{print, print_alone};
use ssi_benches::{BLOCKS_MIN, PerformanceGoal, Unit, alternate};
use ssi_tests::nfs::{Workstation, provide_server};
use ssi_tests::{Cluster, wait_until};
use std::cell::RefCell;
use std::time::{Duration, Instant};

const STREAM_MIB: f64 = 128.0;
const NO_SERVER: &str = "nfs-ganesha is missing; `cargo xtask bench exports` unpacks it";
const SHARE: &str = "10.77.0.100:/lab";
const PEER: &str = "10.77.0.201:/lab";
/// That of [`REAL`].
const FAILURE_TIMEOUT: Duration = Duration::from_secs(15);

/// A cluster whose third node serves [`SHARE`], and a client.
fn start() -> Result<(Cluster, Workstation), Error> {
    let (install, cluster) = (provide_server().ok_or(NO_SERVER)?, cluster(3, &REAL)?);
    cluster.ok(1, &format!("onall {install} && ssi fs status --wait && mkdir -m 777 /ssi/lab"));
    cluster.ok(1, "ssi share add lab /ssi/lab --address 10.77.0.100/24 --clients 10.77.0.200 --nodes 3,2");
    let client = Workstation::start(&cluster, &cluster.plug_in(200));
    Ok((cluster, client))
}

/// Starts the server of [`PEER`], with its default caches, on the disk of the cluster's stores.
fn start_peer(cluster: &Cluster) -> Result<(), Error> {
    let (install, dir) = (provide_server().ok_or(NO_SERVER)?, cluster.dir.display());
    let settings = format!(
        "NFS_CORE_PARAM {{ Protocols = 4; Enable_NLM = false; Enable_RQUOTA = false; }}
        NFSv4 {{ Graceless = true; RecoveryRoot = /run/state; Only_Numeric_Owners = true; }}
        EXPORT {{ Export_Id = 1; Path = \"{dir}/lab\"; Pseudo = /lab; Access_Type = RW; FSAL {{ Name = VFS; }} }}\n"
    );
    std::fs::write(cluster.dir.join("ganesha.conf"), settings)?;
    // Its own /run keeps it from the host's rpcbind and bus.
    let script = format!(
        "mkdir -m 777 {dir}/lab && unshare -m sh -ec \"{install}; mount -t tmpfs tmpfs /run
        ganesha.nfsd -f {dir}/ganesha.conf -L {dir}/ganesha.log -p /run/pid\""
    );
    cluster.inside_ok(Some(&cluster.plug_in(201)), &script);
    Ok(())
}

pub fn beside_local_disk() -> Result<(), Error> {
    println!("# the client sends one request at a time; the share has two copies, over encrypted TCP");
    let (cluster, mut client) = start()?;
    start_peer(&cluster)?;
    wait_until("the peer serves", FAILURE_TIMEOUT, || client.ask(&format!("m = Mount('{PEER}')")) == "None");
    client.run(include_str!("../../../../tests/src/nfs/session.py"));
    client.run(&format!("STREAM_MIB = {STREAM_MIB}\n{}", include_str!("shares.py")));
    let client = RefCell::new(client);
    let micros = |call: &str| -> Result<f64, Error> {
        let reply = client.borrow_mut().ask(&format!("{call} * 1e6"));
        Ok(reply.parse().map_err(|_| format!("{call}: {reply}"))?)
    };
    let mounted = |work: &str, source: &str| format!("{work}(Mount('{source}', 1000))");
    for work in ["write1m", "read1m"] {
        let rate = |source| micros(&mounted(work, source)).map(|micros| STREAM_MIB * 1e6 / micros);
        let blocks = alternate(BLOCKS_MIN, || rate(SHARE), || rate(PEER))?;
        print(
            &format!("exports.share.{work}"),
            &blocks,
            "local",
            Unit::MibPerSecond,
            PerformanceGoal::AtLeast(0.5),
        );
    }
    for (work, call) in [("unpack", mounted("unpack", SHARE)), ("untar", "untar()".into())] {
        let on_node = || -> Result<f64, Error> {
            let ran = cluster.on(3, &["/usr/bin/python3", "-Sc", include_str!("unpack.py"), work]);
            Ok(ran.out.trim().parse().map_err(|_| format!("{work} on a node: {}", ran.err))?)
        };
        let blocks = alternate(BLOCKS_MIN, || micros(&call), on_node)?;
        print(&format!("exports.share.{work}"), &blocks, "node", Unit::Micros, PerformanceGoal::AtMost(1.1));
    }
    Ok(())
}

pub fn failover() -> Result<(), Error> {
    println!(
        "# the wait for an open file's size after its server's node is killed, beyond the failure timeout"
    );
    println!(
        "# this leaves out the grace period; `cargo xtask test-shares` prints the whole stall of Linux's client"
    );
    let stall = |_| {
        let (cluster, mut client) = start()?;
        client.run(&format!("m = Mount('{SHARE}'); m.write('/f', b'abc'); f = m.open('/f')"));
        let begin = Instant::now();
        cluster.kill_node(3);
        let ask =
            format!("socket.create_connection(('10.77.0.100', 2049), 0.1); f.size_through(Mount('{SHARE}'))");
        wait_until("the handle works", FAILURE_TIMEOUT * 8, || client.ask(&ask) == "3");
        Ok(begin.elapsed().saturating_sub(FAILURE_TIMEOUT).as_secs_f64() * 1e6)
    };
    let micros = (0..BLOCKS_MIN).map(stall).collect::<Result<Vec<_>, Error>>()?;
    print_alone("exports.share.stall", &micros, Unit::Micros, PerformanceGoal::Limit(20e6));
    Ok(())
}
