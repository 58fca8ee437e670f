//! A pipe from a command on one node to a command on another one, over TCP, beside iperf3 between the same network namespaces.

use crate::Error;
use crate::areas::cluster::cluster;
use crate::areas::fabric::peers::iperf;
use crate::areas::{own_path, print};
use ssi_benches::{Target, Unit, alternate};
use ssi_tests::Cluster;
use std::time::Instant;

const BLOCKS: usize = 5;
const PIPE: &str = "head -c 1G /dev/zero | onnode 2 sh -c 'cat > /dev/null'";
const BACK: &str = "onnode 2 head -c 1G /dev/zero | cat > /dev/null";

/// Measures and prints.
pub fn run() -> Result<(), Error> {
    println!("# {PIPE}; back: {BACK}; peer: iperf3 -s -1 on node 2, iperf3 -c 10.77.0.2 -t 1 on node 1");
    for (security, least) in [("authenticated", 0.35), ("encrypted", 0.2)] {
        let cluster = cluster(2, &["--no-shm", "--security", security])?;
        for (way, line) in [("", PIPE), (".back", BACK)] {
            let blocks = alternate(BLOCKS, || pipe(&cluster, line), || peer(&cluster))?;
            print(
                &format!("pm.pipe.{security}{way}"),
                &blocks,
                "iperf3",
                Unit::MibPerSecond,
                Target::AtLeast(least),
            );
        }
    }
    // What is left when nobody authenticates, numbers or repeats anything.
    println!(
        "# bare: the same pipe, through two programs that only move bytes between it and a TCP connection"
    );
    let cluster = cluster(2, &["--no-shm"])?;
    println!("# held: with one process more at each end, which has the bytes while a daemon is replaced");
    let ways = [
        ("pm.pipe.bare", "", ""),
        ("pm.pipe.bare.held", "", "cat |"),
        ("pm.pipe.bare.sealed", "sealed", ""),
        ("pm.pipe.bare.sealed.held", "sealed", "cat |"),
    ];
    for (name, sealed, held) in ways {
        let blocks = alternate(BLOCKS, || bare(&cluster, sealed, held), || peer(&cluster))?;
        print(name, &blocks, "iperf3", Unit::MibPerSecond, Target::None);
    }
    Ok(())
}

fn bare(cluster: &Cluster, sealed: &str, held: &str) -> Result<f64, Error> {
    let relay = format!("{} probe relay 10.77.0.2:7777", own_path()?);
    let begin = Instant::now();
    let ends = std::thread::scope(|scope| {
        let taker = scope.spawn(|| cluster.sh(2, &format!("{relay} in {sealed} | {held} cat > /dev/null")));
        let giver = cluster.sh(1, &format!("head -c 1G /dev/zero | {held} {relay} out {sealed}"));
        taker.join().map(|taker| [giver, taker])
    });
    match ends {
        Ok(ends) if ends.iter().all(|ran| ran.code == 0) => Ok(1_024.0 / begin.elapsed().as_secs_f64()),
        ends => Err(format!("{relay}: {ends:?}").into()),
    }
}

fn pipe(cluster: &Cluster, line: &str) -> Result<f64, Error> {
    let begin = Instant::now();
    let ran = cluster.sh(1, line);
    match ran.code {
        0 => Ok(1_024.0 / begin.elapsed().as_secs_f64()),
        _ => Err(format!("{line}: {ran:?}").into()),
    }
}

fn peer(cluster: &Cluster) -> Result<f64, Error> {
    let server = cluster.command(2, &["iperf3", "-s", "-1", "--forceflush"]);
    let client = cluster.command(1, &["iperf3", "-c", "10.77.0.2", "-t", "1", "-J"]);
    iperf::between(server, client)
}
