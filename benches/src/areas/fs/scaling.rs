//! One file striped over 1, 2 and 4 servers whose links are shaped, beside the sum of those links' rates.

use super::client::{ClientMount, mib_per_second, run_workers};
use super::{MIB, rounds, tcp_cluster};
use crate::Error;
use crate::areas::print;
use ssi_benches::{BLOCKS_MIN, BlockMeasurements, PerformanceGoal, Unit};
use ssi_tests::Cluster;
use std::io::{BufRead, BufReader};
use std::process::Stdio;

const LINK_MBIT: u64 = 400;
const PROCESSES: u64 = 8;
/// What each link carries in a run: about two thirds of a second.
const MIB_PER_SERVER: u64 = 32;

/// Nodes 1 to 4 store the file; node 5 writes it and node 6 reads it, over links that are not shaped.
fn shaped_cluster() -> Result<Cluster, Error> {
    let cluster = tcp_cluster(6, "authenticated")?;
    for node in 1..=4 {
        let shape = |device: &str| {
            format!("tc qdisc add dev {device} root tbf rate {LINK_MBIT}mbit burst 256k latency 50ms")
        };
        cluster.inside_ok(None, &shape(&format!("v{node}")));
        cluster.inside_ok(Some(&cluster.network(node)), &shape("eth0"));
    }
    Ok(cluster)
}

fn print_beside_links(name: &str, ours: Vec<f64>, servers: u64, share: f64) {
    let peer = vec![(servers * LINK_MBIT) as f64 * 1e6 / 8.0 / MIB as f64];
    print(
        name,
        &BlockMeasurements { ours, peer },
        "links",
        Unit::MibPerSecond,
        PerformanceGoal::AtLeast(share),
    );
}

/// One `dd`, and then strided readers, on a node whose round trip to four servers takes 2 ms.
pub fn delayed() -> Result<(), Error> {
    const FILE_MIB: u64 = 256;
    let cluster = shaped_cluster()?;
    let [writer, reader] = [5, 6].map(|node| ClientMount::in_view(cluster.node_dir(node)));
    let network = cluster.network(6);
    let mut command = cluster.inside(Some(&network));
    command.args(["/usr/bin/python3", "-c", include_str!("delay.py"), "2"]);
    let mut delay = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let ready = BufReader::new(delay.stdout.take().ok_or("no pipe")?).lines().next();
    ready.ok_or("cannot delay the reader's link: that needs access to /dev/net/tun")??;
    let (mut alone, mut direct, mut strided) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..rounds()? {
        let dir = writer.scratch()?;
        writer.shell(&format!("ssi fs setstripe -S 1M -c 4 -i 1 {dir}"))?;
        run_workers(&[0, 1].map(|file| (&writer, format!("write {dir}/{file} {MIB} {FILE_MIB} 0 1"))))?;
        let dd = format!("shell dd if={dir}/0 of=/dev/null bs=128k status=none");
        alone.push(mib_per_second(FILE_MIB * MIB, &[(&reader, dd)])?);
        let dd = format!("shell dd if={dir}/1 of=/dev/null bs=1M iflag=direct status=none");
        direct.push(mib_per_second(FILE_MIB * MIB, &[(&reader, dd)])?);
        let count = FILE_MIB / PROCESSES;
        let task = |rank| (&reader, format!("read {dir}/1 {MIB} {count} {rank} {PROCESSES}"));
        strided.push(mib_per_second(FILE_MIB * MIB, &Vec::from_iter((0..PROCESSES).map(task)))?);
    }
    drop(delay.stdin.take());
    if !delay.wait()?.success() {
        return Err("the delay of the reader's link ended early".into());
    }
    print_beside_links("fs.links.dd128k", alone, 4, 0.8);
    print_beside_links("fs.links.direct1m", direct, 4, 0.8);
    print_beside_links("fs.links.strided", strided, 4, 0.9);
    Ok(())
}

/// Strided writers and readers, on links without a delay.
pub fn run() -> Result<(), Error> {
    let cluster = shaped_cluster()?;
    let phases =
        [(5, "write"), (6, "read")].map(|(node, verb)| (ClientMount::in_view(cluster.node_dir(node)), verb));
    for servers in [1, 2, 4] {
        let dir = phases[0].0.scratch()?;
        phases[0].0.shell(&format!("ssi fs setstripe -S 1M -c {servers} -i 1 {dir}"))?;
        let count = servers * MIB_PER_SERVER / PROCESSES;
        for (client, verb) in &phases {
            let once = |file| {
                let task = |rank| (client, format!("{verb} {dir}/{file} {MIB} {count} {rank} {PROCESSES}"));
                mib_per_second(count * PROCESSES * MIB, &(0..PROCESSES).map(task).collect::<Vec<_>>())
            };
            let ours = (0..BLOCKS_MIN).map(once).collect::<Result<_, _>>()?;
            print_beside_links(&format!("fs.scaling.{verb}.{servers}_servers"), ours, servers, 0.8);
        }
    }
    Ok(())
}
