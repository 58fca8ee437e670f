//! Cluster addresses, as a client outside the cluster sees them.

use super::programs::packaged;
use super::{LIMIT, await_state, host_file, refused};
use rustix::process::Signal;
use serde_json::{Value, json};
use ssi_tests::faults::{NetworkNamespace, signal};
use ssi_tests::{Cluster, cluster, kill, run, wait_until};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::Duration;

pub const V4: &str = "10.77.0.100";
const V6: &str = "fd77::100";
pub const CLIENT: u32 = 200;

/// True if the test can use addresses, and enter a client's network.
pub fn is_possible() -> bool {
    let is_possible = rustix::process::geteuid().is_root() && std::path::Path::new("/usr/sbin/nft").exists();
    if !is_possible {
        println!("skipped: needs root and nft");
    }
    is_possible
}

fn listed(cluster: &Cluster, asked: u32, ip: &str) -> Value {
    let mut ssi = cluster.ssi_on(asked);
    ssi.args(["address", "list", "--json"]);
    let all: Vec<Value> = serde_json::from_str(&run(ssi).out).unwrap_or_default();
    all.into_iter().find(|each| each["address"].as_str().unwrap().starts_with(ip)).unwrap_or_default()
}

/// Waits until an address has exactly these backends, and returns its director.
#[track_caller]
fn await_backends(cluster: &Cluster, asked: u32, ip: &str, nodes: &[u32]) -> u32 {
    let (backends, mut shown) =
        (nodes.iter().map(|node| format!("node{node}")).collect::<Value>(), Value::Null);
    wait_until(&format!("{ip} has the backends {backends}"), LIMIT, || {
        shown = listed(cluster, asked, ip);
        shown["backends"] == backends && shown["node"].is_string()
    });
    shown["node"].as_str().unwrap()[4..].parse().unwrap()
}

/// A client's connection to a web server that replies with its node's name.
struct Connection(BufReader<TcpStream>);

impl Connection {
    fn open(client: &NetworkNamespace, ip: &str) -> std::io::Result<Connection> {
        let target = (ip.parse::<std::net::IpAddr>().unwrap(), 80).into();
        let stream = client.enter(|| TcpStream::connect_timeout(&target, Duration::from_secs(3)))?;
        stream.set_read_timeout(Some(LIMIT))?;
        Ok(Connection(BufReader::new(stream)))
    }

    fn node(&mut self) -> std::io::Result<u32> {
        self.0.get_mut().write_all(b"GET / HTTP/1.1\r\nHost: test\r\n\r\n")?;
        for line in (&mut self.0).lines() {
            if let Some(node) = line?.strip_prefix("node") {
                return Ok(node.parse().unwrap());
            }
        }
        Err(std::io::ErrorKind::UnexpectedEof.into())
    }
}

/// The node that serves a new connection.
fn server(client: &NetworkNamespace, ip: &str) -> Option<u32> {
    Connection::open(client, ip).and_then(|mut connection| connection.node()).ok()
}

/// The command of an nginx that listens as given.
fn nginx(cluster: &Cluster, listen: &str) -> Option<String> {
    let Some(program) = packaged("nginx", "usr/sbin/nginx") else {
        println!("skipped: no nginx; `cargo xtask test` unpacks it");
        return None;
    };
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path /dev/shm;"));
    let settings = format!(
        "pid /dev/shm/nginx.pid; error_log stderr; events {{ worker_connections 1000; }} http {{ access_log off; {} \
         keepalive_timeout 600; server {{ {listen} return 200 \"$hostname\\n\"; }} }}",
        paths.concat()
    );
    let file = host_file(cluster, "nginx.conf");
    std::fs::write(&file, settings).unwrap();
    Some(format!("{} -e stderr -c {file}", program.display()))
}

fn plug_in_with_ipv6(cluster: &Cluster, nodes: u32) -> NetworkNamespace {
    let client = cluster.plug_in(CLIENT);
    for network in (1..=nodes).map(|node| cluster.network(node)).collect::<Vec<_>>().iter().chain([&client]) {
        cluster.inside_ok(Some(network), &format!("ip address add fd77::{}/64 dev eth0 nodad", network.node));
    }
    client
}

/// What a node's kernel has of our addresses and rules.
fn traces(cluster: &Cluster, network: &NetworkNamespace) -> String {
    let script = format!("/usr/sbin/nft list tables; ip -o address | grep -e {V4} -e {V6}; true");
    cluster.inside_ok(Some(network), &script)
}

/// Asks over each connection again, and expects the same node.
#[track_caller]
fn assert_unbroken(connections: &mut [(u32, Connection)]) {
    let broken = connections.iter_mut().map(|(node, each)| each.node().ok() != Some(*node));
    assert_eq!(broken.filter(|is_broken| *is_broken).count(), 0);
}

fn open_many(client: &NetworkNamespace, ip: &str, count: usize) -> Vec<(u32, Connection)> {
    let open = |_| Connection::open(client, ip).and_then(|mut each| Ok((each.node()?, each))).unwrap();
    (0..count).map(open).collect()
}

#[test]
fn a_second_interface_does_not_answer_for_an_address() {
    if !is_possible() {
        return;
    }
    let cluster = cluster!(1);
    cluster.ok(1, &format!("ssi address add {V4}/24"));
    await_backends(&cluster, 1, V4, &[]);
    // A client on a cable of its own asks for the cluster's address, and then for that of the second interface.
    let client = format!(
        "ip link add c type veth peer name eth1 netns $0; ip address add 10.78.0.2/24 dev c; ip link set c up
        nsenter -t $0 -n sh -ec 'ip address add 10.78.0.1/24 dev eth1; ip link set eth1 up; ip address | grep -q {V4}'
        ip route add {V4} dev c; echo > /dev/udp/{V4}/9; (: < /dev/tcp/10.78.0.1/9) 2> /dev/null || :
        ip neighbour | grep lladdr | cut -d' ' -f1"
    );
    let script = format!("unshare -n bash -ec '{}' $$", client.replace('\'', r"'\''"));
    assert_eq!(cluster.inside_ok(Some(&cluster.network(1)), &format!("{script}; :")).trim(), "10.78.0.1");
}

#[test]
fn nginx_is_levelled_evenly_and_300_connections_outlive_the_director_and_a_new_backend() {
    if !is_possible() {
        return;
    }
    let cluster = cluster!(3);
    let Some(nginx) = nginx(&cluster, "listen 80;") else { return };
    let client = cluster.plug_in(CLIENT);
    cluster
        .ok(1, &format!("ssi address add {V4}/24 --port 80 && ssi service add web --everywhere -- {nginx}"));
    let director = await_backends(&cluster, 1, V4, &[1, 2, 3]);
    let mut connections = open_many(&client, V4, 600);
    let shares = [1, 2, 3].map(|node| connections.iter().filter(|(server, _)| *server == node).count());
    assert!(shares.iter().all(|share| (130..=270).contains(share)), "{shares:?}");
    connections.retain(|(node, _)| *node != director);
    connections.truncate(300);
    assert_eq!(connections.len(), 300);

    let survivors: Vec<u32> = (1..=3).filter(|node| *node != director).collect();
    let network = cluster.network(director);
    cluster.lose_packets_while(director, || {
        cluster.kill_node(director);
        assert_ne!(await_backends(&cluster, survivors[0], V4, &survivors), director);
        assert_unbroken(&mut connections);
    });
    // A third of these belong to the returning node by their hash.
    connections.extend(open_many(&client, V4, 100));
    cluster.start_node(&network);
    await_backends(&cluster, survivors[0], V4, &[1, 2, 3]);
    wait_until("the returned node gets connections", LIMIT, || server(&client, V4) == Some(director));
    assert_unbroken(&mut connections);
}

#[test]
fn the_kernel_withdraws_the_address_of_a_paused_director_and_removal_leaves_nothing() {
    if !is_possible() {
        return;
    }
    let cluster = cluster!(3, "--lease=3s", "--failure-timeout=15s");
    let Some(nginx) = nginx(&cluster, "listen 80; listen [::]:80;") else { return };
    let (client, networks) = (plug_in_with_ipv6(&cluster, 3), [1, 2, 3].map(|node| cluster.network(node)));
    cluster.inside_ok(Some(&networks[0]), "/usr/sbin/nft add table inet site");
    cluster.ok(1, &format!("ssi address add {V4}/24 --port 80 && ssi address add {V6}/64 --port 80"));
    assert_eq!(listed(&cluster, 1, V6)["state"], "unserved");
    cluster.ok(1, &format!("ssi service add web --everywhere -- {nginx}"));
    let directors = [V4, V6].map(|ip| await_backends(&cluster, 1, ip, &[1, 2, 3]));
    let mut connections: Vec<_> = [V4, V6].iter().flat_map(|ip| open_many(&client, ip, 40)).collect();
    // Sites save their firewall like this, and a file with an error loads no rule at all.
    let reload = "(echo flush ruleset; /usr/sbin/nft list ruleset) | /usr/sbin/nft --check -f -";
    directors.iter().for_each(|node| _ = cluster.inside_ok(Some(&networks[*node as usize - 1]), reload));
    assert!((1..=3).all(|node| connections[40..].iter().any(|(server, _)| *server == node)));

    let (paused, other) = (directors[0], directors[0] % 3 + 1);
    let (daemon, others) =
        (cluster.process(paused, "ssid"), Vec::from_iter((1..=3).filter(|node| *node != paused)));
    let _no_restart = cluster.unkept(paused);
    signal(&daemon, Signal::STOP);
    for (ip, table) in [(V4, "ssi_10_77_0_100"), (V6, "ssi_fd77__100")] {
        assert_ne!(await_backends(&cluster, other, ip, &others), paused);
        let set = format!("/usr/sbin/nft list set netdev {table} held");
        let holds = |network| cluster.inside_ok(Some(network), &set).contains("elements");
        assert!(!holds(&networks[paused as usize - 1]) && networks.iter().any(holds));
    }
    signal(&daemon, Signal::CONT);
    assert_unbroken(&mut connections);

    cluster.ok(other, &format!("ssi address remove {V4} && ssi address remove {V6}/64"));
    wait_until("only the site's table is left", LIMIT, || {
        networks.iter().map(|network| traces(&cluster, network)).eq(["table inet site\n", "", ""])
    });
}

#[test]
fn levelling_resumes_after_a_flush_a_new_ethernet_address_and_a_reload_of_old_rules() {
    if !is_possible() {
        return;
    }
    let cluster = cluster!(2);
    let Some(nginx) = nginx(&cluster, "listen 80;") else { return };
    let client = cluster.plug_in(CLIENT);
    cluster
        .ok(1, &format!("ssi address add {V4}/24 --port 80 && ssi service add web --everywhere -- {nginx}"));
    let director = await_backends(&cluster, 1, V4, &[1, 2]);
    for (node, change) in [
        (director, "/usr/sbin/nft flush table netdev ssi_10_77_0_100"),
        (
            3 - director,
            "echo 1 > /proc/sys/net/ipv4/conf/eth0/arp_notify; ip link set eth0 address 02:00:00:00:00:33",
        ),
    ] {
        cluster.inside_ok(Some(&cluster.network(node)), change);
        wait_until("both nodes serve, and no connection fails", LIMIT, || {
            let servers: Option<BTreeSet<u32>> = (0..20).map(|_| server(&client, V4)).collect();
            servers.is_some_and(|servers| servers.len() == 2)
        });
    }
    let (network, saved) = (cluster.network(director), host_file(&cluster, "saved.nft"));
    cluster.inside_ok(Some(&network), &format!("(echo flush ruleset; /usr/sbin/nft list ruleset) > {saved}"));
    cluster.ok(1, &format!("ssi node drain {}", 3 - director));
    await_backends(&cluster, 1, V4, &[director]);
    let is_drained = || (0..30).all(|_| server(&client, V4) == Some(director));
    wait_until("the drained node gets nothing", LIMIT, is_drained);
    cluster.inside_ok(Some(&network), &format!("/usr/sbin/nft -f {saved}"));
    wait_until("it gets nothing again", LIMIT, is_drained);
}

#[test]
fn addresses_leave_a_node_whose_client_network_has_no_carrier() {
    if !is_possible() {
        return;
    }
    let cluster = cluster!(2);
    let plug = "ip link add eth1 link eth0 type macvlan mode bridge && ip link set eth1 up";
    for node in [1, 2] {
        let script = format!("{plug} && ip address add 10.88.0.{node}/24 dev eth1");
        cluster.inside_ok(Some(&cluster.network(node)), &script);
    }
    cluster.ok(1, "ssi address add 10.88.0.100/24");
    let director = listed(&cluster, 1, "10.88.0.100")["node"].as_str().unwrap()[4..].parse().unwrap();
    let other = 3 - director;
    cluster.ok(
        1,
        &format!("ssi service add a --nodes {director},{other} --address 10.88.0.101/24 -- sleep 999"),
    );
    cluster.inside_ok(Some(&cluster.network(director)), "ip link set eth1 down");
    await_state(&cluster, 1, "a", "running", &[other]);
    wait_until("the other node directs", LIMIT, || {
        listed(&cluster, 1, "10.88.0.100")["node"] == format!("node{other}")
    });
}

#[test]
fn a_services_address_is_there_before_it_starts_and_follows_it() {
    if !is_possible() {
        return;
    }
    let cluster = cluster!(3);
    let Some(nginx) = nginx(&cluster, &format!("listen [{V6}]:80;")) else { return };
    let (client, networks) = (plug_in_with_ipv6(&cluster, 3), [1, 2, 3].map(|node| cluster.network(node)));
    cluster.ok(1, &format!("ssi service add web --nodes 1,2,3 --address {V6}/64 -- {nginx}"));
    let mut connections = open_many(&client, V6, 1);
    let daemon = cluster.process(1, "ssid");
    daemon.iter().copied().for_each(kill);
    wait_until("ssid is back", LIMIT, || {
        cluster.process(1, "ssid") != daemon && listed(&cluster, 1, V6)["node"] == "node1"
    });
    assert_unbroken(&mut connections);

    assert_eq!(cluster.ok(1, "ssi service move web 3"), "web is running on node3");
    assert_eq!((server(&client, V6), traces(&cluster, &networks[0])), (Some(3), String::new()));
    cluster.lose_packets_while(3, || {
        await_state(&cluster, 1, "web", "running", &[1]);
        assert_eq!(server(&client, V6), Some(1));
        let held = cluster.inside_ok(Some(&networks[2]), "/usr/sbin/nft list ruleset");
        assert!(!held.contains("expires"), "{held}");
    });
    refused(&cluster, &format!("ssi address remove {V6}"), "belongs to service web");
    cluster.ok(1, "ssi service remove web");
    assert_eq!(cluster.ok(1, "ssi address list --json"), "[]");
    wait_until("nothing is left", LIMIT, || {
        networks.iter().all(|network| traces(&cluster, network).is_empty())
    });
}

#[test]
fn an_unusable_address_is_refused_and_the_doctor_checks_the_network() {
    if !is_possible() {
        return;
    }
    let cluster = cluster!(2);
    let (_client, networks) = (plug_in_with_ipv6(&cluster, 1), [1, 2].map(|node| cluster.network(node)));
    cluster.ok(1, &format!("ssi address add {V4}/24"));
    for (arguments, message) in [
        ("address add 10.77.0.101", "with the prefix length"),
        ("address add '10.77.0.101/24; flush ruleset'", "with the prefix length"),
        ("address add 10.77.0.255/24", "give that of a host"),
        ("address add 10.77.0.101/24 --port 0", "0 is not in"),
        ("address add 10.78.0.1/24", "node1: no interface is on that network (it has 10.77.0.1/24"),
        ("address add 10.77.0.100/24", "in use by the cluster"),
        ("address add 10.77.0.1/24", "is the address of node1"),
        ("address add fd77::1/64", "in use by a host"),
        ("address add 10.77.0.200/24", "in use by a host"),
        ("address add fd77::200/64", "in use by a host"),
        ("address remove 10.77.0.101", "has no address"),
        ("service add a --address 10.77.0.100/24 -- true", "in use by the cluster"),
        ("service add a --address 10.77.0.200/24 -- true", "in use by a host"),
        ("service add a --address 10.77.0.101/24 --replicas 2 -- true", "cannot be combined"),
    ] {
        refused(&cluster, &format!("ssi {arguments}"), message);
    }
    let user = "setpriv --reuid 61003 --regid 61004 --clear-groups ssi";
    refused(&cluster, &format!("{user} address remove {V4}"), "only the administrator");
    let all: Value = serde_json::from_str(&cluster.ok(1, &format!("{user} address list --json"))).unwrap();
    assert_eq!((all.as_array().unwrap().len(), &all[0]["state"]), (1, &json!("up")));

    // Only node 1 is on the IPv6 network, so the service finds its way there.
    cluster.ok(1, &format!("ssi service add a --no-wait --nodes 2,1 --address {V6}/64 -- sleep 999"));
    await_state(&cluster, 1, "a", "running", &[1]);
    assert!(cluster.sh(1, "ssi doctor").out.contains("fd77::100/64 cannot be on node2: no interface"));
    let apart = "ip link add far type veth peer name end && ip link set far up && ip link set end up && ip address add fd77::2/64 dev far nodad";
    cluster.inside_ok(Some(&networks[1]), apart);
    assert!(cluster.sh(1, "ssi doctor").out.contains("FAILED   addresses   node1 does not reach node2"));

    let mut stop = cluster.ssi_on(2);
    stop.args(["node", "stop", "--force"]);
    assert_eq!((run(stop).code, traces(&cluster, &networks[1])), (0, String::new()));
    for arguments in ["address add 10.77.0.2/24", "service add b --address 10.77.0.2/24 -- true"] {
        refused(&cluster, &format!("ssi {arguments}"), "is the address of node2");
    }
}

#[test]
fn an_ordinary_users_listener_gets_connections_only_if_the_address_names_that_user() {
    if !is_possible() {
        return;
    }
    let cluster = cluster!(1);
    let (client, named) = (cluster.plug_in(CLIENT), "10.77.0.101");
    let listen =
        "/usr/bin/python3 -c 'import socket, time; s = socket.create_server((\"\", 8080)); time.sleep(999)'";
    cluster.ok(1, &format!("ssi service add own --user 61003 --check 'ss -ltn | grep :8080' -- {listen}"));
    cluster.ok(
        1,
        &format!(
            "ssi address add {V4}/24 --port 8080 && ssi address add {named}/24 --port 8080 --user 61003"
        ),
    );
    let answers = |ip| {
        let target = format!("{ip}:8080").parse().unwrap();
        client.enter(|| TcpStream::connect_timeout(&target, Duration::from_millis(500))).is_ok()
    };
    wait_until("the named user serves", LIMIT, || answers(named));
    assert!(!answers(V4) && listed(&cluster, 1, V4)["state"] == "unserved");
}

#[test]
fn a_routers_report_of_a_smaller_mtu_reaches_the_backend() {
    if !is_possible() {
        return;
    }
    let cluster = cluster!(3);
    let (router, client) = (cluster.plug_in(CLIENT), cluster.plug_in(CLIENT + 1));
    // The router shares the segment with the client, but its route there takes only small packets.
    let quiet = "for each in all eth0; do echo 0 > /proc/sys/net/ipv4/conf/$each/send_redirects; done";
    cluster.inside_ok(
        Some(&router),
        &format!(
            "{quiet}; echo 1 > /proc/sys/net/ipv4/ip_forward; ip route add 10.77.0.201 dev eth0 mtu lock 1000"
        ),
    );
    for node in 1..=3 {
        cluster.inside_ok(Some(&cluster.network(node)), "ip route add 10.77.0.201 via 10.77.0.200");
    }
    let server = r#"$s = IO::Socket::INET->new(LocalPort => 80, Listen => 99);
        while ($c = $s->accept) { <$c>; print $c "x" x 20000, "\n", `uname -n`; close $c }"#;
    cluster.ok(1, &format!("ssi address add {V4}/24 --port 80"));
    cluster.ok(1, &format!("ssi service add web --everywhere -- perl -MIO::Socket::INET -e '{server}'"));
    await_backends(&cluster, 1, V4, &[1, 2, 3]);
    let mut served = BTreeSet::new();
    wait_until("each node has sent a large reply", LIMIT, || {
        let Ok(mut connection) = Connection::open(&client, V4) else { return false };
        connection.0.get_mut().write_all(b"\n").unwrap();
        served.insert(connection.0.lines().nth(1).unwrap().expect("the reply arrives"));
        served.len() == 3
    });
    for node in 1..=3 {
        let route = cluster.inside_ok(Some(&cluster.network(node)), "ip route get 10.77.0.201");
        assert!(route.contains("mtu 1000"), "node {node}: {route}");
    }
}
