//! The boot network, and the machines that may join from it. Pure.

use crate::client::{is_alive, property};
use admin::wire::{Node, View};
use prost::Message;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;

/// In a diskless node's state directory: the id of the image that it has booted.
pub const IMAGE_FILE: &str = "boot-image";
pub(super) const IMAGE_PROPERTY: &str = "ssi.boot-image";

/// Why an operation on diskless nodes is refused.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "each variant has its message")]
pub enum Refusal {
    #[error("give the 12 hexadecimal digits of a network card's own address, such as 52:54:00:12:34:56")]
    BadMac,
    #[error(
        "{0:?} cannot be a node's name: use up to 63 letters, digits, '-', '_' or '.', starting with a letter"
    )]
    BadName(String),
    #[error("there are no boot files; run `ssi netboot init` on the host that is to serve them")]
    NoFiles,
    #[error("the boot files belong to the host; give this command there")]
    InView,
    #[error("{0} belongs to {1} already")]
    Taken(String, String),
    #[error("{0} is not an address for a machine on the boot network {1}")]
    Outside(Ipv4Addr, String),
    #[error("the upper half of {0} has no free address; give one with --address")]
    NoAddress(String),
    #[error("the cluster has no room for another node")]
    Full,
    #[error("no machine {0} is admitted; see `ssi netboot list`")]
    Unknown(String),
    #[error("only root may ask for admission")]
    Unprivileged,
    #[error("{0} is still running")]
    Running(String),
    #[error(
        "no interface here has this node's address {0} on an IPv4 network; give this command on the host of a real node"
    )]
    NoInterface(std::net::IpAddr),
    #[error("this node's address is on {0}, and machines boot on the cluster's network; use --interface {0}")]
    OtherInterface(String),
    #[error("{0} is missing; {1}")]
    Missing(PathBuf, &'static str),
    #[error("the kernel has no module {0}")]
    NoModule(String),
    #[error("{0} has the cluster key, and everybody can read the boot files")]
    Secret(PathBuf),
    #[error("{0} is private, and everybody can read the boot files; leave it out, or `chmod o+r` it")]
    Private(PathBuf),
    #[error("{0:?} has characters that cannot go into the boot files")]
    Unsafe(String),
}

/// An Ethernet address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mac(u64);

impl FromStr for Mac {
    type Err = Refusal;

    /// Takes 1, 2, 3 or 6 groups of digits. Six groups may lack their leading zeros.
    fn from_str(text: &str) -> Result<Mac, Refusal> {
        let groups: Vec<_> = text.trim().split([':', '-', '.', ' ']).collect();
        let digits = 12 / groups.len();
        let is_group = |group: &&str| {
            (group.len() == digits || (digits, group.len()) == (2, 1))
                && group.bytes().all(|byte| byte.is_ascii_hexdigit())
        };
        if ![1, 2, 3, 6].contains(&groups.len()) || !groups.iter().all(is_group) {
            return Err(Refusal::BadMac);
        }
        let value =
            u64::from_str_radix(&String::from_iter(groups.iter().map(|group| format!("{group:0>2}"))), 16);
        const MULTICAST: u64 = 1 << 40;
        value.ok().filter(|value| *value != 0 && value & MULTICAST == 0).map(Mac).ok_or(Refusal::BadMac)
    }
}

impl std::fmt::Display for Mac {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.to_be_bytes().map(|byte| format!("{byte:02x}"))[2..].join(":").fmt(formatter)
    }
}

/// An IPv4 network.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Network {
    #[prost(fixed32, tag = "1")]
    pub base: u32,
    #[prost(fixed32, tag = "2")]
    pub mask: u32,
}

impl Network {
    fn text(self) -> String {
        format!("{}/{}", Ipv4Addr::from(self.base), self.mask.count_ones())
    }

    pub fn check(self, address: Ipv4Addr) -> Result<(), Refusal> {
        let is_host = address.to_bits() > self.base && address.to_bits() < self.base | !self.mask;
        if is_host { Ok(()) } else { Err(Refusal::Outside(address, self.text())) }
    }
}

/// A machine that may join.
#[derive(Clone, PartialEq, Message)]
pub struct Machine {
    #[prost(uint64, tag = "1")]
    mac: u64,
    #[prost(fixed32, tag = "2")]
    address: u32,
    /// The name with which it first joins.
    #[prost(string, tag = "3")]
    first_name: String,
}

impl Machine {
    /// The address of the card that it boots from.
    pub fn mac(&self) -> Mac {
        Mac(self.mac)
    }

    /// Its IP address.
    pub fn address(&self) -> Ipv4Addr {
        self.address.into()
    }

    /// Its node, once it has joined.
    pub fn node<'a>(&self, view: &'a View) -> Option<&'a Node> {
        let mac = self.mac().to_string();
        view.nodes.iter().find(|node| property(node, membership::Node::DISKLESS) == Some(&mac))
    }

    /// Its name, which follows `ssi node rename`.
    pub fn name<'a>(&'a self, view: &'a View) -> &'a str {
        self.node(view).map_or(&self.first_name, |node| &node.name)
    }

    /// Refuses a name or address that another node has. Joining under its name would take that node over.
    fn check_unique(&self, view: &View) -> Result<(), Refusal> {
        let (own, name) = (self.node(view).map(|node| node.id), self.name(view));
        for other in view.nodes.iter().filter(|other| Some(other.id) != own) {
            if other.name.eq_ignore_ascii_case(name) {
                return Err(Refusal::Taken(format!("the name {name}"), format!("node {}", other.id)));
            } else if has_address(other, self.address()) {
                return Err(Refusal::Taken(self.address().to_string(), other.name.clone()));
            }
        }
        Ok(())
    }
}

fn has_address(node: &Node, address: Ipv4Addr) -> bool {
    node.control_address.parse().is_ok_and(|own: SocketAddr| own.ip() == address)
}

/// What an admitted machine is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineState {
    /// It has never joined.
    Admitted,
    /// Its node is DOWN.
    Down,
    /// It runs the latest image.
    Current,
    /// It runs another image.
    Outdated,
}

/// The cluster's diskless machines.
#[derive(Clone, PartialEq, Message)]
pub struct Netboot {
    /// In the order of their admission.
    #[prost(message, repeated, tag = "1")]
    pub machines: Vec<Machine>,
    #[prost(message, optional, tag = "2")]
    pub(super) network: Option<Network>,
    /// The id of the latest image.
    #[prost(string, tag = "3")]
    pub(super) image: String,
    #[prost(fixed32, optional, tag = "4")]
    pub(super) gateway: Option<u32>,
}

impl crate::Setting for Netboot {
    const KEY: &'static str = "netboot";
}

impl Netboot {
    /// Admits a machine. By default it gets the first free address in the upper half of the network, and the first free name `diskless<N>`.
    pub fn add(
        &mut self,
        mac: Mac,
        name: Option<&str>,
        address: Option<Ipv4Addr>,
        view: &View,
    ) -> Result<Machine, Refusal> {
        let network = self.network.ok_or(Refusal::NoFiles)?;
        let is_free = |address: &Ipv4Addr| {
            self.machines.iter().all(|other| other.address() != *address)
                && !view.nodes.iter().any(|node| has_address(node, *address))
                && self.gateway != Some(address.to_bits())
        };
        let mut pool = ((network.base | (!network.mask).div_ceil(2))..(network.base | !network.mask))
            .map(Ipv4Addr::from);
        let address =
            address.or_else(|| pool.find(is_free)).ok_or_else(|| Refusal::NoAddress(network.text()))?;
        network.check(address)?;
        if self.gateway == Some(address.to_bits()) {
            return Err(Refusal::Taken(address.to_string(), "the gateway".into()));
        }
        let is_unused = |name: &String| {
            let nodes = view.nodes.iter().map(|node| &node.name);
            !nodes
                .chain(self.machines.iter().map(|other| &other.first_name))
                .any(|other| other.eq_ignore_ascii_case(name))
        };
        let default = || (1..u32::MAX).map(|number| format!("diskless{number}")).find(is_unused);
        let name = name.map(String::from).or_else(default).ok_or(Refusal::Full)?;
        if name.len() > membership::table::NAME_BYTES_MAX
            || !name.starts_with(|first: char| first.is_ascii_alphabetic())
            || !name.chars().all(|each| each.is_ascii_alphanumeric() || "-_.".contains(each))
        {
            return Err(Refusal::BadName(name));
        }
        for other in &self.machines {
            let clashes = [
                (other.mac() == mac, mac.to_string()),
                (other.address() == address, address.to_string()),
                (other.name(view).eq_ignore_ascii_case(&name), format!("the name {name}")),
            ];
            if let Some((_, what)) = clashes.into_iter().find(|clash| clash.0) {
                return Err(Refusal::Taken(what, format!("the machine {}", other.name(view))));
            }
        }
        if self.machines.len() >= base::limits::NODES_MAX {
            return Err(Refusal::Full);
        }
        let machine = Machine { mac: mac.0, address: address.into(), first_name: name };
        machine.check_unique(view)?;
        self.machines.push(machine.clone());
        Ok(machine)
    }

    /// Withdraws the admission of the machine with this name or MAC address.
    pub fn remove(&mut self, which: &str, view: &View) -> Result<(), Refusal> {
        let found = self
            .machines
            .iter()
            .position(|own| own.name(view) == which || which.parse().ok() == Some(own.mac()));
        found.map(|position| _ = self.machines.remove(position)).ok_or_else(|| Refusal::Unknown(which.into()))
    }

    /// The state of one of its machines.
    pub fn state(&self, machine: &Machine, view: &View) -> MachineState {
        match machine.node(view) {
            None => MachineState::Admitted,
            Some(node) if !is_alive(node) => MachineState::Down,
            Some(node) if property(node, IMAGE_PROPERTY) == Some(&self.image) => MachineState::Current,
            Some(_) => MachineState::Outdated,
        }
    }

    /// The machine that a connection from `peer` may join as.
    pub(super) fn applicant(&self, peer: SocketAddr, view: &View) -> Result<&Machine, Refusal> {
        let machine = self.machines.iter().find(|own| own.address() == peer.ip());
        let machine = machine.ok_or_else(|| Refusal::Unknown(peer.ip().to_string()))?;
        if !super::admission::SOURCE_PORTS.contains(&peer.port()) {
            return Err(Refusal::Unprivileged);
        } else if machine.node(view).is_some_and(is_alive) {
            return Err(Refusal::Running(machine.name(view).into()));
        }
        machine.check_unique(view).map(|()| machine)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use admin::wire::{NodeState, Property};
    use proptest::prelude::*;

    #[test]
    fn the_usual_spellings_are_one_address() {
        for text in [
            "52:54:00:0a:bc:de",
            "52-54-00-0A-BC-DE",
            "5254.000a.bcde",
            "5254000ABCDE",
            "525400-0abcde",
            " 52:54:0:a:bc:de\r\n",
        ] {
            assert_eq!(text.parse::<Mac>().unwrap().to_string(), "52:54:00:0a:bc:de");
        }
        for text in [
            "",
            "52:54:00:0a:bc",
            "52:54:00:0a:bc:de:f0",
            "52:54:00:0a:bc:+e",
            "ff:ff:ff:ff:ff:ff",
            "0:0:0:0:0:0",
            "10.0.0.1",
        ] {
            assert!(text.parse::<Mac>().is_err(), "{text}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..Default::default() })]
        #[test]
        fn an_accepted_address_reads_back(text in "([02aé]{0,3}[:.]){0,14}|([02aE]{1,2}-){5}1") {
            if let Ok(mac) = text.parse::<Mac>() {
                prop_assert_eq!(mac.to_string().parse::<Mac>().unwrap(), mac);
            }
        }
    }

    #[test]
    fn only_root_of_an_admitted_machine_that_is_not_running_may_join() {
        let node =
            |id, name: &str| Node { id, name: name.into(), state: NodeState::Down.into(), ..Node::default() };
        let mut view = View {
            nodes: vec![Node { control_address: "10.0.0.128:7100".into(), ..node(1, "head") }],
            ..View::default()
        };
        let mut netboot =
            Netboot { network: Some(Network { base: 10 << 24, mask: !255 }), ..Netboot::default() };
        netboot.add(Mac(2), None, None, &view).unwrap();
        for (mac, name, last) in [
            (2, "a", 9),
            (4, "head", 9),
            (4, "diskless1", 9),
            (4, "a", 128),
            (4, "a", 129),
            (4, "a", 255),
            (4, "a\nb", 9),
        ] {
            assert!(
                netboot.add(Mac(mac), Some(name), Some([10, 0, 0, last].into()), &view).is_err(),
                "{mac} {name} {last}"
            );
        }
        let name = |peer: &str, view: &View| {
            netboot.applicant(peer.parse().unwrap(), view).map(|own| own.name(view).to_owned())
        };
        assert_eq!(name("10.0.0.129:1023", &view).unwrap(), "diskless1");
        assert!(matches!(name("10.0.0.129:1024", &view), Err(Refusal::Unprivileged)));
        assert!(matches!(name("10.0.0.9:1023", &view), Err(Refusal::Unknown(_))));
        view.nodes.push(node(2, "diskless1"));
        assert!(matches!(name("10.0.0.129:1023", &view), Err(Refusal::Taken(..))));
        let info = vec![Property { key: membership::Node::DISKLESS.into(), value: Mac(2).to_string() }];
        view.nodes[1] = Node { info, ..node(2, "renamed") };
        assert_eq!(name("10.0.0.129:1023", &view).unwrap(), "renamed");
        view.nodes[1].state = NodeState::Up.into();
        assert!(matches!(name("10.0.0.129:1023", &view), Err(Refusal::Running(_))));
    }
}
