//! A cluster address, as a client outside the cluster sees it: its failover beside keepalived's, and its throughput.

use super::{LIMIT, REAL};
use crate::Error;
use crate::areas::cluster::cluster;
use crate::areas::print;
use ssi_benches::{BLOCKS_MIN, PerformanceGoal, Unit, alternate};
use ssi_tests::faults::NetworkNamespace;
use ssi_tests::{Cluster, sleep_for, wait_until};
use std::io::ErrorKind;
use std::net::TcpStream;
use std::process::Stdio;
use std::time::{Duration, Instant};

const ADDRESS: &str = "10.77.0.100";
const CLIENT: u32 = 200;
/// The machines of keepalived, in order of priority.
const ROUTERS: [u32; 3] = [201, 202, 203];
const ATTEMPT: Duration = Duration::from_millis(20);

/// The microseconds until a host answers at the address. A refusal is an answer.
fn await_answer(client: &NetworkNamespace) -> Result<f64, Error> {
    let (target, begin) = (format!("{ADDRESS}:9").parse()?, Instant::now());
    let is_refused = || {
        TcpStream::connect_timeout(&target, ATTEMPT)
            .is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    };
    let is_answered = client
        .enter(|| std::iter::repeat_with(is_refused).take_while(|_| begin.elapsed() < LIMIT).any(|is| is));
    if is_answered {
        Ok(begin.elapsed().as_secs_f64() * 1e6)
    } else {
        Err("the address does not answer".into())
    }
}

/// Takes a machine off the network, at another point of its heartbeat in each turn, and measures the outage.
fn outage(cluster: &Cluster, victim: u32, turn: &mut u32) -> Result<f64, Error> {
    let (client, mut micros) = (cluster.plug_in(CLIENT), Ok(0.0));
    await_answer(&client)?;
    *turn += 1;
    sleep_for(Duration::from_secs(2) + Duration::from_millis(230) * *turn);
    cluster.lose_packets_while(victim, || micros = await_answer(&client));
    micros
}

fn ours(turn: &mut u32) -> Result<f64, Error> {
    let cluster = cluster(3, &REAL)?;
    let added = cluster.ok(1, &format!("ssi address add {ADDRESS}/24"));
    outage(&cluster, added.rsplit("node").next().unwrap_or_default().parse()?, turn)
}

fn keepalived(turn: &mut u32) -> Result<f64, Error> {
    // The cluster lends its bridge, and its end kills the daemons.
    let (cluster, mut routers) = (cluster(1, &REAL)?, Vec::new());
    for (router, priority) in ROUTERS.into_iter().zip([150, 100, 50]) {
        let (network, base) = (cluster.plug_in(router), cluster.dir.join(format!("keepalived{router}")));
        let settings = format!(
            "interface eth0\nvirtual_router_id 1\npriority {priority}\nvirtual_ipaddress {{\n{ADDRESS}/24\n}}"
        );
        std::fs::write(&base, format!("vrrp_instance one {{\n{settings}\n}}\n"))?;
        let mut command = cluster.inside(Some(&network));
        command.args(["keepalived", "--dont-fork", "--no-syslog", "--vrrp", "-f"]).arg(&base);
        command.arg("-p").arg(base.with_extension("pid")).arg("-r").arg(base.with_extension("vrrp.pid"));
        routers.push((command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?, network));
    }
    let has_address = |network| cluster.inside_ok(Some(network), "ip address").contains(ADDRESS);
    wait_until("the first router is the master", LIMIT, || {
        routers.iter().map(|(_, network)| has_address(network)).eq([true, false, false])
    });
    let micros = outage(&cluster, ROUTERS[0], turn);
    drop(cluster);
    routers.into_iter().try_for_each(|(mut daemon, _)| daemon.wait().map(drop))?;
    micros
}

fn require_root() -> Result<(), Error> {
    if rustix::process::geteuid().is_root() { Ok(()) } else { Err("measuring an address needs root".into()) }
}

pub fn failover() -> Result<(), Error> {
    require_root()?;
    println!("# from the loss of the address's machine until another of three answers; default settings");
    let (mut own_turn, mut peer_turn) = (0, 0);
    let blocks = alternate(BLOCKS_MIN, || ours(&mut own_turn), || keepalived(&mut peer_turn))?;
    print("services.address.failover", &blocks, "keepalived", Unit::Micros, PerformanceGoal::AtMost(1.6));
    Ok(())
}

pub fn throughput() -> Result<(), Error> {
    require_root()?;
    println!(
        "# iperf3 -t 1 through the director to a server on another node; peer: to that node's own address"
    );
    let cluster = cluster(3, &REAL)?;
    let added = cluster.ok(1, &format!("ssi address add {ADDRESS}/24 --port 5201"));
    let server = if added.ends_with("node2") { 3 } else { 2 };
    cluster.ok(1, &format!("ssi service add iperf --nodes {server} -- $(command -v iperf3) -s"));
    let client = cluster.plug_in(CLIENT);
    let rate = |host: &str, flag: &str| -> Result<f64, Error> {
        // The server closes its port for a moment after each client.
        let is_backend = || cluster.ok(1, "ssi address list --json").contains(&format!("\"node{server}\""));
        sleep_for(Duration::from_secs(1));
        wait_until("the server is a backend", LIMIT, is_backend);
        let report = cluster.inside_ok(Some(&client), &format!("iperf3 -c {host} -t 1 -J {flag}"));
        let bits =
            serde_json::from_str::<serde_json::Value>(&report)?["end"]["sum_received"]["bits_per_second"]
                .as_f64();
        Ok(bits.ok_or("iperf3 reports no rate")? / 8.0 / f64::from(1 << 20))
    };
    for (direction, flag) in [("download", "-R"), ("upload", "")] {
        let blocks =
            alternate(BLOCKS_MIN, || rate(ADDRESS, flag), || rate(&format!("10.77.0.{server}"), flag))?;
        let name = format!("services.address.{direction}");
        print(&name, &blocks, "direct", Unit::MibPerSecond, PerformanceGoal::AtLeast(0.75));
    }
    Ok(())
}
