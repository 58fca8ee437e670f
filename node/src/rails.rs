//! Chooses the network for a job with `--checkpoint`, whose ranks see only one device and so cannot choose themselves.
//!
//! A node with several addresses lists them in a property, as in `10.0.0.1/24@1000 10.1.0.1/16@100000`, each with the
//! megabits a second of its link.

use crate::adapters;
use crate::config::NodeConfig;
use admin::wire::Node;
use base::NodeId;
use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

const PROPERTY: &str = "ssi.rails";
/// The most that the value of a property may have.
const PROPERTY_BYTES_MAX: usize = 256;
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// With this variable set to 1, a job uses the nodes' first addresses.
const OFF_VARIABLE: &str = "SSIRUN_NO_RAILS";

#[derive(Clone, Copy, Debug, PartialEq)]
struct Rail {
    address: IpAddr,
    prefix_bits: u8,
    /// It is 0 if the link is down, or its driver reports no speed.
    megabits: u64,
}

impl fmt::Display for Rail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}@{}", self.address, self.prefix_bits, self.megabits)
    }
}

impl Rail {
    fn parse(text: &str) -> Option<Rail> {
        let (address, rest) = text.split_once('/')?;
        let (prefix, speed) = rest.split_once('@')?;
        Some(Rail {
            address: address.parse().ok()?,
            prefix_bits: prefix.parse().ok()?,
            megabits: speed.parse().ok()?,
        })
    }

    /// Blocks.
    fn measure(address: IpAddr) -> Option<Rail> {
        let found = if_addrs::get_if_addrs().ok()?.into_iter().find(|interface| interface.ip() == address)?;
        let prefix_bits = match &found.addr {
            if_addrs::IfAddr::V4(own) => own.prefixlen,
            if_addrs::IfAddr::V6(own) => own.prefixlen,
        };
        let directory = adapters::interface(address)?.1.filter(|_| found.is_oper_up());
        let speed = directory.and_then(|directory| adapters::read(&directory.join("speed"))?.parse().ok());
        Some(Rail { address, prefix_bits, megabits: speed.unwrap_or(0) })
    }

    fn has_subnet_of(&self, other: &Rail) -> bool {
        let common_bits = match (self.address, other.address) {
            (IpAddr::V4(own), IpAddr::V4(other)) => (own.to_bits() ^ other.to_bits()).leading_zeros(),
            (IpAddr::V6(own), IpAddr::V6(other)) => (own.to_bits() ^ other.to_bits()).leading_zeros(),
            _ => return false,
        };
        common_bits >= self.prefix_bits.max(other.prefix_bits).into()
    }
}

/// The value of the property. If it has no room for all rails, the last are left out. Blocks.
fn describe(addresses: &[IpAddr]) -> String {
    let rails = addresses.iter().filter_map(|address| Rail::measure(address.to_canonical()));
    let mut words = Vec::from_iter(rails.map(|rail| rail.to_string()));
    while words.len() == 1 || words.join(" ").len() > PROPERTY_BYTES_MAX {
        words.pop();
    }
    words.join(" ")
}

/// Keeps this node's property up to date. A node without rails only removes what an earlier setting has left.
pub fn publish(config: &NodeConfig, membership: membership::Handle) {
    let (node, addresses) = (config.node_id(), [&[config.address], &config.rails[..]].concat());
    service::task::spawn(async move {
        loop {
            let own = addresses.clone();
            let Ok(value) = service::task::spawn_blocking(move || describe(&own)).await else { return };
            let is_current = membership.watch().borrow().node(node).map(|row| {
                row.info.iter().find(|known| known.key == PROPERTY).map_or("", |known| &known.value) == value
            });
            if is_current == Some(true) && addresses.len() == 1 {
                return;
            }
            if is_current == Some(false)
                && let Err(error) = membership.set_info(node, PROPERTY, &value).await
            {
                tracing::debug!("cannot set {PROPERTY}: {error}");
            }
            tokio::time::sleep(REFRESH_INTERVAL).await;
        }
    });
}

/// Each node's address in the common subnet whose slowest link is fastest, if that beats their first addresses.
fn fastest(nodes: &[Vec<Rail>]) -> Option<Vec<IpAddr>> {
    let speed = |rails: &Vec<Rail>| rails.iter().map(|rail| rail.megabits).min();
    let subnet = |wanted: &Rail| {
        let best = |own: &Vec<Rail>| {
            own.iter().copied().filter(|rail| rail.has_subnet_of(wanted)).max_by_key(|rail| rail.megabits)
        };
        nodes.iter().map(best).collect::<Option<Vec<Rail>>>()
    };
    let first = nodes.iter().map(|own| own.first().copied()).collect::<Option<Vec<Rail>>>()?;
    let best = nodes.first()?.iter().filter_map(subnet).max_by_key(speed)?;
    (speed(&best) > speed(&first)).then(|| best.iter().map(|rail| rail.address).collect())
}

/// The addresses between which a job on these nodes has its tunnels.
pub fn job_addresses(nodes: &[&Node]) -> BTreeMap<NodeId, IpAddr> {
    let rails = |node: &&Node| {
        let property = node.info.iter().filter(|property| property.key == PROPERTY);
        property.flat_map(|property| property.value.split(' ')).filter_map(Rail::parse).collect()
    };
    let first = |node: &&Node| Some((node.node_id(), node.control_address.parse::<SocketAddr>().ok()?.ip()));
    let is_off = std::env::var_os(OFF_VARIABLE).is_some_and(|value| value == "1");
    match fastest(&Vec::from_iter(nodes.iter().map(rails))).filter(|_| !is_off) {
        Some(addresses) => nodes.iter().map(|node| node.node_id()).zip(addresses).collect(),
        None => nodes.iter().filter_map(first).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fastest_subnet_that_all_nodes_have_is_chosen() {
        let second = |other: &str| {
            let nodes = ["10.0.0.1/24@10 10.1.0.1/24@25 fd00::1/64@100", other];
            let nodes = nodes.map(|text| text.split(' ').filter_map(Rail::parse).collect());
            fastest(&nodes).map(|addresses| addresses[1].to_string())
        };
        assert_eq!(second("10.0.0.2/24@10 fd00::2/64@100 10.1.0.2/24@25").unwrap(), "fd00::2");
        assert_eq!(second("10.0.0.2/24@10 fd00::2/64@0 10.1.0.2/24@25").unwrap(), "10.1.0.2");
        for no_gain in ["", "10.0.0.2/24@10 10.1.0.2/24@10", "10.0.0.2/24@10 10.1.1.2/24@25"] {
            assert_eq!(second(no_gain), None, "{no_gain}");
        }
    }

    #[test]
    fn any_rail_is_read_as_it_was_written() {
        let mut prng = base::Prng::new(7);
        for _ in 0..500 {
            let bits = prng.next_u64();
            let address = match prng.one_in(2) {
                true => IpAddr::V4((bits as u32).into()),
                false => IpAddr::V6((u128::from(bits) << prng.below(65)).into()),
            };
            let rail = Rail { address, prefix_bits: prng.below(129) as u8, megabits: prng.next_u64() };
            let text = rail.to_string();
            assert_eq!(Rail::parse(&text), Some(rail));
            assert_ne!(Rail::parse(&text[..prng.below(text.len() as u64) as usize]), Some(rail));
        }
    }
}
