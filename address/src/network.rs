//! Addresses, as users write them and as they are on the wire.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

/// A host's address with the prefix length of its network, such as `10.0.0.100/24`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cidr {
    ip: IpAddr,
    prefix: u8,
}

/// Why a text is not a [`Cidr`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidCidr {
    /// It is malformed.
    #[error("give an address with the prefix length of its network, such as 10.0.0.100/24 or fd00::100/64")]
    Syntax,
    /// No host can have it.
    #[error("it is a network, broadcast, multicast, loopback or link-local address; give that of a host")]
    NotHost,
}

/// The number of bits of an address.
pub fn width(ip: IpAddr) -> u8 {
    if ip.is_ipv4() { 32 } else { 128 }
}

pub fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().into(),
        IpAddr::V6(ip) => ip.octets().into(),
    }
}

pub fn from_octets(octets: &[u8]) -> Option<IpAddr> {
    let v6 = || <[u8; 16]>::try_from(octets).map(IpAddr::from);
    <[u8; 4]>::try_from(octets).map(IpAddr::from).or_else(|_| v6()).ok()
}

fn bits(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => ip.to_bits().into(),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

impl Cidr {
    /// The address itself.
    pub fn ip(self) -> IpAddr {
        self.ip
    }

    fn host_mask(self) -> u128 {
        (1 << (width(self.ip) - self.prefix)) - 1
    }

    /// True if an interface with this address and prefix length is on the same network.
    pub(crate) fn shares_network(self, ip: IpAddr, prefix: u8) -> bool {
        let is_alike = ip.is_ipv4() == self.ip.is_ipv4() && prefix == self.prefix;
        is_alike && (bits(ip) ^ bits(self.ip)) & !self.host_mask() == 0
    }
}

impl FromStr for Cidr {
    type Err = InvalidCidr;

    fn from_str(text: &str) -> Result<Cidr, InvalidCidr> {
        let parts = text.trim().split_once('/');
        let cidr =
            parts.and_then(|(ip, prefix)| Some(Cidr { ip: ip.parse().ok()?, prefix: prefix.parse().ok()? }));
        let cidr =
            cidr.filter(|cidr| (1..width(cidr.ip)).contains(&cidr.prefix)).ok_or(InvalidCidr::Syntax)?;
        let host = bits(cidr.ip) & cidr.host_mask();
        let is_special = match cidr.ip {
            IpAddr::V4(ip) => ip.is_link_local() || host == cidr.host_mask(),
            IpAddr::V6(ip) => ip.is_unicast_link_local() || ip.to_ipv4_mapped().is_some(),
        };
        if is_special || host == 0 || cidr.ip.is_multicast() || cidr.ip.is_loopback() {
            return Err(InvalidCidr::NotHost);
        }
        Ok(cidr)
    }
}

impl fmt::Display for Cidr {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}/{}", self.ip, self.prefix)
    }
}

/// An Ethernet address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mac(pub [u8; 6]);

impl Mac {
    pub fn from_bytes(bytes: &[u8]) -> Option<Mac> {
        bytes.try_into().ok().map(Mac)
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0.map(|byte| format!("{byte:02x}")).join(":"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_host_with_its_prefix_is_accepted() {
        let parse = |text: &str| text.parse::<Cidr>().map(|cidr| cidr.to_string());
        assert_eq!(parse("FD00:0::0100/64").unwrap(), "fd00::100/64");
        for text in ["", "10.0.0.1", "10.0.0.1/0", "10.0.0.1/32", "10.0.0.1/24; flush ruleset", "a/8"] {
            assert_eq!(parse(text), Err(InvalidCidr::Syntax), "{text}");
        }
        for text in ["10.0.0.0/24", "10.0.0.255/24", "127.0.0.2/8", "224.0.0.1/24", "fe80::1/64"] {
            assert_eq!(parse(text), Err(InvalidCidr::NotHost), "{text}");
        }
        let cidr: Cidr = "10.0.1.100/23".parse().unwrap();
        let shares = |ip: &str, prefix| cidr.shares_network(ip.parse().unwrap(), prefix);
        assert!(shares("10.0.0.1", 23) && !shares("10.0.2.1", 23) && !shares("10.0.1.1", 24));
    }

    #[test]
    fn whatever_is_accepted_reads_back() {
        let words = ["10.0.0.", "fd00::", "1", "24", "255", "/", "/", ":", "-", " "];
        let mut random = base::Prng::new(1);
        let mut text = || (0..4).map(|_| words[random.below(10) as usize]).collect::<String>();
        let accepted: Vec<Cidr> = (0..20_000).filter_map(|_| text().parse().ok()).collect();
        assert!(accepted.len() > 10 && accepted.iter().all(|cidr| cidr.to_string().parse() == Ok(*cidr)));
    }
}
