//! One file striped over 1, 2 and 4 servers whose links are shaped, beside the sum of those links' rates.

use super::client::{ClientMount, mib_per_second};
use super::{MIB, tcp_cluster};
use crate::Error;
use crate::areas::print;
use ssi_benches::{BLOCKS_MIN, BlockMeasurements, PerformanceGoal, Unit};

const LINK_MBIT: u64 = 400;
const PROCESSES: u64 = 8;
/// What each link carries in a run: about two thirds of a second.
const MIB_PER_SERVER: u64 = 32;

/// Nodes 1 to 4 store the file; node 5 writes it and node 6 reads it, over links that are not shaped.
pub fn run() -> Result<(), Error> {
    let cluster = tcp_cluster(6, "authenticated")?;
    for node in 1..=4 {
        let shape = |device: &str| {
            format!("tc qdisc add dev {device} root tbf rate {LINK_MBIT}mbit burst 256k latency 50ms")
        };
        cluster.inside_ok(None, &shape(&format!("v{node}")));
        cluster.inside_ok(Some(&cluster.network(node)), &shape("eth0"));
    }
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
            let peer = vec![(servers * LINK_MBIT) as f64 * 1e6 / 8.0 / MIB as f64];
            let name = format!("fs.scaling.{verb}.{servers}_servers");
            print(
                &name,
                &BlockMeasurements { ours, peer },
                "links",
                Unit::MibPerSecond,
                PerformanceGoal::AtLeast(0.8),
            );
        }
    }
    Ok(())
}
