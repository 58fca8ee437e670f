//! An address in this machine's kernel. Every function here blocks.
//!
//! Invariant: no interface has the address without the rules that guard it. A file in the node's run directory names each address
//! that has rules, so that they are found after a crash.

mod bonds;
mod neighbours;
mod netlink;
mod nft;
mod sys;

pub use neighbours::probe;
pub use netlink::{flows, listening};

use crate::levelling::Routes;
use crate::network::Mac;
use crate::rules::{self, DIRECTOR, HELD, Link};
use crate::{Cidr, disk};
use base::Time;
use parking_lot::Mutex;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};
use sys::PacketSocket;

const INSTALLED: &str = "addresses/installed";
const DISK_TIMEOUT: Duration = Duration::from_secs(2);
const LOOPBACK: u32 = 1;
/// How long a backend keeps the address without its daemon.
const BACKEND_LIFETIME: Duration = Duration::from_secs(60);
/// A new holder announces the address with each of its first renewals, and then at this interval.
const FIRST_ANNOUNCEMENTS: u32 = 3;
const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_secs(10);

/// Why this node cannot have an address.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum Problem {
    #[error("no interface is on that network (it has {0})")]
    NoNetwork(String),
    #[error(
        "the interface {0:?} is not Ethernet, or has more than letters, digits, '-', '_' and '.' in its name"
    )]
    Interface(String),
    #[error("its ssid lacks the right to configure the network; run the node as root")]
    NotRoot,
    #[error("the program nft is missing; install the package nftables")]
    NoNft,
    #[error("nft failed: {0}")]
    Nft(String),
    #[error("it is in use by a host: the interface {0} has it as its own")]
    Own(String),
    #[error("the interface {0} has no carrier")]
    NoCarrier(String),
    #[error("its rules were flushed or replaced, or its interface has a new Ethernet address")]
    Outdated,
    #[error("cannot configure the network: {0}")]
    Io(io::Error),
}

impl From<io::Error> for Problem {
    fn from(error: io::Error) -> Problem {
        if error.kind() == io::ErrorKind::PermissionDenied { Problem::NotRoot } else { Problem::Io(error) }
    }
}

fn prefix(interface: &if_addrs::Interface) -> u8 {
    match &interface.addr {
        if_addrs::IfAddr::V4(address) => address.prefixlen,
        if_addrs::IfAddr::V6(address) => address.prefixlen,
    }
}

/// True if an interface has this address.
pub fn has_address(ip: IpAddr) -> bool {
    if_addrs::get_if_addrs().is_ok_and(|all| all.iter().any(|interface| interface.ip() == ip))
}

fn find_link(cidr: Cidr) -> Result<(Link, PacketSocket), Problem> {
    let mut all = if_addrs::get_if_addrs()?;
    all.retain(|each| !each.is_loopback() && prefix(each) < crate::network::width(each.ip()));
    // Our rules would cut that interface off.
    if let Some(own) = all.iter().find(|each| each.ip() == cidr.ip()) {
        return Err(Problem::Own(own.name.clone()));
    }
    let Some(found) = all.iter().find(|each| cidr.shares_network(each.ip(), prefix(each))) else {
        let networks = all.iter().map(|each| format!("{}/{}", each.ip(), prefix(each)));
        return Err(Problem::NoNetwork(Vec::from_iter(networks).join(", ")));
    };
    // What follows a colon is the label of an address.
    let name = found.name.split(':').next().unwrap_or_default().to_owned();
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    let index = found.index.filter(|_| is_plain).ok_or_else(|| Problem::Interface(name.clone()))?;
    if !found.is_oper_up() {
        return Err(Problem::NoCarrier(name));
    }
    let socket = PacketSocket::open(index, 0)?;
    let mac = socket.mac()?.ok_or_else(|| Problem::Interface(name.clone()))?;
    Ok((Link { name, index, mac, own_ip: found.ip() }, socket))
}

/// This node's link to an address's network, if the kernel would accept its rules. It changes nothing.
pub fn check(cidr: Cidr, is_levelled: bool) -> Result<Link, Problem> {
    let (link, _) = find_link(cidr)?;
    check_rules(cidr.ip(), is_levelled, &link, nft::check)?;
    if is_levelled {
        bonds::check(&link)?;
    }
    Ok(link)
}

fn check_rules(
    ip: IpAddr,
    is_levelled: bool,
    link: &Link,
    nft: impl Fn(&str) -> Result<(), Problem>,
) -> Result<(), Problem> {
    let with_ports = |ports| nft(&rules::script(ip, ports, link, &Routes::default()));
    match with_ports(if is_levelled { &[1] } else { &[] }) {
        Err(Problem::Nft(why)) if is_levelled && ip.is_ipv6() && with_ports(&[]).is_ok() => {
            Err(Problem::Nft(format!("{why}; ports of an IPv6 address need nftables 1.0.3 or newer")))
        }
        checked => checked,
    }
}

/// What this node is for an address.
#[derive(Clone, Copy, Debug, Default)]
pub struct Role {
    /// It answers for the address until then.
    pub until: Time,
    /// It accepts the connections that this director forwards.
    pub director: Option<Mac>,
    pub is_backend: bool,
}

/// An address whose rules are in the kernel.
pub struct Installed {
    ip: IpAddr,
    pub link: Link,
    socket: PacketSocket,
    rules: LoadedRules,
    netlink: netlink::Connection,
    /// The announcements since it was last withdrawn, and when the next is due.
    announced: (u32, Time),
}

impl Installed {
    /// Installs the rules. An earlier daemon's lease goes on.
    pub fn new(run_dir: &Path, cidr: Cidr, ports: &[u16], rules: LoadedRules) -> Result<Installed, Problem> {
        let (ip, (link, socket)) = (cidr.ip(), find_link(cidr)?);
        if !ports.is_empty() {
            bonds::check(&link)?;
        }
        let (directory, file) = (run_dir.join(INSTALLED), marker(run_dir, ip));
        disk::within(DISK_TIMEOUT, move || match file.exists() {
            true => Ok(()),
            false => fs::create_dir_all(directory).and_then(|()| fs::write(file, "")),
        })?;
        if let Err(problem) = rules.replace(ip, ports, &link, &Routes::default()) {
            // The tables of another interface or release may be in the way.
            withdraw(run_dir, ip);
            return Err(problem);
        }
        Ok(Installed {
            ip,
            link,
            socket,
            rules,
            netlink: netlink::Connection::new(),
            announced: (0, Time(0)),
        })
    }

    /// Brings the kernel up to date. It fails if the rules or the interface have gone or changed.
    pub fn apply(&mut self, role: Role) -> Result<(), Problem> {
        let is_up = |each: &if_addrs::Interface| each.index == Some(self.link.index) && each.is_oper_up();
        if !if_addrs::get_if_addrs()?.iter().any(is_up) {
            return Err(Problem::NoCarrier(self.link.name.clone()));
        }
        let table = rules::table_name(self.ip);
        if self.socket.mac()? != Some(self.link.mac) || !self.rules.are_intact(&mut self.netlink, &table)? {
            return Err(Problem::Outdated);
        }
        let (ip, now) = (self.ip, membership::now());
        let left = Some(role.until.since(now)).filter(|left| left.as_millis() > 0);
        let sets = [
            (HELD, left.map(|left| (self.link.index.to_ne_bytes().into(), Some(left)))),
            (DIRECTOR, role.director.map(|mac| (mac.0.into(), None))),
        ];
        self.netlink.replace_elements(&table, &sets)?;
        self.netlink.set_address(LOOPBACK, ip, role.is_backend.then_some(BACKEND_LIFETIME))?;
        self.netlink.set_address(self.link.index, ip, left)?;
        let (count, due) = self.announced;
        if left.is_none() {
            self.announced = (0, Time(0));
        } else if count < FIRST_ANNOUNCEMENTS || now >= due {
            // A link that is down refuses it, and the next renewal tries again.
            let is_sent = self.socket.send(&neighbours::announcement(&self.link, ip)).is_ok();
            self.announced =
                if is_sent { (count.saturating_add(1), now + ANNOUNCEMENT_INTERVAL) } else { (0, now) };
        }
        Ok(())
    }
}

/// Identifies the rules that this daemon has last loaded for an address. Clones share it.
#[derive(Clone, Default)]
pub struct LoadedRules(Arc<Mutex<Vec<u64>>>);

impl LoadedRules {
    pub fn replace(&self, ip: IpAddr, ports: &[u16], link: &Link, routes: &Routes) -> Result<(), Problem> {
        let mut handles = self.0.lock();
        let (mut netlink, table) = (netlink::Connection::new(), rules::table_name(ip));
        let before = netlink.handles(&table)?;
        nft::run(&rules::script(ip, ports, link, routes))?;
        *handles = netlink.handles(&table)?;
        // Our script keeps the table, so another one was loaded by another program meanwhile.
        if !before.is_empty() && before.first() != handles.first() {
            handles.clear();
        }
        Ok(())
    }

    /// False if the kernel has others, as after the reload of a saved ruleset. It does not wait for a replacement in progress.
    fn are_intact(&self, netlink: &mut netlink::Connection, table: &str) -> io::Result<bool> {
        let Some(handles) = self.0.try_lock() else { return Ok(true) };
        Ok(!handles.is_empty() && *handles == netlink.handles(table)?)
    }
}

fn marker(run_dir: &Path, ip: IpAddr) -> PathBuf {
    run_dir.join(INSTALLED).join(ip.to_string())
}

/// The addresses that have rules.
pub fn installed(run_dir: &Path) -> Vec<IpAddr> {
    let files = fs::read_dir(run_dir.join(INSTALLED)).into_iter().flatten().flatten();
    files.filter_map(|file| file.file_name().to_str()?.parse().ok()).collect()
}

/// Removes an address and its rules, if it has any.
pub fn withdraw(run_dir: &Path, ip: IpAddr) {
    let remove = || {
        let mut netlink = netlink::Connection::new();
        for interface in if_addrs::get_if_addrs()?.iter().filter(|interface| interface.ip() == ip) {
            interface.index.map_or(Ok(()), |index| netlink.set_address(index, ip, None))?;
        }
        let file = marker(run_dir, ip);
        match nft::run(&rules::removal(ip)) {
            Ok(()) | Err(Problem::NoNft) => Ok(disk::within(DISK_TIMEOUT, || fs::remove_file(file))?),
            Err(problem) => Err(problem),
        }
    };
    if marker(run_dir, ip).exists()
        && let Err(problem) = remove()
    {
        tracing::warn!("cannot remove the address {ip}: {problem}");
    }
}

/// Removes all of a node's addresses and their rules. Its `ssid` must not be running.
pub fn withdraw_all(run_dir: &Path) {
    installed(run_dir).into_iter().for_each(|ip| withdraw(run_dir, ip));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_nft_refuses_only_the_ports_of_an_ipv6_address() {
        // Before 1.0.3, a map's key cannot have raw fields.
        let old = |script: &str| match script.contains("typeof @") {
            true => Err(Problem::Nft("syntax error".into())),
            false => Ok(()),
        };
        let check = |ip: &str, is_levelled| {
            let ip = ip.parse().unwrap();
            let link = Link { name: "eth0".into(), index: 2, mac: Mac([2; 6]), own_ip: ip };
            check_rules(ip, is_levelled, &link, old).map_err(|problem| problem.to_string())
        };
        assert_eq!([check("10.0.0.100", true), check("fd00::100", false)], [Ok(()), Ok(())]);
        assert!(check("fd00::100", true).unwrap_err().contains("need nftables 1.0.3"));
    }
}
