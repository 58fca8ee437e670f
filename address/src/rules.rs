//! The nftables rules of one address, as text for `nft -f`. It is pure.
//!
//! Invariant: only numbers, addresses and the checked name of an interface get into the text. A script keeps the contents of the
//! sets [`HELD`] and [`DIRECTOR`], so it can run at any time.

use crate::levelling::Routes;
use crate::network::{Mac, from_octets};
use crate::wire::Flow;
use base::{NodeId, Prng};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Has the interface while this node may answer for the address.
pub const HELD: &str = "held";
/// Has the Ethernet address from which a backend accepts packets.
pub const DIRECTOR: &str = "director";
/// The chain that guards the address.
const INGRESS: &str = "ingress";
const BUCKETS: u64 = 1_024;
const FLOWS_MAX: usize = 1 << 20;
/// Each is copied to all backends, so a flood must not pass. A router repeats one that was left out.
const TOO_BIG_PER_SECOND: u32 = 100;

/// This node's interface on the network of an address.
#[derive(Clone, Debug, PartialEq)]
pub struct Link {
    /// Letters, digits and `-_.` only.
    pub name: String,
    pub index: u32,
    pub mac: Mac,
    pub own_ip: IpAddr,
}

pub fn table_name(ip: IpAddr) -> String {
    format!("ssi_{}", ip.to_string().replace(['.', ':'], "_"))
}

/// Deletes the tables, whether or not they exist.
pub fn removal(ip: IpAddr) -> String {
    let (table, families) = (table_name(ip), if ip.is_ipv4() { &["netdev", "arp"][..] } else { &["netdev"] });
    families
        .iter()
        .map(|family| format!("add table {family} {table}\ndelete table {family} {table}\n"))
        .collect()
}

/// Rendezvous hashing: a bucket changes its node only if that leaves, or a joining one wins it.
fn owner(bucket: u64, backends: &BTreeMap<NodeId, Mac>) -> Option<Mac> {
    let weight = |node: &NodeId| Prng::new((bucket << 32) | u64::from(node.0)).next_u64();
    backends.iter().max_by_key(|(node, _)| weight(node)).map(|(_, mac)| *mac)
}

/// Creates or replaces the rules.
pub fn script(ip: IpAddr, ports: &[u16], link: &Link, routes: &Routes) -> String {
    let (table, Link { name, own_ip, .. }) = (table_name(ip), link);
    let family = if ip.is_ipv4() { "ip" } else { "ip6" };
    let solicitation = match ip {
        IpAddr::V4(_) => format!("arp daddr ip {ip}"),
        // nft has no name for the target of a neighbour solicitation.
        IpAddr::V6(ip) => format!("icmpv6 type nd-neighbor-solicit @th,64,128 {:#x}", ip.to_bits()),
    };
    let [mut chains, mut level, mut backend, mut pins] = [const { String::new() }; 4];
    if !ports.is_empty() {
        let ports = ports.iter().map(u16::to_string).collect::<Vec<_>>().join(", ");
        chains += &levelling(family, link, routes);
        chains += &path_mtu(link, routes);
        let too_big = match ip {
            IpAddr::V4(_) => "icmp type destination-unreachable icmp code frag-needed",
            IpAddr::V6(_) => "icmpv6 type packet-too-big",
        };
        level = format!(
            "{family} daddr {ip} iif @{HELD} tcp dport {{ {ports} }} goto level
             {family} daddr {ip} iif @{HELD} {too_big} limit rate {TOO_BIG_PER_SECOND}/second burst {TOO_BIG_PER_SECOND} packets goto too_big"
        );
        backend = format!(
            "{family} daddr {ip} tcp dport {{ {ports} }} ether saddr @{DIRECTOR} accept
             {family} daddr {ip} {too_big} ether saddr @{DIRECTOR} accept"
        );
        pins = pinning(&table, routes);
    }
    let mut script = format!(
        "add table netdev {table}
         flush table netdev {table}
         table netdev {table} {{
           set {HELD} {{ type iface_index; flags timeout; }}
           set {DIRECTOR} {{ type ether_addr; }}
           {chains}
           chain {INGRESS} {{
             type filter hook ingress device \"{name}\" priority 100;
             {solicitation} iif != @{HELD} drop
             {level}
             {backend}
             {family} daddr {ip} iif != @{HELD} drop
           }}
         }}
         {pins}"
    );
    if ip.is_ipv4() {
        // A backend that replies to a client would otherwise ask for it in the address's name, and so attract the address.
        // And Linux answers ARP for any of its addresses on every interface, of which only one has the guard above.
        script += &format!(
            "add table arp {table}
             flush table arp {table}
             table arp {table} {{
               chain input {{
                 type filter hook input priority 0;
                 arp operation request arp daddr ip {ip} iifname != \"{name}\" drop
               }}
               chain output {{
                 type filter hook output priority 0;
                 arp operation request arp saddr ip {ip} arp saddr ip set {own_ip}
               }}
             }}\n"
        );
    }
    script
}

/// The chain `level` finds a packet's node: among the recent connections, then among the pinned ones, then by its hash.
fn levelling(family: &str, link: &Link, routes: &Routes) -> String {
    // nft 1.0 cannot update a map whose key has more than 16 bytes, so an IPv6 client counts by its last 96 bits.
    let flow = if family == "ip" { "ip saddr . tcp sport . tcp dport" } else { "@nh,96,96 . @th,0,32" };
    let Link { name, mac, .. } = link;
    let map = format!("typeof {flow} : ether daddr; size {FLOWS_MAX}");
    let hash = |(port, backends): (&u16, &BTreeMap<NodeId, Mac>)| {
        let buckets =
            (0..BUCKETS).filter_map(|bucket| Some(format!("{bucket} : {}", owner(bucket, backends)?)));
        let (key, buckets) =
            (format!("jhash {family} saddr . tcp sport mod {BUCKETS} seed 0x1"), Vec::from_iter(buckets));
        format!("tcp dport {port} ether daddr set {key} map {{ {} }} goto deliver\n", buckets.join(", "))
    };
    let hashes: String = routes.backends.iter().map(hash).collect();
    // Without a backend, the director's own kernel resets old connections. It gets no new ones, since any user may listen there.
    let (unknown, unserved) = if routes.is_complete { ("goto hash", "accept") } else { ("drop", "drop") };
    format!(
        "map recent {{ {map}; flags dynamic, timeout; timeout 60s; }}
         map pinned {{ {map}; flags dynamic; }}
         chain deliver {{
           update @recent {{ {flow} : ether daddr }}
           ether daddr {mac} accept
           ether saddr set {mac} fwd to \"{name}\"
         }}
         chain hash {{
           {hashes}
           tcp flags & (syn | ack) == syn drop
           {unserved}
         }}
         chain opening {{
           delete @recent {{ {flow} : ether daddr }}
           delete @pinned {{ {flow} : ether daddr }}
           goto hash
         }}
         chain level {{
           tcp flags & (syn | ack) == syn goto opening
           ether daddr set {flow} map @recent goto deliver
           ether daddr set {flow} map @pinned goto deliver
           {unknown}
         }}\n"
    )
}

/// The chain `too_big` copies a router's report that a reply was too large to all nodes with connections. The kernel
/// that has the connection then sends smaller packets, and the others ignore the report.
fn path_mtu(Link { name, mac, .. }: &Link, routes: &Routes) -> String {
    let backends = routes.backends.values().flatten();
    let nodes = BTreeMap::from_iter(backends.chain(routes.pinned.iter().map(|(node, (mac, _))| (node, mac))));
    let copy = |other| format!("ether saddr set {mac} ether daddr set {other} dup to \"{name}\"\n");
    let copies: String = nodes.into_values().filter(|other| *other != mac).map(copy).collect();
    format!(
        "chain too_big {{
           {copies}
           ether daddr set {mac} accept
         }}\n"
    )
}

fn pinning(table: &str, routes: &Routes) -> String {
    let key = |Flow { client, client_port, port }: &Flow| {
        from_octets(client).map(|client| match client {
            IpAddr::V4(ip) => format!("{ip} . {client_port} . {port}"),
            IpAddr::V6(ip) => {
                format!("{:#x} . {:#x}", ip.to_bits() & (u128::MAX >> 32), (client_port << 16) | port)
            }
        })
    };
    // Two nodes may list the same connection, if one has missed its end.
    let flows = routes
        .pinned
        .values()
        .flat_map(|(mac, flows)| flows.iter().filter_map(move |flow| Some((key(flow)?, mac))));
    let elements =
        BTreeMap::from_iter(flows).into_iter().take(FLOWS_MAX).map(|(key, mac)| format!("{key} : {mac}"));
    let (elements, mut script) = (Vec::from_iter(elements), format!("flush map netdev {table} pinned\n"));
    if !elements.is_empty() {
        script += &format!("add element netdev {table} pinned {{ {} }}\n", elements.join(", "));
    }
    if routes.is_complete {
        // This forgets the connections of nodes that are DOWN, so that their clients get a reset.
        script += &format!("flush map netdev {table} recent\n");
    }
    script
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_spread_evenly_and_move_only_to_a_new_backend() {
        let owners = |count: u8| {
            let backends = (1..=count).map(|node| (NodeId(node.into()), Mac([node; 6]))).collect();
            Vec::from_iter((0..BUCKETS).map(|bucket| owner(bucket, &backends).unwrap().0[0]))
        };
        let (three, four) = (owners(3), owners(4));
        assert!((1..=3).all(|node| three.iter().filter(|owner| **owner == node).count().abs_diff(341) < 40));
        assert!(three.iter().zip(&four).all(|(before, after)| before == after || *after == 4));
    }
}
